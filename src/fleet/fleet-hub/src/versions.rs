//! The requests that the sites of a version may send to the registry, and the apps whose secrets they get.
//!
//! Both are computed once for all sites, and again after any change of the registry.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use fleet::{
    artifact::{self, Artifact},
    images::{Image, stored_blobs},
    references,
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
    /// By `NAME@DIGEST`.
    cache: Mutex<HashMap<String, Arc<OnceCell<Arc<Version>>>>>,
    changes: watch::Sender<()>,
}

pub struct Version {
    /// The paths of the version's parts, and of its images.
    pub paths: HashSet<String>,
    /// See [`references::apps`].
    pub apps: BTreeSet<(String, String)>,
}

impl Versions {
    pub fn new(client: Client) -> Self {
        Self { client, cache: Mutex::default(), changes: watch::Sender::new(()) }
    }

    /// Signals any change of the registry.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Returns a version of the channel `name`.
    pub async fn get(&self, name: &str, digest: &str) -> Result<Arc<Version>, Error> {
        let cell = self.cache.lock().entry(format!("{name}@{digest}")).or_default().clone();
        cell.get_or_try_init(|| self.read(name, digest)).await.cloned()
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

    /// Sends the requests that a site would. One that fails is allowed too, so that the site gets the same error and reports it.
    async fn read(&self, name: &str, digest: &str) -> Result<Arc<Version>, Error> {
        let paths = Arc::new(Mutex::new(HashSet::new()));
        let requested = paths.clone();
        let registry = oci::Client::new(api_client::service(&self.client).map_request(move |request: Request<_>| {
            requested.lock().insert(request.uri().path().to_owned());
            request
        }));

        let repository = registry.repository(name);
        let mut objects = Vec::new();
        if let Some(artifact) = unless_broken(Artifact::read(&repository, digest).await)? {
            paths.lock().extend(stored_blobs(&artifact.manifest).map(|blob| repository.blob_path(blob.digest)));

            objects = artifact::unpack(&artifact.content).unwrap_or_default();
            for reference in artifact::images_of(&objects).unwrap_or_default() {
                if let Some(image) = unless_broken(Image::read(&registry, &reference, None).await)? {
                    paths.lock().extend(image.blobs().map(|blob| image.repository.blob_path(blob.digest)));
                }
            }
        }
        let paths = std::mem::take(&mut *paths.lock());
        Ok(Arc::new(Version { paths, apps: references::apps(&objects) }))
    }
}

/// Keeps only the errors that must not be cached.
pub fn unless_broken<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_transient() => Err(error),
        result => Ok(result.ok()),
    }
}
