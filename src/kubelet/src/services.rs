//! A cache of the cluster's Services, for Service environment variables.

use std::{collections::HashMap, sync::Arc};

use futures::StreamExt;
use k8s_openapi::api::core::v1::Service;
use kube::{
    Api, Client, ResourceExt,
    runtime::{WatchStreamExt, watcher},
};
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::retry::RetryBackoff;

type Key = (String, String);

/// A Service informer cache.
#[derive(Clone)]
pub struct Services {
    cache: Arc<RwLock<HashMap<Key, Arc<Service>>>>,
    synced: watch::Sender<bool>,
}

impl Default for Services {
    fn default() -> Self {
        Self { cache: Arc::default(), synced: watch::Sender::new(false) }
    }
}

impl Services {
    /// Waits for the cache to sync, then returns the Services in `namespace` and the `kubernetes` Service.
    pub async fn list_synced(&self, namespace: &str) -> Vec<Arc<Service>> {
        // `self` owns the sender, so the channel cannot close.
        let _ = self.synced.subscribe().wait_for(|synced| *synced).await;
        self.list_cached(namespace)
    }

    /// Like [`Self::list_synced`], but does not wait for the cache to sync.
    pub fn list_cached(&self, namespace: &str) -> Vec<Arc<Service>> {
        let is_visible = |key: &Key| key.0 == namespace || (key.0 == "default" && key.1 == "kubernetes");
        self.cache.read().iter().filter(|(key, _)| is_visible(key)).map(|(_, service)| service.clone()).collect()
    }

    /// Keeps the cache up to date until the future is dropped.
    pub async fn follow(self, client: Client) {
        let api: Api<Service> = Api::all(client);
        let mut events = api_client::watcher(api, watcher::Config::default()).backoff(RetryBackoff::default()).boxed();
        let mut listing = HashMap::new();
        let key = |service: &Service| (service.namespace().unwrap_or_default(), service.name_any());
        while let Some(event) = events.next().await {
            match event {
                Ok(watcher::Event::Init) => listing = HashMap::new(),
                Ok(watcher::Event::InitApply(service)) => {
                    listing.insert(key(&service), service);
                }
                Ok(watcher::Event::InitDone) => {
                    *self.cache.write() = std::mem::take(&mut listing);
                    self.synced.send_replace(true);
                }
                Ok(watcher::Event::Apply(service)) => {
                    self.cache.write().insert(key(&service), service);
                }
                Ok(watcher::Event::Delete(service)) => {
                    self.cache.write().remove(&key(&service));
                }
                Err(error) => tracing::debug!(%error, "failed to watch services"),
            }
        }
    }
}
