//! The watch cache: all objects of all resources as encoded bytes, fed by a single watch on the store.
//!
//! ```text
//! store ── initial range read, then one watch on all keys ──► dispatch ──► ResourceCache of each resource
//!                                                                            │ objects  (lists, gets)
//!                                                                            └ history  (watches)
//! ```
//!
//! Each batch from the store holds all events of one revision, so all resources advance together to
//! [`Cacher::revision`]. A consistent read first waits for the cache to catch up with the store ([`Cacher::sync`]).

mod entry;
mod fields;
mod reader;
mod resource;

use std::{collections::HashMap, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use bytes::Bytes;
use component_base::{SharedClock, Tasks};
use futures::StreamExt;
use storage::{EventKind, KeyRange, RangeRequest, SharedStore, StoreError, WatchRequest};
use tokio::sync::watch;

pub use self::{
    entry::{ConversionSender, Entry},
    fields::{is_selectable, unsupported},
    reader::CacheReader,
    resource::{Change, Cursor, Event, ResourceCache, RevisionExpired, Scope},
};
use crate::keys;

/// How long a reader waits for the cache to catch up with the store.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// The cache did not reach a revision before the timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RevisionTimeout {
    /// The revision that the caller waited for.
    pub requested: u64,
    /// The cache's revision at the timeout.
    pub current: u64,
}

/// Error from [`Cacher::sync`].
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// The cache did not catch up in time.
    #[error("timed out waiting for the watch cache: at revision {}, need {}", .0.current, .0.requested)]
    RevisionTimeout(RevisionTimeout),
    /// The store's current revision could not be read.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<RevisionTimeout> for SyncError {
    fn from(timeout: RevisionTimeout) -> Self {
        Self::RevisionTimeout(timeout)
    }
}

/// The watch cache of all resources.
pub struct Cacher {
    store: SharedStore,
    clock: SharedClock,
    resources: ArcSwap<Caches>,
    revision: watch::Sender<u64>,
}

/// Caches by group and plural name.
type Caches = HashMap<String, HashMap<String, Arc<ResourceCache>>>;

/// Group and resource of CRDs. Each CRD adds a cache for its custom resource.
const CRDS: (&str, &str) = ("apiextensions.k8s.io", "customresourcedefinitions");

impl std::fmt::Debug for Cacher {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Cacher").field("revision", &*self.revision.borrow()).finish_non_exhaustive()
    }
}

impl Cacher {
    /// Loads `resources` (group and plural name) and spawns the task that keeps them up to date.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn start(
        store: SharedStore,
        clock: SharedClock,
        tasks: &Tasks,
        resources: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Arc<Self>, StoreError> {
        let mut groups = Caches::new();
        for (group, resource) in resources {
            let cache = Arc::new(ResourceCache::new(&group, &resource));
            groups.entry(group).or_default().insert(resource, cache);
        }
        let resources = ArcSwap::from_pointee(groups);
        let cacher = Arc::new(Self { store, clock, resources, revision: watch::Sender::new(0) });
        let revision = cacher.load().await?;
        let dispatcher = cacher.clone();
        tasks.spawn("watch cache", async move { dispatcher.dispatch(revision).await });
        Ok(cacher)
    }

    /// Returns the cache of one resource, by storage group and plural name.
    pub fn resource(&self, group: &str, resource: &str) -> Option<Arc<ResourceCache>> {
        self.resources.load().get(group)?.get(resource).cloned()
    }

    /// Returns the caches of all resources.
    pub fn resources(&self) -> Vec<Arc<ResourceCache>> {
        self.resources.load().values().flat_map(HashMap::values).cloned().collect()
    }

    /// Creates the cache for the resource of a stored CRD, unless it exists. Its history starts at `revision`. Caches
    /// are never removed.
    fn add_crd_cache(&self, crd: &[u8], revision: u64) {
        let Ok(crd) = serde_json::from_slice::<serde_json::Value>(crd) else { return };
        let text = |pointer: &str| crd.pointer(pointer).and_then(serde_json::Value::as_str).map(str::to_owned);
        let (Some(group), Some(plural)) = (text("/spec/group"), text("/spec/names/plural")) else { return };
        if self.resource(&group, &plural).is_some() {
            return;
        }

        let cache = Arc::new(ResourceCache::new(&group, &plural));
        cache.load(Vec::new(), revision);
        self.resources.rcu(|caches| {
            let mut caches = Caches::clone(caches);
            caches.entry(group.clone()).or_default().entry(plural.clone()).or_insert_with(|| cache.clone());
            caches
        });
    }

    /// Returns the underlying store.
    pub fn store(&self) -> &SharedStore {
        &self.store
    }

    /// Returns the last store revision that the cache has applied.
    pub fn revision(&self) -> u64 {
        *self.revision.borrow()
    }

    /// Waits until the cache contains every write that any server acknowledged before this call.
    ///
    /// # Errors
    /// Fails on timeout, or if the store cannot report its current revision.
    pub async fn sync(&self) -> Result<u64, SyncError> {
        let committed = self.store.current_revision().await?;
        Ok(self.wait_for_revision(committed).await?)
    }

    /// Waits until the cache has applied `revision`, and returns the cache's revision.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_for_revision(&self, revision: u64) -> Result<u64, RevisionTimeout> {
        let current = self.revision();
        if current >= revision {
            return Ok(current);
        }
        let mut progress = self.revision.subscribe();
        let reached = tokio::time::timeout(CATCH_UP_TIMEOUT, progress.wait_for(|current| *current >= revision)).await;
        match reached {
            Ok(Ok(current)) => Ok(*current),
            _ => Err(RevisionTimeout { requested: revision, current: self.revision() }),
        }
    }

    /// Subscribes to changes of the cache's revision.
    pub fn progress(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    async fn load(&self) -> Result<u64, StoreError> {
        let range = KeyRange::prefix(keys::ROOT);
        let response = self.store.range(RangeRequest::new(range)).await?;
        let crd_prefix = keys::prefix(CRDS.0, CRDS.1);
        for kv in response.kvs.iter().filter(|kv| kv.key.starts_with(crd_prefix.as_bytes())) {
            self.add_crd_cache(&kv.value, response.revision);
        }

        let mut loaded: HashMap<(String, String), Vec<Entry>> = HashMap::new();
        for kv in &response.kvs {
            let Some((cache, key)) = self.find(&kv.key) else { continue };
            if let Some(entry) = read(&cache, key, kv.value.clone(), kv.mod_revision) {
                loaded.entry((cache.group.clone(), cache.resource.clone())).or_default().push(entry);
            }
        }

        for cache in self.resources() {
            let entries = loaded.remove(&(cache.group.clone(), cache.resource.clone())).unwrap_or_default();
            cache.load(entries, response.revision);
        }
        self.revision.send_replace(response.revision);
        Ok(response.revision)
    }

    /// Applies the store's events forever. Relists whenever the watch ends, since events may have been missed.
    async fn dispatch(&self, mut revision: u64) {
        loop {
            if let Err(error) = self.apply_events(&mut revision).await {
                tracing::warn!(%error, revision, "store watch failed; reloading the watch cache");
            }

            loop {
                match self.load().await {
                    Ok(current) => {
                        revision = current;
                        break;
                    }
                    Err(error) => {
                        tracing::error!(%error, "failed to load the watch cache");
                        // A fixed delay is fine here, since the store itself is unavailable.
                        tokio::time::sleep(Duration::from_millis(200)).await;
                    }
                }
            }
        }
    }

    async fn apply_events(&self, revision: &mut u64) -> Result<(), StoreError> {
        let mut batches =
            self.store.watch(WatchRequest { range: KeyRange::all(), start_revision: Some(*revision + 1) })?;
        while let Some(batch) = batches.next().await {
            let batch = batch?;
            if batch.revision < *revision {
                continue;
            }

            // Group by resource, so that a write to several objects becomes visible atomically.
            let mut changed: Vec<(Arc<ResourceCache>, Vec<Event>)> = Vec::with_capacity(1);
            for event in batch.events.iter() {
                let Some((cache, key)) = self.find(&event.kv.key) else { continue };
                let revision = event.kv.mod_revision;
                let event = match event.kind {
                    EventKind::Put => {
                        // Create the cache first: a client that sees the CRD may immediately write a custom resource.
                        if (cache.group.as_str(), cache.resource.as_str()) == CRDS {
                            self.add_crd_cache(&event.kv.value, batch.revision);
                        }
                        let Some(entry) = read(&cache, key, event.kv.value.clone(), revision) else { continue };
                        Event::Put(entry)
                    }
                    EventKind::Delete => Event::Delete { key: key.to_owned(), revision },
                };
                match changed.iter_mut().find(|(other, _)| Arc::ptr_eq(other, &cache)) {
                    Some((_, events)) => events.push(event),
                    None => changed.push((cache, vec![event])),
                }
            }

            let now = self.clock.now();
            for (cache, events) in changed {
                cache.apply(events, now);
            }
            *revision = batch.revision;
            self.revision.send_replace(batch.revision);
        }

        Ok(())
    }

    fn find<'a>(&self, key: &'a [u8]) -> Option<(Arc<ResourceCache>, &'a str)> {
        let (group, resource, key) = keys::split(key)?;
        Some((self.resource(group, resource)?, key))
    }
}

fn read(cache: &ResourceCache, key: &str, value: Bytes, revision: u64) -> Option<Entry> {
    match Entry::read(&cache.group, &cache.resource, key.to_owned(), value, revision) {
        Ok(entry) => Some(entry),
        Err(error) => {
            tracing::error!(resource = cache.resource, key, revision, %error, "failed to decode stored object");
            None
        }
    }
}
