//! A store that a task keeps up to date, and that can be copied cheaply into a snapshot.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use api_client::{Delta, Object, ObjectKey, Reflector};
use component_base::{Backoff, tasks::supervised};
use futures::stream::BoxStream;
use kube::{
    Api,
    runtime::watcher::{self, Config, Event},
};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use crate::snapshot::Store;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(10));

/// The behaviour when the initial list keeps failing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnFailure {
    /// The cache stays unsynced, so nothing is published.
    Block,
    /// The cache counts as empty once the backoff reaches its maximum, so that a broken CRD does not stop Ingresses.
    AssumeEmpty,
}

/// The watch ends when this is dropped.
pub struct Cache<T> {
    shared: Arc<Shared<T>>,
    _task: AbortOnDropHandle<()>,
}

struct Shared<T> {
    store: Mutex<Option<Store<T>>>,
    changed: Arc<Notify>,
}

impl<T: PartialEq + Send + Sync + 'static> Cache<T> {
    /// Caches the result of `project` for each object, and notifies `changed` whenever a result changes.
    pub fn start<K: Object>(
        api: Api<K>,
        config: Config,
        on_failure: OnFailure,
        changed: &Arc<Notify>,
        project: fn(K) -> Option<T>,
    ) -> Self {
        Self::from_events(api_client::full_watcher(api, config), on_failure, changed, project)
    }

    /// Like [`Self::start`], with the events of any watcher.
    pub fn from_events<K: Object>(
        events: BoxStream<'static, watcher::Result<Event<K>>>,
        on_failure: OnFailure,
        changed: &Arc<Notify>,
        project: fn(K) -> Option<T>,
    ) -> Self {
        let reflector = Reflector::from_events::<K, K>(events, move |object| project(object).map(Arc::new));
        let shared = Arc::new(Shared { store: Mutex::new(None), changed: changed.clone() });

        let run = shared.clone().run(reflector.with_backoff(BACKOFF), K::kind(&()).into_owned(), on_failure);
        Self { shared, _task: AbortOnDropHandle::new(tokio::spawn(supervised("ingress-watch", run))) }
    }

    /// Returns the cached objects, or `None` until the initial list has completed.
    pub fn store(&self) -> Option<Store<T>> {
        self.shared.store.lock().clone()
    }
}

impl<T: PartialEq + Send + Sync + 'static> Shared<T> {
    async fn run(self: Arc<Self>, mut reflector: Reflector<Arc<T>>, kind: String, on_failure: OnFailure) {
        while let Some(delta) = reflector.next_or_error().await {
            match delta {
                Ok(Delta::Replace(objects)) => self.replace(objects),
                Ok(Delta::Apply(key, value)) => self.set(key, Some(value)),
                Ok(Delta::Delete(key, _)) => self.set(key, None),
                Err(error) => {
                    let backoff = reflector.backoff();
                    // One failure is normal while a CRD is being installed or removed.
                    if backoff.failures() > 1 {
                        tracing::warn!(%error, %kind, "failed to list or watch; retrying");
                    }
                    if on_failure == OnFailure::AssumeEmpty && backoff.is_at_max() && self.store.lock().is_none() {
                        self.replace(BTreeMap::new());
                    }
                }
            }
        }
    }

    fn replace(&self, objects: BTreeMap<ObjectKey, Arc<T>>) {
        *self.store.lock() = Some(Arc::new(objects));
        self.changed.notify_one();
    }

    /// Compares first, because a write copies a store that a snapshot still refers to.
    fn set(&self, key: ObjectKey, value: Option<Arc<T>>) {
        let mut store = self.store.lock();
        let Some(store) = store.as_mut() else { return };
        if store.get(&key) == value.as_ref() {
            return;
        }

        match value {
            Some(value) => Arc::make_mut(store).insert(key, value),
            None => Arc::make_mut(store).remove(&key),
        };
        self.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;

    fn failing(on_failure: OnFailure) -> Cache<ConfigMap> {
        let events = stream::repeat_with(|| Err(watcher::Error::NoResourceVersion));
        Cache::from_events::<ConfigMap>(events.boxed(), on_failure, &Arc::default(), Some)
    }

    #[tokio::test(start_paused = true)]
    async fn failing_list_counts_as_empty_only_if_allowed_and_after_retries() {
        let optional = failing(OnFailure::AssumeEmpty);
        let required = failing(OnFailure::Block);

        tokio::time::sleep(Duration::from_secs(9)).await;
        assert_eq!(optional.store(), None);

        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(optional.store(), Some(Store::default()));
        assert_eq!(required.store(), None);
    }
}
