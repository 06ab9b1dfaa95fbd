//! Encryption of Secrets at rest.
//!
//! The API server uses a view of the store ([`Encryption::wrap`]) that encrypts Secrets before Raft sees them. Keys never
//! enter the store, which records only their IDs and the [`Phase`] of a rotation. Each server has the keys in a file, and
//! copies missing ones from the others over a peer connection with its own ALPN.
//!
//! ```text
//!  store        the view of the store that the API server uses: encrypts Secrets on writes, decrypts them on reads
//!  state        the replicated state of a rotation, and its transitions
//!  rotation     the task on every server that performs the phases. The first rotation migrates an unencrypted store
//!  key_file     this server's keys
//!  transfer     copies keys from a peer, for a rotation, a new server or a lost key file
//!  api          the routes behind `coracle encryption`
//! ```

#![forbid(unsafe_code)]

mod api;
mod key_file;
mod rotation;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod transfer;

use std::{path::Path, sync::Arc};

use component_base::SharedEntropy;
use encryption::{KEY_FILE, KeyFileError, KeyId, Keyring};
use fs_utils::repairs;
use raft::{Connect, RaftStore};
use storage::{KeyRange, RangeRequest, SharedStore, Store, StoreError};

pub use self::{
    api::{EncryptionStatus, routes},
    state::{PREFIX, Phase},
    store::WRAPPED_KEYS,
};
use self::{
    key_file::KeyFile,
    state::{Records, STATE, State},
    store::EncryptedStore,
};

/// The reason that keys could not be loaded, or a step of a rotation failed.
#[derive(Debug, thiserror::Error)]
pub enum EncryptionError {
    /// The key file is unreadable or corrupt at start-up.
    #[error("{0}. Copy the file back from a backup of the keys: `cp KEY-FILE DATA-DIR/server/encryption/keys`")]
    Open(#[source] KeyFileError),
    /// The key file could not be written.
    #[error(transparent)]
    Write(KeyFileError),
    /// Neither this server nor a reachable peer has a key that the store needs.
    #[error(
        "failed to find encryption key {id} in {path} or on another server. Secrets cannot be read without it: \
        start a server that has the key, or copy the file back from a backup of the keys: `install -D -m 600 KEY-FILE {path}`"
    )]
    MissingKey {
        /// The key's ID.
        id: KeyId,
        /// The key file.
        path: String,
    },
    /// A Secret could not be rewritten.
    #[error("failed to re-encrypt {key}: {reason}")]
    Reencrypt {
        /// The Secret's store key.
        key: String,
        /// The underlying error.
        reason: String,
    },
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// This server's part in encryption at rest.
pub struct Encryption {
    store: RaftStore,
    keys: Arc<KeyFile>,
    peers: Arc<dyn Connect>,
    entropy: SharedEntropy,
}

impl Encryption {
    /// Reads the key file under `server_dir`. `peers` must connect with the key transfer's ALPN.
    ///
    /// # Errors
    /// Fails if the file exists but is unreadable, or is corrupt and there is no other server to copy it from.
    pub fn open(
        server_dir: &Path,
        store: RaftStore,
        peers: Arc<dyn Connect>,
        entropy: SharedEntropy,
    ) -> Result<Arc<Self>, EncryptionError> {
        let path = server_dir.join(KEY_FILE);
        let keys = match KeyFile::open(path.clone()) {
            // A learner that has no log yet knows no members.
            Err(KeyFileError::Corrupt { source, .. }) if store.members().len() != 1 => {
                match repairs::set_aside(&path, source, "set it aside and requested the keys from the other servers") {
                    Ok(()) => KeyFile::open(path),
                    Err(source) => Err(KeyFileError::Io { path, source }),
                }
            }
            opened => opened,
        };
        let keys = Arc::new(keys.map_err(EncryptionError::Open)?);
        Ok(Arc::new(Self { store, keys, peers, entropy }))
    }

    /// Returns the keys of the Secrets at `revision`, the active one first. It is empty for an unencrypted store.
    ///
    /// # Errors
    /// Fails if the revision is compacted, or this server lacks one of the keys.
    pub fn keys_at(&self, revision: u64) -> Result<Keyring, EncryptionError> {
        let keyring = self.keys.keyring();
        let missing = |id| EncryptionError::MissingKey { id, path: self.keys.path().display().to_string() };
        self.state_at(Some(revision))?
            .keys_in_use()
            .map(|id| keyring.get(id).cloned().map_err(|_| missing(id)))
            .collect()
    }

    /// Returns the key for new writes according to the local replica, if that is readable and has one.
    pub fn active_key(&self) -> Option<KeyId> {
        self.state_at(None).ok()?.active
    }

    fn state_at(&self, revision: Option<u64>) -> Result<State, StoreError> {
        let request = RangeRequest { revision, ..RangeRequest::new(KeyRange::key(STATE)) };
        Ok(Records::decode(&self.store.range_local(&request)?)?.state)
    }

    /// Returns a view of `inner` in which Secrets are plaintext.
    pub fn wrap(&self, inner: SharedStore) -> SharedStore {
        Arc::new(EncryptedStore { inner, keys: self.keys.clone(), entropy: self.entropy.clone() })
    }
}
