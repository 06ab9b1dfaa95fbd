//! The current version of each channel, and the requests that its sites may send to the registry.
//!
//! Both are computed once for all sites, and again after any change of the registry.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use fleet::{
    Channel, Reader, RegistryError,
    artifact::{self, Artifact},
    images::Image,
};
use futures::StreamExt;
use kube::Client;
use parking_lot::Mutex;
use raft::RaftStore;
use storage::{KeyRange, Store, WatchRequest};
use tokio::sync::{OnceCell, watch};

const RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct Versions {
    client: Client,
    cache: Mutex<HashMap<Channel, Arc<Version>>>,
    changes: watch::Sender<()>,
}

#[derive(Default)]
struct Version {
    digest: OnceCell<Option<String>>,
    paths: OnceCell<HashSet<String>>,
}

impl Versions {
    pub fn new(client: Client) -> Self {
        Self { client, cache: Mutex::default(), changes: watch::Sender::new(()) }
    }

    /// Signals that any channel may have a new version.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Returns `None` if the channel has no version.
    pub async fn digest(&self, channel: &Channel) -> Result<Option<String>, RegistryError> {
        self.digest_of(channel, &self.get(channel)).await
    }

    /// Whether `path` is a part of the channel's current version, or of its images.
    pub async fn contains(&self, channel: &Channel, path: &str) -> Result<bool, RegistryError> {
        let version = self.get(channel);
        let Some(digest) = self.digest_of(channel, &version).await? else { return Ok(false) };
        Ok(version.paths.get_or_try_init(|| self.read_paths(&channel.name, &digest)).await?.contains(path))
    }

    pub async fn follow(&self, store: &RaftStore) {
        loop {
            let changes = store.watch(WatchRequest { range: KeyRange::prefix(registry::PREFIX), start_revision: None });
            self.invalidate();
            if let Ok(mut changes) = changes {
                while let Some(Ok(batch)) = changes.next().await {
                    if !batch.events.is_empty() {
                        self.invalidate();
                    }
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn invalidate(&self) {
        self.cache.lock().clear();
        self.changes.send_replace(());
    }

    fn get(&self, channel: &Channel) -> Arc<Version> {
        self.cache.lock().entry(channel.clone()).or_default().clone()
    }

    async fn digest_of(&self, channel: &Channel, version: &Version) -> Result<Option<String>, RegistryError> {
        let read = || async {
            match Reader::new(self.client.clone()).find(&channel.name, &channel.tag).await {
                // One broken channel must not keep a site from its others.
                Err(error @ RegistryError::Unusable { .. }) => {
                    tracing::warn!(%channel, %error, "a channel is unusable");
                    Ok(None)
                }
                result => Ok(result?.map(|manifest| manifest.digest())),
            }
        };
        version.digest.get_or_try_init(read).await.cloned()
    }

    /// Sends the requests that a site would. One that fails is allowed too, so that the site gets the same error and reports it.
    async fn read_paths(&self, name: &str, digest: &str) -> Result<HashSet<String>, RegistryError> {
        let mut registry = Reader::new(self.client.clone());
        let mut blobs = Vec::new();
        let Some(artifact) = unless_broken(Artifact::read(&mut registry, name, digest).await)? else {
            return Ok(registry.requested);
        };
        blobs.extend(artifact.manifest.blobs().map(|blob| format!("/v2/{name}/blobs/{}", blob.digest)));

        let images = artifact::unpack(&artifact.content).and_then(|objects| artifact::images_of(&objects));
        for reference in images.unwrap_or_default() {
            if let Some(image) = unless_broken(Image::read(&mut registry, &reference, None).await)? {
                blobs.extend(image.blobs().map(|blob| format!("/v2/{}/blobs/{}", image.repository, blob.digest)));
            }
        }
        Ok(registry.requested.into_iter().chain(blobs).collect())
    }
}

/// Keeps only the errors that must not be cached.
fn unless_broken<T>(result: Result<T, RegistryError>) -> Result<Option<T>, RegistryError> {
    match result {
        Err(error @ RegistryError::Unavailable(_)) => Err(error),
        result => Ok(result.ok()),
    }
}
