//! The current version of each channel, and the requests that its sites may send to the registry.
//!
//! Both are computed once for all sites, and again after any change of the registry.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use fleet::{
    Channel,
    artifact::{self, Artifact},
    images::{Image, stored_blobs},
};
use futures::StreamExt;
use http::Request;
use kube::Client;
use oci::Error;
use parking_lot::Mutex;
use raft::RaftStore;
use storage::{KeyRange, Store, WatchRequest};
use tokio::sync::{OnceCell, watch};
use tower::ServiceExt;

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
    pub async fn digest(&self, channel: &Channel) -> Result<Option<String>, Error> {
        self.digest_of(channel, &self.get(channel)).await
    }

    /// Whether `path` is a part of the channel's current version, or of its images.
    pub async fn contains(&self, channel: &Channel, path: &str) -> Result<bool, Error> {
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

    async fn digest_of(&self, channel: &Channel, version: &Version) -> Result<Option<String>, Error> {
        let read = || async {
            let repository = oci::Client::new(api_client::service(&self.client)).repository(&channel.name);
            match repository.find(&channel.tag).await {
                // One broken channel must not keep a site from its others.
                Err(error) if !error.is_transient() => {
                    tracing::warn!(%channel, %error, "a channel is unusable");
                    Ok(None)
                }
                result => Ok(result?.map(|manifest| manifest.digest.to_string())),
            }
        };
        version.digest.get_or_try_init(read).await.cloned()
    }

    /// Sends the requests that a site would. One that fails is allowed too, so that the site gets the same error and reports it.
    async fn read_paths(&self, name: &str, digest: &str) -> Result<HashSet<String>, Error> {
        let paths = Arc::new(Mutex::new(HashSet::new()));
        let requested = paths.clone();
        let registry = oci::Client::new(api_client::service(&self.client).map_request(move |request: Request<_>| {
            requested.lock().insert(request.uri().path().to_owned());
            request
        }));

        let repository = registry.repository(name);
        if let Some(artifact) = unless_broken(Artifact::read(&repository, digest).await)? {
            paths.lock().extend(stored_blobs(&artifact.manifest).map(|blob| repository.blob_path(blob.digest)));

            let images = artifact::unpack(&artifact.content).and_then(|objects| artifact::images_of(&objects));
            for reference in images.unwrap_or_default() {
                if let Some(image) = unless_broken(Image::read(&registry, &reference, None).await)? {
                    paths.lock().extend(image.blobs().map(|blob| image.repository.blob_path(blob.digest)));
                }
            }
        }
        Ok(std::mem::take(&mut paths.lock()))
    }
}

/// Keeps only the errors that must not be cached.
fn unless_broken<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_transient() => Err(error),
        result => Ok(result.ok()),
    }
}
