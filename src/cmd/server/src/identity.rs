//! The server's cluster ID and member ID, persisted in a file next to the store.

use std::{fs, io, path::Path};

use auth::pki;
use component_base::Entropy;
use fs_utils::{data_dir, mirror, repairs};
use serde::{Deserialize, Serialize};

use crate::{ServerError, rebuild::roster::Roster};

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
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(ServerError::File { path, source }),
        };
        match serde_json::from_str(&text) {
            Ok(identity) => Ok(Some(identity)),
            Err(error) => Err(ServerError::File { path, source: error.into() }),
        }
    }

    /// Like [`Self::read`], but replaces a missing or damaged file with the identity in the closed `database`.
    ///
    /// # Errors
    /// Fails if the file is damaged and the database has no identity either.
    pub fn read_or_recover(dir: &Path, database: &Path) -> Result<Option<Self>, ServerError> {
        let read = Self::read(dir);
        if !database.join("CURRENT").exists() {
            return read;
        }

        let recorded = Roster::read(dir).map(|roster| (roster.cluster, roster.id));
        let stored = match &read {
            // A flipped bit can leave the file valid. The store alone proves nothing, since it may be another server's.
            Ok(Some(own))
                if recorded.as_ref().is_some_and(|(cluster, id)| *cluster != own.cluster || *id != own.id) =>
            {
                raft::stored_identity(database).ok().flatten().filter(|stored| Some(stored) == recorded.as_ref())
            }
            Ok(Some(_)) => None,
            Err(ServerError::File { source, .. }) if !is_malformed(source) => None,
            Ok(None) | Err(_) => raft::stored_identity(database)?,
        };
        let Some((cluster, id)) = stored else { return read };

        let identity = Self { cluster, id, bootstrapped: false, store_opened: true };
        identity.write(dir)?;
        repairs::record(&dir.join(data_dir::SERVER_IDENTITY), "it is missing or invalid", "restored it from the store");
        Ok(Some(identity))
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

fn is_malformed(error: &io::Error) -> bool {
    mirror::is_damage(error) || error.kind() == io::ErrorKind::UnexpectedEof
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
        assert!(error.contains("server 1 has lost its store"), "{error}");
    }

    #[test]
    fn damaged_identity_is_recovered_from_the_store() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("db");
        raft::create(&database, "cluster".to_owned(), 3, Default::default()).unwrap();
        fs::write(dir.path().join("members.json"), r#"{"cluster": "cluster", "id": 3, "members": []}"#).unwrap();
        let expected = Identity { cluster: "cluster".to_owned(), id: 3, bootstrapped: false, store_opened: true };

        let flipped = r#"{"cluster": "cluster", "id": 2, "began": false, "promised": true}"#;
        for content in [None, Some(""), Some("{\"clu"), Some("[]"), Some(flipped)] {
            if let Some(content) = content {
                fs::write(dir.path().join(data_dir::SERVER_IDENTITY), content).unwrap();
            }
            assert_eq!(Identity::read_or_recover(dir.path(), &database).unwrap().as_ref(), Some(&expected));
            assert_eq!(Identity::read(dir.path()).unwrap().as_ref(), Some(&expected), "{content:?}");
        }
    }
}
