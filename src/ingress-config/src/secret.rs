//! The encoding of a [`VirtualHost`] as a Secret.
//!
//! The data key names the format version, and a proxy reads the latest one that it knows.
//!
//! | Key | Written | Content |
//! |---|---|---|
//! | `v1.json` | Always | Routes with source filters are [closed](crate::Route::closed) |
//! | `v2.json` | If a route has source filters | All routes |
//!
//! An older proxy therefore rejects the requests that it cannot filter. A new field in `v1.json` would instead make it keep the last
//! version that it could decode, which has no filter.

use std::collections::BTreeMap;

use k8s_openapi::{ByteString, api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use sha2::{Digest, Sha256};

use crate::{Host, VirtualHost};

/// The namespace of the Secrets.
pub const NAMESPACE: &str = "coracle-system";
/// The Secrets' type, and the key of a label on each. As a label selector, it selects them all.
pub const LABEL: &str = "coracle.dev/virtual-host";

const HOST_ANNOTATION: &str = "coracle.dev/host";
const KEY_V1: &str = "v1.json";
const KEY_V2: &str = "v2.json";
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
    #[error("the Secret has no key {KEY_V1} or {KEY_V2}; upgrade this node")]
    UnsupportedVersion,
    /// Only the position is reported, because serde's message could quote a private key.
    #[error("{key} is invalid at line {line}, column {column}")]
    Malformed {
        /// The data key.
        key: &'static str,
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
    let data = encode_data(virtual_host);
    let bytes = data.values().map(|json| json.0.len()).sum();
    if bytes > MAX_BYTES {
        return Err(TooLarge { host: host.clone(), bytes });
    }

    let metadata = ObjectMeta {
        namespace: Some(NAMESPACE.to_owned()),
        name: Some(name(*port, host)),
        labels: Some([(LABEL.to_owned(), "true".to_owned())].into()),
        annotations: Some([(HOST_ANNOTATION.to_owned(), host.to_string())].into()),
        ..ObjectMeta::default()
    };
    Ok(Secret { metadata, data: Some(data), type_: Some(LABEL.to_owned()), ..Secret::default() })
}

fn encode_data(virtual_host: &VirtualHost) -> BTreeMap<String, ByteString> {
    let entry = |key: &str, content: &VirtualHost| {
        let json = serde_json::to_vec(content).expect("a virtual host has no map or fallible field");
        (key.to_owned(), ByteString(json))
    };
    if virtual_host.routes.iter().all(|route| route.source_filters.is_empty()) {
        return [entry(KEY_V1, virtual_host)].into();
    }

    let mut version_1 = virtual_host.clone();
    for route in version_1.routes.iter_mut().filter(|route| !route.source_filters.is_empty()) {
        *route = route.closed();
    }
    [entry(KEY_V1, &version_1), entry(KEY_V2, virtual_host)].into()
}

/// Decodes a virtual host, without validating its routes and certificates.
///
/// # Errors
/// Fails if the Secret has no well-formed data in a supported version.
pub fn decode(secret: &Secret) -> Result<VirtualHost, DecodeError> {
    let latest = [KEY_V2, KEY_V1].into_iter().find_map(|key| Some((key, secret.data.as_ref()?.get(key)?)));
    let (key, json) = latest.ok_or(DecodeError::UnsupportedVersion)?;
    serde_json::from_slice(&json.0).map_err(|error| DecodeError::Malformed {
        key,
        line: error.line(),
        column: error.column(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::Route;

    const SAMPLE_V1: &str = include_str!("../samples/v1.json");
    const SAMPLE_V2: &str = include_str!("../samples/v2.json");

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
    fn version_2_sample_round_trips_and_closes_filtered_routes_in_version_1() {
        let virtual_host = decode(&secret("v2.json", SAMPLE_V2)).expect("decodes");
        let sample: Value = serde_json::from_str(SAMPLE_V2).expect("JSON");

        let encoded = encode(&virtual_host).expect("encodes");

        assert_eq!(decode(&encoded), Ok(virtual_host));
        let data = encoded.data.expect("data");
        let version = |key: &str| serde_json::from_slice::<Value>(&data[key].0).expect("JSON");
        assert_eq!(version("v2.json"), sample);
        assert_eq!(
            version("v1.json")["routes"],
            json!([{"match": {"path": {"prefix": "/admin"}}}, sample["routes"][1]])
        );
    }

    #[test]
    fn unknown_versions_and_fields_are_rejected() {
        let with_unknown_field = SAMPLE_V1.replace("timeouts", "retries");

        assert_eq!(decode(&secret("v3.json", SAMPLE_V1)), Err(DecodeError::UnsupportedVersion));
        assert!(matches!(decode(&secret("v1.json", &with_unknown_field)), Err(DecodeError::Malformed { .. })));
    }

    #[test]
    fn oversized_virtual_host_is_rejected() {
        let mut virtual_host = decode(&secret("v1.json", SAMPLE_V1)).expect("decodes");
        virtual_host.routes = vec![virtual_host.routes[0].clone(); 5000];

        assert!(encode(&virtual_host).is_err());
    }
}
