//! The server's cluster ID and member ID, persisted in a file next to the store.

use std::{fs, path::Path};

use auth::pki;
use component_base::Entropy;
use fs_utils::data_dir;
use serde::{Deserialize, Serialize};

use crate::ServerError;

/// The member ID of the server that bootstraps a cluster.
const FIRST_MEMBER_ID: u64 = 1;

/// A server's identity. It is tied to the store: a server that loses its store must join again under a new one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Identity {
    /// The cluster ID, a UUID generated at bootstrap.
    pub cluster: String,
    /// The Raft member ID.
    pub id: u64,
    /// Whether this server bootstrapped the cluster.
    #[serde(rename = "began")]
    pub bootstrapped: bool,
    /// Whether the store has ever been opened. From then on it may hold votes and acknowledged writes.
    #[serde(default, rename = "promised")]
    pub store_opened: bool,
}

impl Identity {
    /// Creates the identity of a server that bootstraps a new cluster.
    pub fn bootstrap(entropy: &dyn Entropy) -> Self {
        Self { cluster: entropy.uuid(), id: FIRST_MEMBER_ID, bootstrapped: true, store_opened: false }
    }

    /// Returns the start of the cluster ID, which distinguishes clusters in the names of files and objects.
    pub fn short_cluster_id(&self) -> &str {
        self.cluster.get(..8).unwrap_or(&self.cluster)
    }

    /// Reads the identity from `dir`, or returns `None` on the first start.
    ///
    /// # Errors
    /// Fails if the file is unreadable or malformed.
    pub fn read(dir: &Path) -> Result<Option<Self>, ServerError> {
        let path = dir.join(data_dir::SERVER_IDENTITY);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(ServerError::File { path, source }),
        };
        match serde_json::from_str(&text) {
            Ok(identity) => Ok(Some(identity)),
            Err(error) => Err(ServerError::File { path, source: error.into() }),
        }
    }

    /// Checks that a store that was once opened still exists. A member that has lost its votes and log could make the
    /// cluster lose acknowledged writes.
    ///
    /// # Errors
    /// Fails if the store was opened before and there is no database at `path`.
    pub fn check_store(&self, path: &Path) -> Result<(), ServerError> {
        if !self.store_opened || path.join("CURRENT").exists() {
            return Ok(());
        }
        Err(ServerError::StoreLost { path: path.to_owned(), id: self.id })
    }

    /// Persists that the store has been opened.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn mark_store_opened(&mut self, dir: &Path) -> Result<(), ServerError> {
        if self.store_opened {
            return Ok(());
        }
        self.store_opened = true;
        self.write(dir)
    }

    /// Writes the identity to `dir`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, dir: &Path) -> Result<(), ServerError> {
        let text = serde_json::to_string_pretty(self).expect("identity serializes to JSON");
        Ok(pki::write_private(&dir.join(data_dir::SERVER_IDENTITY), text.as_bytes())?)
    }
}

#[cfg(test)]
mod tests {
    use component_base::OsEntropy;

    use super::*;

    #[test]
    fn missing_store_is_an_error_only_after_it_was_opened() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("db");
        let mut identity = Identity::bootstrap(&OsEntropy);
        identity.write(dir.path()).unwrap();
        identity.check_store(&store).unwrap();
        fs::create_dir(&store).unwrap();
        fs::write(store.join("CURRENT"), "MANIFEST-000001").unwrap();
        identity.mark_store_opened(dir.path()).unwrap();
        let read = Identity::read(dir.path()).unwrap().unwrap();
        assert_eq!(read, identity);

        read.check_store(&store).unwrap();
        fs::remove_dir_all(&store).unwrap();
        let error = read.check_store(&store).unwrap_err().to_string();
        assert!(error.contains("lost its store") && error.contains("coracle member remove 1"), "{error}");
    }
}
