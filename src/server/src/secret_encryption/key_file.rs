//! This server's keys, in memory and on disk.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use encryption::{Key, KeyFileError, KeyId, Keyring};
use parking_lot::Mutex;

use super::EncryptionError;

/// A keyring whose changes take effect only once they are durable. One task at a time may change it.
pub(super) struct KeyFile {
    path: PathBuf,
    keyring: Mutex<Arc<Keyring>>,
}

impl KeyFile {
    pub(super) fn open(path: PathBuf) -> Result<Self, KeyFileError> {
        Ok(Self { keyring: Mutex::new(Arc::new(Keyring::read(&path)?)), path })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn keyring(&self) -> Arc<Keyring> {
        self.keyring.lock().clone()
    }

    pub(super) fn contains(&self, id: KeyId) -> bool {
        self.keyring().get(id).is_ok()
    }

    pub(super) async fn add(&self, key: Key) -> Result<(), EncryptionError> {
        self.replace(self.keyring().with(key)).await
    }

    /// Deletes all keys except `id`.
    pub(super) async fn retain(&self, id: KeyId) -> Result<(), EncryptionError> {
        self.replace(self.keyring().keys().iter().filter(|key| key.id() == id).cloned().collect()).await
    }

    async fn replace(&self, keyring: Keyring) -> Result<(), EncryptionError> {
        let path = self.path.clone();
        let written = tokio::task::spawn_blocking(move || keyring.write(&path).map(|()| keyring)).await;
        let cancelled = |error| Err(KeyFileError::Io { path: self.path.clone(), source: io::Error::other(error) });
        *self.keyring.lock() = Arc::new(written.unwrap_or_else(cancelled).map_err(EncryptionError::Write)?);
        Ok(())
    }
}
