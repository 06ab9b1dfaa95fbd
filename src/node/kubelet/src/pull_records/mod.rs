//! Image pull credential verification, like upstream's `KubeletEnsureSecretPulledImages` with its default policy.
//!
//! An image that arrived through a pull secret or a ServiceAccount's token is *restricted*. A Pod may use it only with
//! credentials that have pulled it before, and must otherwise pull it again, which makes the registry verify them. All
//! other images are *public*: every Pod may use them, and they have no record. They were pulled anonymously or with the
//! node's credentials, imported, or present before.
//!
//! A pull with credentials is preceded by a durable *intent*, which restricts the image until the outcome is recorded.
//! A crash in between therefore cannot leave a private image unrestricted.

mod state;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use cri::v1;
use fs_utils::{mirror, repairs};
use kubelet_base::rpc::RpcError;
use parking_lot::Mutex;

use self::state::State;
use crate::credentials::CredentialId;

const FILE: &str = "image-pulls.json";

/// An error updating the records.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RecordsError {
    #[error(transparent)]
    ListImages(#[from] RpcError),
    #[error("failed to write {}: {source}", path.display())]
    Write { path: PathBuf, source: Arc<io::Error> },
}

/// The node's restricted images, and the credentials that may use them.
pub struct PullRecords {
    client: cri::Clients,
    path: PathBuf,
    state: Mutex<State>,
    /// The file's content. The lock is held from listing the images until the update is written.
    saved: tokio::sync::Mutex<Vec<u8>>,
}

impl PullRecords {
    /// Reads the records in the directory `root`. If they are unreadable, all pulled images are restricted.
    pub fn open(client: cri::Clients, root: &Path) -> Self {
        let path = root.join(FILE);
        mirror::repair(&path, |text| State::decode(text.as_bytes()).is_ok());
        let (state, saved) = match std::fs::read(&path).and_then(|saved| Ok((State::decode(&saved)?, saved))) {
            Ok(opened) => opened,
            // Records that were set aside may have restricted any image.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !repairs::damaged_path(&path).exists() => {
                (State::default(), State::default().encode())
            }
            Err(error) => {
                tracing::error!(%error, path = %path.display(), "failed to read the image pull records; images must be pulled again");
                (State::all_restricted(), Vec::new())
            }
        };
        Self { client, path, state: Mutex::new(state), saved: saved.into() }
    }

    /// Returns whether a Pod with these credentials may use `image` without pulling it.
    pub async fn allows(&self, image: &v1::Image, credentials: impl FnOnce() -> Vec<CredentialId>) -> bool {
        if self.state.lock().is_public(image) {
            return true;
        }
        let mut credentials = credentials().into_iter();
        let Some(credential) = credentials.find(|own| self.state.lock().is_granted(&image.id, own)) else {
            return false;
        };

        // Another Secret with the same credentials must keep its access when they are rotated.
        if !self.state.lock().has_owner(&image.id, &credential.owner_uid) {
            self.update_if_needed(|state, _| state.grant_if_restricted(&image.id, credential)).await;
        }
        true
    }

    /// Runs `pull`, which returns the runtime's reference for the image `name`, and records who may use the image.
    pub async fn track<E: From<RecordsError>>(
        &self,
        name: &str,
        credential: Option<CredentialId>,
        pull: impl Future<Output = Result<String, E>>,
    ) -> Result<String, E> {
        let Some(credential) = credential else {
            // This pull may move the tag by which an abandoned intent finds its image.
            self.prune().await;
            let reference = pull.await?;
            self.update_if_needed(|state, images| state.mark_public(images, &reference)).await;
            return Ok(reference);
        };

        let intent = self.update(|state, images| state.begin(images, name)).await?;
        let result = pull.await;
        match &result {
            Ok(reference) => {
                self.update_if_needed(|state, images| state.finish(intent, images, reference, credential)).await
            }
            Err(_) => {
                // The runtime may have stored the image before it failed.
                drop(intent);
                self.prune().await;
            }
        }
        result
    }

    /// Drops the records of removed images, and resolves abandoned intents.
    pub async fn prune(&self) {
        self.update_if_needed(|_, _| {}).await;
    }

    /// For changes that have no effect without records or intents, and whose failure leaves an image restricted.
    async fn update_if_needed(&self, change: impl FnOnce(&mut State, &[v1::Image])) {
        let is_needed = !self.state.lock().is_empty();
        if is_needed && let Err(error) = self.update(change).await {
            tracing::warn!(%error, "failed to update the image pull records");
        }
    }

    async fn update<T>(&self, change: impl FnOnce(&mut State, &[v1::Image]) -> T) -> Result<T, RecordsError> {
        let mut saved = self.saved.lock().await;
        let listed = self.client.images.clone().list_images(v1::ListImagesRequest { filter: None }).await;
        let images = listed.map_err(RpcError)?.into_inner().images;

        let (output, encoded) = {
            let mut state = self.state.lock();
            state.reconcile(&images);
            (change(&mut state, &images), state.encode())
        };

        if encoded != *saved {
            let path = self.path.clone();
            let write = move || mirror::write(&path, &encoded).map(|()| encoded);
            let written = component_base::blocking::run(write).await;
            *saved = written.map_err(|error| RecordsError::Write { path: self.path.clone(), source: error.into() })?;
        }
        Ok(output)
    }
}
