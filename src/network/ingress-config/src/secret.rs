//! The encoding of a [`VirtualHost`] as a Secret.
//!
//! The data key names the format version, and a proxy reads the latest one that it knows. Each version only adds fields. Stored Secrets
//! of release 0.2.0 and before may have only an earlier key.
//!
//! A new field needs a new key beside `v4.json`, in which the routes that use it are [closed](crate::Route::closed). Otherwise a proxy
//! of the previous release keeps the last virtual host that it could decode, which may lack a restriction.

use k8s_openapi::{ByteString, api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use sha2::{Digest, Sha256};

use crate::{Host, Protocol, VirtualHost};

/// The namespace of the Secrets.
pub const NAMESPACE: &str = "coracle-system";
/// The Secrets' type, and the key of a label on each. As a label selector, it selects them all.
pub const LABEL: &str = "coracle.dev/virtual-host";

const HOST_ANNOTATION: &str = "coracle.dev/host";
const KEY_V1: &str = "v1.json";
const KEY_V2: &str = "v2.json";
const KEY_V3: &str = "v3.json";
const KEY_V4: &str = "v4.json";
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
    #[error("the Secret has no key from {KEY_V1} to {KEY_V4}; upgrade this node")]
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
pub fn name(virtual_host: &VirtualHost) -> String {
    let VirtualHost { port, protocol, host, gateway, address, .. } = virtual_host;
    let transport = if *protocol == Protocol::Udp { "udp-" } else { "" };
    let scope = gateway.clone().or(address.map(|address| address.ip.to_string()));
    let identity = scope.map_or_else(|| host.to_string(), |scope| format!("{scope}/{host}"));
    format!("ingress-{transport}{port}-{}", hex::encode(&Sha256::digest(identity)[..16]))
}

/// Encodes a virtual host. Equal inputs give equal Secrets.
///
/// # Errors
/// Fails if the result exceeds the size limit of a Secret.
pub fn encode(virtual_host: &VirtualHost) -> Result<Secret, TooLarge> {
    let host = &virtual_host.host;
    let json = serde_json::to_vec(virtual_host).expect("a virtual host has no map or fallible field");
    let bytes = json.len();
    if bytes > MAX_BYTES {
        return Err(TooLarge { host: host.clone(), bytes });
    }

    let metadata = ObjectMeta {
        namespace: Some(NAMESPACE.to_owned()),
        name: Some(name(virtual_host)),
        labels: Some([(LABEL.to_owned(), "true".to_owned())].into()),
        annotations: Some([(HOST_ANNOTATION.to_owned(), host.to_string())].into()),
        ..ObjectMeta::default()
    };
    let data = [(KEY_V4.to_owned(), ByteString(json))].into();
    Ok(Secret { metadata, data: Some(data), type_: Some(LABEL.to_owned()), ..Secret::default() })
}

/// Decodes a virtual host, without validating its routes and certificates.
///
/// # Errors
/// Fails if the Secret has no well-formed data in a supported version.
pub fn decode(secret: &Secret) -> Result<VirtualHost, DecodeError> {
    let latest =
        [KEY_V4, KEY_V3, KEY_V2, KEY_V1].into_iter().find_map(|key| Some((key, secret.data.as_ref()?.get(key)?)));
    let (key, json) = latest.ok_or(DecodeError::UnsupportedVersion)?;
    serde_json::from_slice(&json.0).map_err(|error| DecodeError::Malformed {
        key,
        line: error.line(),
        column: error.column(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::Route;

    const SAMPLE_V1: &str = include_str!("../samples/v1.json");
    const SAMPLE_V2: &str = include_str!("../samples/v2.json");
    const SAMPLE_V3: &str = include_str!("../samples/v3.json");
    const SAMPLE_V4: &str = include_str!("../samples/v4.json");
    const SAMPLE_V4_ADDRESS: &str = include_str!("../samples/v4-address.json");

    fn secret(key: &str, json: &str) -> Secret {
        Secret { data: Some([(key.to_owned(), ByteString(json.into()))].into()), ..Secret::default() }
    }

    #[test]
    fn sample_of_each_version_is_rewritten_whole_as_the_latest() {
        let samples = [
            ("v1.json", SAMPLE_V1),
            ("v2.json", SAMPLE_V2),
            ("v3.json", SAMPLE_V3),
            ("v4.json", SAMPLE_V4),
            ("v4.json", SAMPLE_V4_ADDRESS),
        ];
        for (key, sample) in samples {
            let virtual_host = decode(&secret(key, sample)).expect("decodes");
            virtual_host.routes.iter().try_for_each(Route::validate).expect("valid routes");

            let data = encode(&virtual_host).expect("encodes").data.expect("data");

            assert_eq!(data.keys().collect::<Vec<_>>(), ["v4.json"]);
            let json: Value = serde_json::from_slice(&data["v4.json"].0).expect("JSON");
            assert_eq!(json, serde_json::from_str::<Value>(sample).expect("JSON"), "{key}");
        }
    }

    #[test]
    fn latest_version_in_a_secret_is_read() {
        let mut both = secret("v1.json", SAMPLE_V1);
        both.data.get_or_insert_default().insert("v3.json".to_owned(), ByteString(SAMPLE_V3.into()));

        assert_eq!(decode(&both), decode(&secret("v3.json", SAMPLE_V3)));
    }

    #[test]
    fn name_is_stable() {
        let virtual_host = decode(&secret("v1.json", SAMPLE_V1)).expect("decodes");

        assert_eq!(name(&virtual_host), "ingress-443-b1d51605d5434138c58898aa3eaba388");
    }

    #[test]
    fn virtual_host_with_an_address_has_its_own_secret() {
        let virtual_host = decode(&secret("v4.json", SAMPLE_V4_ADDRESS)).expect("decodes");

        assert_ne!(name(&virtual_host), name(&VirtualHost { address: None, ..virtual_host.clone() }));
    }

    #[test]
    fn transports_and_gateways_have_secrets_of_their_own() {
        let tcp = VirtualHost::new(53, Protocol::Tcp, Host::Any);
        let udp = VirtualHost::new(53, Protocol::Udp, Host::Any);
        let dedicated = VirtualHost { gateway: Some("a/b".into()), ..VirtualHost::new(53, Protocol::Http, Host::Any) };

        let secrets = [tcp, udp, dedicated].map(|virtual_host| encode(&virtual_host).expect("encodes"));

        assert_eq!(
            secrets.iter().map(|secret| &secret.metadata.name).collect::<std::collections::BTreeSet<_>>().len(),
            3
        );
    }

    #[test]
    fn unknown_versions_and_fields_are_rejected() {
        let with_unknown_field = SAMPLE_V1.replace("timeouts", "retries");

        assert_eq!(decode(&secret("v5.json", SAMPLE_V1)), Err(DecodeError::UnsupportedVersion));
        assert!(matches!(decode(&secret("v1.json", &with_unknown_field)), Err(DecodeError::Malformed { .. })));
    }

    #[test]
    fn oversized_virtual_host_is_rejected() {
        let mut virtual_host = decode(&secret("v1.json", SAMPLE_V1)).expect("decodes");
        virtual_host.routes = vec![virtual_host.routes[0].clone(); 5000];

        assert!(encode(&virtual_host).is_err());
    }
}
