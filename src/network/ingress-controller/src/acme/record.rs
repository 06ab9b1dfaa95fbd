//! The Secret that holds one certificate and the progress towards the next.
//!
//! | Key | Content |
//! |---|---|
//! | `tls.crt`, `tls.key` | The latest certificate, if any |
//! | `status.json` | [`Status`] |

use api_client::ObjectKey;
use ingress_config::Certificate;
use jiff::Timestamp;
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::api::ObjectMeta;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use x509_parser::pem::parse_x509_pem;

use super::NAMESPACE;

pub const SECRET_TYPE: &str = "coracle.dev/acme-certificate";

const CHAIN_KEY: &str = "tls.crt";
const PRIVATE_KEY: &str = "tls.key";
const STATUS_KEY: &str = "status.json";
/// Kubernetes' limit on the name of a Secret.
const MAX_NAME_BYTES: usize = 253;
/// Keeps a challenge's route within the space that a virtual host's Secret has to spare.
const MAX_TOKEN_BYTES: usize = 256;

/// A host and the namespace that serves it. If the host passes to another namespace, that gets a new key and certificate.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    pub namespace: String,
    pub host: String,
}

impl Subject {
    /// Returns the key of the Secret. Namespaces have no dots, so the names of two subjects differ.
    pub fn key(&self) -> ObjectKey {
        let Self { namespace, host } = self;
        let mut name = format!("acme.{namespace}.{host}");
        if name.len() > MAX_NAME_BYTES {
            name = format!("acme-hashed.{namespace}.{}", short_hash(host));
        }
        ObjectKey::new(NAMESPACE, &name)
    }
}

pub fn short_hash(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..16])
}

/// A decoded Secret. It has no `Debug`, because it holds private keys.
#[derive(Clone, PartialEq)]
pub struct Record {
    /// As last read or written. It has no resource version until it has been created.
    pub secret: Secret,
    pub issued: Option<Issued>,
    pub status: Status,
}

/// A certificate and its validity period.
#[derive(Clone, PartialEq)]
pub struct Issued {
    pub certificate: Certificate,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

/// All times are by the leader's clock.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// The directory that issued the certificate.
    pub issued_by: String,
    pub issued_at: Timestamp,
    /// The directory that the remaining fields refer to.
    pub directory: String,
    /// When the last attempt started.
    pub attempted_at: Timestamp,
    /// The number of orders since the last certificate that the CA has rejected.
    pub rejections: u32,
    /// The number of other failures since the last certificate or rejection.
    pub errors: u32,
    pub failure: Option<Failure>,
    pub order: Option<PendingOrder>,
}

/// The outcome of the last attempt.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Failure {
    pub cause: String,
    pub failed_at: Timestamp,
    pub retry_at: Timestamp,
}

/// An order that the CA has accepted.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PendingOrder {
    pub url: String,
    /// The key of the next certificate, in PEM.
    pub private_key: String,
    pub challenge: Option<Challenge>,
}

/// An HTTP-01 challenge.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Challenge {
    pub token: String,
    /// The body of the response.
    pub key_authorization: String,
}

impl Challenge {
    pub fn path(&self) -> String {
        format!("/.well-known/acme-challenge/{}", self.token)
    }

    /// Whether the token is base64url, as RFC 8555 requires. Any other could make the route match an app's path.
    pub fn is_valid(&self) -> bool {
        (1..=MAX_TOKEN_BYTES).contains(&self.token.len())
            && self.token.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    }
}

impl Record {
    /// Returns an empty record that is not stored yet.
    pub fn new(subject: &Subject) -> Self {
        let ObjectKey { namespace, name } = subject.key();
        let metadata = ObjectMeta { namespace: Some(namespace), name: Some(name), ..ObjectMeta::default() };
        Self::decode(Secret { metadata, type_: Some(SECRET_TYPE.to_owned()), ..Secret::default() })
    }

    /// A malformed certificate or status counts as absent, and the next order replaces it.
    pub fn decode(mut secret: Secret) -> Self {
        secret.metadata.managed_fields = None;
        let read = |key: &str| secret.data.as_ref().and_then(|data| data.get(key)).map_or(&[][..], |value| &value.0);
        let issued = Issued::parse(read(CHAIN_KEY), read(PRIVATE_KEY));
        let status = serde_json::from_slice(read(STATUS_KEY)).unwrap_or_default();
        Self { secret, issued, status }
    }

    pub fn encode(&self) -> Secret {
        let status = serde_json::to_vec(&self.status).expect("the status has no map or fallible field");
        let mut secret = self.secret.clone();
        secret.data.get_or_insert_default().insert(STATUS_KEY.to_owned(), ByteString(status));
        secret
    }

    /// Replaces the certificate, and returns its expiry. Changes nothing if proxies could not serve it.
    pub fn set_certificate(&mut self, chain: &str, private_key: &str) -> Option<Timestamp> {
        let issued = self.issued.insert(Issued::parse(chain.as_bytes(), private_key.as_bytes())?);
        let data = self.secret.data.get_or_insert_default();
        data.insert(CHAIN_KEY.to_owned(), ByteString(chain.into()));
        data.insert(PRIVATE_KEY.to_owned(), ByteString(private_key.into()));
        Some(issued.not_after)
    }
}

impl Issued {
    fn parse(chain: &[u8], private_key: &[u8]) -> Option<Self> {
        let certificate = Certificate::from_pem(chain, private_key).ok()?;
        let (_, pem) = parse_x509_pem(chain).ok()?;
        let leaf = pem.parse_x509().ok()?;
        let not_before = Timestamp::from_second(leaf.validity().not_before.timestamp()).ok()?;
        let not_after = Timestamp::from_second(leaf.validity().not_after.timestamp()).ok()?;
        (not_before < not_after).then_some(Self { certificate, not_before, not_after })
    }
}
