//! Registry credentials, from a Pod's pull secrets and from the node's credential providers.
//!
//! The kubelet tries each credential in a CRI pull, within which the runtime tries the mirrors in order.

mod keyring;
mod providers;
mod secrets;

use cri::v1;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

pub use self::{
    providers::{CredentialProviders, PodAccount},
    secrets::PullSecrets,
};

/// Credentials for a pull.
#[derive(Clone)]
pub struct Credential {
    /// The form that CRI takes.
    pub auth: v1::AuthConfig,
    /// The UID of the Secret or ServiceAccount, or `None` for the node's credentials, which every Pod may use.
    pub owner_uid: Option<String>,
}

/// Identifies the credentials of a pull secret or ServiceAccount without revealing them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CredentialId {
    /// The UID of the Secret or ServiceAccount.
    #[serde(rename = "secretUid")]
    pub owner_uid: String,
    /// See [`Credential::hash`].
    pub hash: String,
}

impl Credential {
    /// Returns the SHA-256 hash of the user name, password and tokens.
    pub fn hash(&self) -> String {
        let v1::AuthConfig { username, password, identity_token, registry_token, .. } = &self.auth;
        let parts = [username, password, identity_token, registry_token];
        hex::encode(parts.iter().fold(Sha256::new(), |hash, part| hash.chain_update(Sha256::digest(part))).finalize())
    }

    /// Returns the form that is recorded on disk, unless the credentials are the node's.
    pub fn id(&self) -> Option<CredentialId> {
        Some(CredentialId { owner_uid: self.owner_uid.clone()?, hash: self.hash() })
    }
}

impl CredentialId {
    /// Returns whether both are the same credentials in any Secret, or have one owner, which may have rotated them.
    pub fn matches(&self, other: &Self) -> bool {
        self.hash == other.hash || self.owner_uid == other.owner_uid
    }
}
