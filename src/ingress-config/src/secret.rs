//! The encoding of a [`VirtualHost`] as a Secret.
//!
//! The data key names the format version. A later format gets a new key, which the controller writes beside this one for as long as
//! older nodes are supported.

use k8s_openapi::{ByteString, api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use sha2::{Digest, Sha256};

use crate::{Host, VirtualHost};

/// The namespace of the Secrets.
pub const NAMESPACE: &str = "coracle-system";
/// The Secrets' type, and the key of a label on each. As a label selector, it selects them all.
pub const LABEL: &str = "coracle.dev/virtual-host";

const HOST_ANNOTATION: &str = "coracle.dev/host";
const KEY_V1: &str = "v1.json";
/// Kubernetes' limit on the data of a Secret.
const MAX_BYTES: usize = 1024 * 1024;

/// A virtual host does not fit in a Secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the routes and certificates of host {host} take {bytes} bytes, and the limit is {MAX_BYTES}")]
pub struct TooLarge {
    host: Host,
    bytes: usize,
}

/// The reason that a Secret holds no usable virtual host.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The Secret has only other format versions.
    #[error("the Secret has no key {KEY_V1}; upgrade this node")]
    UnsupportedVersion,
    /// Only the position is reported, because serde's message could quote a private key.
    #[error("{KEY_V1} is invalid at line {line}, column {column}")]
    Malformed {
        /// Starts at 1.
        line: usize,
        /// Starts at 1.
        column: usize,
    },
}

/// The name of a virtual host's Secret.
pub fn name(port: u16, host: &Host) -> String {
    format!("ingress-{port}-{}", hex::encode(&Sha256::digest(host.to_string())[..16]))
}

/// Encodes a virtual host. Equal inputs give equal Secrets.
///
/// # Errors
/// Fails if the result exceeds the size limit of a Secret.
pub fn encode(virtual_host: &VirtualHost) -> Result<Secret, TooLarge> {
    let VirtualHost { port, host, .. } = virtual_host;
    let json = serde_json::to_vec(virtual_host).expect("a virtual host has no map or fallible field");
    if json.len() > MAX_BYTES {
        return Err(TooLarge { host: host.clone(), bytes: json.len() });
    }

    let metadata = ObjectMeta {
        namespace: Some(NAMESPACE.to_owned()),
        name: Some(name(*port, host)),
        labels: Some([(LABEL.to_owned(), "true".to_owned())].into()),
        annotations: Some([(HOST_ANNOTATION.to_owned(), host.to_string())].into()),
        ..ObjectMeta::default()
    };
    let data = Some([(KEY_V1.to_owned(), ByteString(json))].into());
    Ok(Secret { metadata, data, type_: Some(LABEL.to_owned()), ..Secret::default() })
}

/// Decodes a virtual host, without validating its routes and certificates.
///
/// # Errors
/// Fails if the Secret has no well-formed data in a supported version.
pub fn decode(secret: &Secret) -> Result<VirtualHost, DecodeError> {
    let json = secret.data.as_ref().and_then(|data| data.get(KEY_V1)).ok_or(DecodeError::UnsupportedVersion)?;
    serde_json::from_slice(&json.0)
        .map_err(|error| DecodeError::Malformed { line: error.line(), column: error.column() })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::Route;

    const SAMPLE_V1: &str = include_str!("../samples/v1.json");

    fn secret(key: &str, json: &str) -> Secret {
        Secret { data: Some([(key.to_owned(), ByteString(json.into()))].into()), ..Secret::default() }
    }

    #[test]
    fn version_1_sample_round_trips() {
        let virtual_host = decode(&secret("v1.json", SAMPLE_V1)).expect("decodes");
        virtual_host.routes.iter().try_for_each(Route::validate).expect("valid routes");

        let encoded = encode(&virtual_host).expect("encodes");

        assert_eq!(encoded.metadata.name.as_deref(), Some("ingress-443-b1d51605d5434138c58898aa3eaba388"));
        let json: Value = serde_json::from_slice(&encoded.data.expect("data")["v1.json"].0).expect("JSON");
        assert_eq!(json, serde_json::from_str::<Value>(SAMPLE_V1).expect("JSON"));
    }

    #[test]
    fn unknown_versions_and_fields_are_rejected() {
        let with_unknown_field = SAMPLE_V1.replace("timeouts", "retries");

        assert_eq!(decode(&secret("v2.json", SAMPLE_V1)), Err(DecodeError::UnsupportedVersion));
        assert!(matches!(decode(&secret("v1.json", &with_unknown_field)), Err(DecodeError::Malformed { .. })));
    }

    #[test]
    fn oversized_virtual_host_is_rejected() {
        let mut virtual_host = decode(&secret("v1.json", SAMPLE_V1)).expect("decodes");
        virtual_host.routes = vec![virtual_host.routes[0].clone(); 5000];

        assert!(encode(&virtual_host).is_err());
    }
}
