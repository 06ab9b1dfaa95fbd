//! The watch cache: objects as encoded bytes, fed by a single watch on the store.
//!
//! ```text
//! store ── initial range read, then one watch on all keys ──► dispatch ──► ResourceCache of each resource
//!                                                                            │ objects  (lists, gets)
//!                                                                            └ history  (watches)
//! ```
//!
//! Each batch from the store holds all events of one revision, so all resources advance together to
//! [`Cacher::revision`]. A consistent read first waits for the cache to catch up with the store ([`Cacher::sync`]).
//!
//! Memory is proportional to the current objects. The history is short (`history`), and older states are read from the
//! store (`fallback`). Events outnumber all other objects and are rarely read, so only their history is cached.

mod cursor;
mod decoded;
mod entry;
mod extract;
mod fallback;
mod fields;
mod history;
mod index;
mod objects;
mod reader;
mod resource;
#[cfg(test)]
mod tests;

use std::{collections::HashMap, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use component_base::Tasks;
use futures::StreamExt;
use storage::{EventKind, KeyRange, KeyValue, RangeRequest, SharedStore, StoreError, WatchBatch, WatchRequest};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout_at},
};

use self::decoded::DecodedPool;
pub use self::{
    cursor::{Cursor, RevisionExpired},
    entry::{ConversionSender, Entry},
    extract::extract,
    fallback::ChangeStream,
    fields::{is_selectable, unsupported},
    history::Change,
    index::{Index, IndexValue, Scope},
    reader::CacheReader,
    resource::{Event, ListQuery, Listing, ResourceCache},
};
use crate::keys;

/// How long a reader waits for the cache to catch up with the store.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum interval at which decoded objects and old changes are released.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// The group of the webhooks and policies that every write evaluates. Its objects are few, and stay decoded.
const ADMISSION_GROUP: &str = "admissionregistration.k8s.io";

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
    resources: ArcSwap<Caches>,
    revision: watch::Sender<u64>,
    decoded: Arc<DecodedPool>,
    /// Notified when there is memory to release later.
    cleanup: Arc<Notify>,
}

/// Caches by group and plural name.
type Caches = HashMap<String, HashMap<String, Arc<ResourceCache>>>;

/// Group and resource of Events.
const EVENTS: (&str, &str) = ("", "events");

/// Group and resource of CRDs. Each CRD adds a cache for its custom resource.
const CRDS: (&str, &str) = ("apiextensions.k8s.io", "customresourcedefinitions");

impl std::fmt::Debug for Cacher {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Cacher").field("revision", &*self.revision.borrow()).finish_non_exhaustive()
    }
}

impl Cacher {
    /// Loads `resources` (group and plural name) and spawns the tasks that keep them up to date.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn start(
        store: SharedStore,
        tasks: &Tasks,
        resources: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Arc<Self>, StoreError> {
        let mut groups = Caches::new();
        for (group, resource) in resources {
            let cache = match (group.as_str(), resource.as_str()) {
                EVENTS => ResourceCache::history_only(&group, &resource, store.clone()),
                _ => ResourceCache::new(&group, &resource),
            };
            groups.entry(group).or_default().insert(resource, Arc::new(cache));
        }

        let (resources, cleanup) = (ArcSwap::from_pointee(groups), Arc::new(Notify::new()));
        let decoded = Arc::new(DecodedPool::new(cleanup.clone()));
        let cacher = Arc::new(Self { store, resources, revision: watch::Sender::new(0), decoded, cleanup });
        let revision = cacher.load().await?;

        let (dispatcher, cleaner) = (cacher.clone(), cacher.clone());
        tasks.spawn("watch cache", async move { dispatcher.dispatch(revision).await });
        tasks.spawn("watch cache cleanup", async move { cleaner.release_memory().await });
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
        let names = extract(crd, &["/spec/group", "/spec/names/plural"]).unwrap_or_default();
        let text = |index: usize| names.get(index)?.as_str().map(str::to_owned);
        let (Some(group), Some(plural)) = (text(0), text(1)) else { return };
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
        let (all, events) = (KeyRange::prefix(keys::ROOT), KeyRange::prefix(keys::prefix(EVENTS.0, EVENTS.1)));
        let counted = self.store.range(RangeRequest { count_only: true, ..RangeRequest::new(events.clone()) }).await?;
        let revision = counted.revision;

        let before_events = KeyRange { start: all.start, end: Some(events.start) };
        let after_events = KeyRange { start: events.end.unwrap_or_default(), end: all.end };
        let mut kvs = Vec::new();
        for range in [before_events, after_events] {
            kvs.extend(
                self.store.range(RangeRequest { revision: Some(revision), ..RangeRequest::new(range) }).await?.kvs,
            );
        }

        let crd_prefix = keys::prefix(CRDS.0, CRDS.1);
        for kv in kvs.iter().filter(|kv| kv.key.starts_with(crd_prefix.as_bytes())) {
            self.add_crd_cache(&kv.value, revision);
        }

        let mut loaded: HashMap<(String, String), Vec<Entry>> = HashMap::new();
        for kv in kvs {
            let Some(cache) = self.find(&kv.key) else { continue };
            loaded.entry((cache.group.clone(), cache.resource.clone())).or_default().extend(self.entry(&cache, &kv));
        }

        for cache in self.resources() {
            if cache.is_history_only() {
                cache.load_count(usize::try_from(counted.count).unwrap_or(usize::MAX), revision);
            } else {
                cache.load(loaded.remove(&(cache.group.clone(), cache.resource.clone())).unwrap_or_default(), revision);
            }
        }
        self.revision.send_replace(revision);
        Ok(revision)
    }

    /// Releases decoded objects and old changes forever. It sleeps while there are none.
    async fn release_memory(&self) {
        let mut next_eviction = None;
        loop {
            match next_eviction {
                Some(due) => _ = timeout_at(due, self.cleanup.notified()).await,
                None => self.cleanup.notified().await,
            }
            sleep(CLEANUP_INTERVAL).await;

            self.decoded.clear();
            let now = Instant::now();
            next_eviction = self.resources().iter().filter_map(|cache| cache.trim(now)).min();
        }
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
                        sleep(Duration::from_millis(200)).await;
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

            self.apply_batch(&batch)?;
            *revision = batch.revision;
            self.revision.send_replace(batch.revision);
            self.cleanup.notify_one();
        }

        Ok(())
    }

    /// Applies the events of each resource together, so that a write to several objects becomes visible atomically.
    fn apply_batch(&self, batch: &WatchBatch) -> Result<(), StoreError> {
        let mut by_resource: Vec<(Arc<ResourceCache>, Vec<&storage::Event>)> = Vec::with_capacity(1);
        for event in batch.events.iter() {
            let Some(cache) = self.find(&event.kv.key) else { continue };
            // Create the cache first: a client that sees the CRD may immediately write a custom resource.
            if event.kind == EventKind::Put && (cache.group.as_str(), cache.resource.as_str()) == CRDS {
                self.add_crd_cache(&event.kv.value, batch.revision);
            }
            match by_resource.iter_mut().find(|(other, _)| Arc::ptr_eq(other, &cache)) {
                Some((_, events)) => events.push(event),
                None => by_resource.push((cache, vec![event])),
            }
        }

        let now = Instant::now();
        for (cache, events) in by_resource {
            if cache.is_history_only() {
                let changes = events.into_iter().filter_map(|event| fallback::change_of(&cache, event).transpose());
                cache.record(changes.collect::<Result<_, _>>()?, now);
            } else {
                cache.apply(events.into_iter().filter_map(|event| self.event(&cache, event)).collect(), now);
            }
        }
        Ok(())
    }

    fn event(&self, cache: &ResourceCache, event: &storage::Event) -> Option<Event> {
        Some(match event.kind {
            EventKind::Put => Event::Put(self.entry(cache, &event.kv)?),
            EventKind::Delete => {
                Event::Delete { key: keys::split(&event.kv.key)?.2.to_owned(), revision: event.kv.mod_revision }
            }
        })
    }

    fn entry(&self, cache: &ResourceCache, kv: &KeyValue) -> Option<Entry> {
        let entry = cache.entry(kv)?;
        Some(if cache.group == ADMISSION_GROUP { entry } else { entry.pooled(self.decoded.clone()) })
    }

    fn find(&self, key: &[u8]) -> Option<Arc<ResourceCache>> {
        let (group, resource, _) = keys::split(key)?;
        self.resource(group, resource)
    }
}
