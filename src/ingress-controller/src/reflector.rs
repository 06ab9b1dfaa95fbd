//! A cache that a list-and-watch task keeps up to date.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt, stream::BoxStream};
use kube::{
    Api,
    runtime::watcher::{self, Config, Event},
};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use crate::snapshot::{Key, Store};

/// Bounds of the exponential backoff after a failed list or watch.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// The behaviour when the initial list keeps failing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnFailure {
    /// The cache stays unsynced, so nothing is published.
    Block,
    /// The cache counts as empty once the backoff reaches its maximum, so that a broken CRD does not stop Ingresses.
    AssumeEmpty,
}

/// The watch ends when this is dropped.
pub struct Reflector<T> {
    cache: Arc<Cache<T>>,
    _task: AbortOnDropHandle<()>,
}

struct Cache<T> {
    store: Mutex<Option<Store<T>>>,
    changed: Arc<Notify>,
}

impl<T: PartialEq + Send + Sync + 'static> Reflector<T> {
    /// Caches the result of `project` for each object, and notifies `changed` whenever a result changes.
    pub fn start<K>(
        api: Api<K>,
        config: Config,
        on_failure: OnFailure,
        changed: &Arc<Notify>,
        project: fn(K) -> Option<T>,
    ) -> Self
    where
        K: api_client::Object,
    {
        Self::from_events(api_client::full_watcher(api, config), on_failure, changed, project)
    }

    /// Like [`Self::start`], with the events of any watcher.
    pub fn from_events<K: api_client::Object>(
        events: BoxStream<'static, watcher::Result<Event<K>>>,
        on_failure: OnFailure,
        changed: &Arc<Notify>,
        project: fn(K) -> Option<T>,
    ) -> Self {
        let cache = Arc::new(Cache { store: Mutex::new(None), changed: changed.clone() });
        let task = tokio::spawn(run(events, on_failure, cache.clone(), project));
        Self { cache, _task: AbortOnDropHandle::new(task) }
    }

    /// Returns the cached objects, or `None` until the initial list has completed.
    pub fn store(&self) -> Option<Store<T>> {
        self.cache.store.lock().clone()
    }
}

impl<T: PartialEq> Cache<T> {
    fn replace(&self, objects: BTreeMap<Key, Arc<T>>) {
        *self.store.lock() = Some(Arc::new(objects));
        self.changed.notify_one();
    }

    fn set(&self, key: Key, value: Option<T>) {
        let mut store = self.store.lock();
        let Some(store) = store.as_mut() else { return };
        if store.get(&key).map(Arc::as_ref) == value.as_ref() {
            return;
        }

        match value {
            Some(value) => Arc::make_mut(store).insert(key, Arc::new(value)),
            None => Arc::make_mut(store).remove(&key),
        };
        self.changed.notify_one();
    }
}

async fn run<K, T: PartialEq>(
    mut events: BoxStream<'static, watcher::Result<Event<K>>>,
    on_failure: OnFailure,
    cache: Arc<Cache<T>>,
    project: fn(K) -> Option<T>,
) where
    K: api_client::Object,
{
    let mut listed = BTreeMap::new();
    let mut backoff = INITIAL_BACKOFF;
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Init) => listed.clear(),
            Ok(Event::InitApply(object)) => {
                let key = Key::of(object.meta());
                listed.extend(project(object).map(|value| (key, Arc::new(value))));
            }
            Ok(Event::InitDone) => {
                cache.replace(std::mem::take(&mut listed));
                backoff = INITIAL_BACKOFF;
            }
            Ok(Event::Apply(object)) => {
                cache.set(Key::of(object.meta()), project(object));
                backoff = INITIAL_BACKOFF;
            }
            Ok(Event::Delete(object)) => cache.set(Key::of(object.meta()), None),
            Err(error) => {
                // One failure is normal while a CRD is being installed or removed.
                if backoff > INITIAL_BACKOFF {
                    tracing::warn!(%error, kind = %K::kind(&()), "failed to list or watch; retrying");
                }
                if on_failure == OnFailure::AssumeEmpty && backoff == MAX_BACKOFF && cache.store.lock().is_none() {
                    cache.replace(BTreeMap::new());
                }

                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
            }
        }
    }
}
