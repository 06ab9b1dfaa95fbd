//! Turns a watcher's events into changes of a store, like client-go's reflector.

use std::{collections::BTreeMap, fmt, mem, sync::Arc, time::Duration};

use component_base::Backoff;
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{
    Api,
    runtime::watcher::{self, Config, Event},
};
use tokio::time::Instant;

use crate::Object;

/// The maximum bounds how long a store stays stale after an API outage.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// With the default backoff, a lasting outage is logged about once a minute.
const FAILURES_PER_WARNING: u32 = 64;

/// A watch of objects that never change reports no success, so a failure after this long counts as the first again.
const BACKOFF_RESET: Duration = Duration::from_secs(120);

/// The namespace and name of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// The object's name.
    pub name: String,
}

impl ObjectKey {
    /// Creates a key from its parts.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }

    /// Returns the key of the object with this metadata.
    pub fn of(metadata: &ObjectMeta) -> Self {
        Self::new(metadata.namespace.as_deref().unwrap_or_default(), metadata.name.as_deref().unwrap_or_default())
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.namespace.is_empty() {
            write!(f, "{}/", self.namespace)?;
        }
        f.write_str(&self.name)
    }
}

/// A change to a store of values of type `V`. The first one is always [`Delta::Replace`].
#[derive(Debug, Clone, PartialEq)]
pub enum Delta<V> {
    /// A list has completed, and these are all the values. Any others were deleted while no watch was open.
    Replace(BTreeMap<ObjectKey, V>),
    /// An object was added or modified.
    Apply(ObjectKey, V),
    /// An object was deleted, with the value of its last state, or it no longer has a value. The key may be unknown to the store.
    Delete(ObjectKey, Option<V>),
}

impl<V> Delta<V> {
    /// Sets the value of one object, or deletes the object if it has none.
    pub fn set(key: ObjectKey, value: Option<V>) -> Self {
        match value {
            Some(value) => Self::Apply(key, value),
            None => Self::Delete(key, None),
        }
    }

    /// Returns the new value of each affected object, or `None` if it was deleted, for a store that is updated one object at a
    /// time. `known` returns the store's keys, and is called only for a list.
    pub fn into_changes(self, known: impl FnOnce() -> Vec<ObjectKey>) -> Vec<(ObjectKey, Option<V>)> {
        match self {
            Self::Apply(key, value) => vec![(key, Some(value))],
            Self::Delete(key, _) => vec![(key, None)],
            Self::Replace(listed) => {
                let mut deleted = known();
                deleted.retain(|key| !listed.contains_key(key));

                let listed = listed.into_iter().map(|(key, value)| (key, Some(value)));
                listed.chain(deleted.into_iter().map(|key| (key, None))).collect()
            }
        }
    }
}

impl<V: PartialEq> Delta<V> {
    /// Updates `store`, and returns whether its readers need a signal: after every list, and whenever a value has changed.
    pub fn apply_to(self, store: &mut BTreeMap<ObjectKey, V>) -> bool {
        match self {
            Self::Replace(values) => {
                *store = values;
                true
            }
            Self::Apply(key, value) => {
                let has_changed = store.get(&key) != Some(&value);
                store.insert(key, value);
                has_changed
            }
            Self::Delete(key, _) => store.remove(&key).is_some(),
        }
    }
}

/// An object's key, and its value if it has one.
type Projected<V> = (ObjectKey, Option<V>);

/// Lists and watches one resource, and yields the changes to a projection of its objects.
///
/// A list is yielded whole, so a store is never seen half filled. Only the projected values are held until then. Failures are
/// retried with backoff. It spawns no task, and its methods are cancel-safe.
pub struct Reflector<V> {
    events: BoxStream<'static, watcher::Result<Event<Projected<V>>>>,
    kind: String,
    listed: BTreeMap<ObjectKey, V>,
    backoff: Backoff,
    /// The time of the next attempt after the last failure.
    retry_at: Option<Instant>,
}

impl<K: Object> Reflector<Arc<K>> {
    /// Yields whole objects, shared with the process's other watchers.
    pub fn objects(api: Api<K>, config: Config) -> Self {
        Self::new(api, config, Some)
    }
}

impl<V: Send + 'static> Reflector<V> {
    /// Yields the result of `project` for each object. An object for which it returns `None` counts as absent.
    pub fn new<K: Object>(
        api: Api<K>,
        config: Config,
        project: impl FnMut(Arc<K>) -> Option<V> + Send + 'static,
    ) -> Self {
        Self::from_events::<K, _>(crate::watcher(api, config), project)
    }

    /// Like [`Self::new`], with the events of any watcher of `K`, which carry either `K` or `Arc<K>`.
    pub fn from_events<K: Object, T: std::borrow::Borrow<K> + Send + 'static>(
        events: BoxStream<'static, watcher::Result<Event<T>>>,
        mut project: impl FnMut(T) -> Option<V> + Send + 'static,
    ) -> Self {
        let mut entry = move |object: T| (ObjectKey::of(object.borrow().meta()), project(object));
        let events = events.map_ok(move |event| match event {
            Event::Init => Event::Init,
            Event::InitApply(object) => Event::InitApply(entry(object)),
            Event::InitDone => Event::InitDone,
            Event::Apply(object) => Event::Apply(entry(object)),
            Event::Delete(object) => Event::Delete(entry(object)),
        });
        let kind = K::kind(&()).into_owned();
        Self { events: events.boxed(), kind, listed: BTreeMap::new(), backoff: BACKOFF, retry_at: None }
    }

    /// Replaces the default backoff of 100 ms to 1 s.
    #[must_use]
    pub fn with_backoff(mut self, backoff: Backoff) -> Self {
        self.backoff = backoff;
        self
    }

    /// The backoff, which counts the consecutive failures.
    pub fn backoff(&self) -> &Backoff {
        &self.backoff
    }

    /// Returns the next change, and logs failures. Returns `None` only if the events end, which a watcher's never do.
    pub async fn next(&mut self) -> Option<Delta<V>> {
        loop {
            match self.next_or_error().await? {
                Ok(delta) => return Some(delta),
                // One failure is normal when a server restarts or a CRD is removed, and an outage should not flood the log.
                Err(error) if self.backoff.failures() % FAILURES_PER_WARNING == 2 => {
                    tracing::warn!(%error, kind = self.kind, "failed to list or watch; retrying");
                }
                Err(error) => tracing::debug!(%error, kind = self.kind, "failed to list or watch; retrying"),
            }
        }
    }

    /// Like [`Self::next`], but returns each failure at once. The next call backs off before it retries.
    pub async fn next_or_error(&mut self) -> Option<watcher::Result<Delta<V>>> {
        if let Some(retry_at) = self.retry_at.filter(|retry_at| *retry_at > Instant::now()) {
            tokio::time::sleep_until(retry_at).await;
        }

        let delta = loop {
            match self.events.next().await? {
                // `Init` precedes every attempt to list, so it is not a sign of success.
                Ok(Event::Init) => self.listed.clear(),
                Ok(Event::InitApply((key, value))) => self.listed.extend(value.map(|value| (key, value))),
                Ok(Event::InitDone) => break Delta::Replace(mem::take(&mut self.listed)),
                Ok(Event::Apply((key, value))) => break Delta::set(key, value),
                Ok(Event::Delete((key, value))) => break Delta::Delete(key, value),
                Err(error) => {
                    if self.retry_at.is_some_and(|retry_at| retry_at.elapsed() > BACKOFF_RESET) {
                        self.backoff.reset();
                    }
                    self.retry_at = Some(Instant::now() + self.backoff.next_delay());
                    return Some(Err(error));
                }
            }
        };
        self.backoff.reset();
        Some(Ok(delta))
    }

    /// Returns each listed, added or modified value, for a caller that keeps no store and ignores deletions.
    pub fn into_applied(self) -> BoxStream<'static, V> {
        let values = |delta: Delta<V>| delta.into_changes(Vec::new).into_iter().filter_map(|(_, value)| value);
        self.into_stream().flat_map(move |delta| futures::stream::iter(values(delta))).boxed()
    }

    /// Returns the changes as a stream, for merging with those of other resources.
    pub fn into_stream(self) -> BoxStream<'static, Delta<V>> {
        futures::stream::unfold(self, |mut this| async move { this.next().await.map(|delta| (delta, this)) }).boxed()
    }
}

#[cfg(test)]
mod tests;
