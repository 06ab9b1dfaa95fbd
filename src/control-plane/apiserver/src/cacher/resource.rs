//! The cached objects and recent history of one resource.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use storage::{KeyRange, RangeRequest, SharedStore, StoreError};
use tokio::time::Instant;

use super::{Change, Cursor, Entry, Index, IndexValue, Scope, history::History, objects::Objects};
use crate::keys;

/// A store event for one object.
#[derive(Debug)]
pub enum Event {
    /// The object was created or updated.
    Put(Entry),
    /// The object was deleted.
    Delete {
        /// The object's cache key.
        key: String,
        /// Store revision of the deletion.
        revision: u64,
    },
}

/// The parameters of a read of several objects.
#[derive(Debug, Clone, Copy)]
pub struct ListQuery<'a> {
    /// The namespaces to read.
    pub scope: &'a Scope,
    /// An index value that the caller's selector implies.
    pub index: Option<&'a IndexValue>,
    /// The first key, without the prefix of `scope`.
    pub start: &'a str,
    /// The revision to read at; `None` for the latest.
    pub revision: Option<u64>,
    /// The maximum number of objects.
    pub limit: usize,
    /// Whether the selector accepts every object. [`Listing::total`] is then computed.
    pub selects_all: bool,
}

impl<'a> ListQuery<'a> {
    /// Reads the latest state of all of `scope`.
    pub fn new(scope: &'a Scope) -> Self {
        Self { scope, index: None, start: "", revision: None, limit: usize::MAX, selects_all: false }
    }
}

/// The result of a [`ListQuery`].
#[derive(Debug, Default)]
pub struct Listing {
    /// The selected objects, in key order.
    pub entries: Vec<Arc<Entry>>,
    /// The number of objects regardless of the limit, if the query selects all.
    pub total: Option<usize>,
    /// A revision since which the resource has not changed.
    pub changed: u64,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) objects: Objects,
    /// The number of objects that are only in the store.
    uncached: usize,
    pub(super) history: History,
    /// Revision of the latest change or load.
    pub(super) changed: u64,
    /// Revision of the latest load.
    pub(super) loaded: u64,
    /// The number of loads.
    pub(super) loads: u64,
}

/// One resource's part of the watch cache.
pub struct ResourceCache {
    /// Storage API group.
    pub group: String,
    /// Plural resource name.
    pub resource: String,
    /// Set if only the history is cached, and the current objects are read from the store.
    store: Option<SharedStore>,
    pub(super) state: RwLock<State>,
}

impl std::fmt::Debug for ResourceCache {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("ResourceCache").field(&self.group).field(&self.resource).finish()
    }
}

impl ResourceCache {
    /// Creates an empty cache.
    pub fn new(group: &str, resource: &str) -> Self {
        Self { group: group.to_owned(), resource: resource.to_owned(), store: None, state: RwLock::default() }
    }

    /// Creates a cache that holds only the history, and reads objects from `store`.
    pub(super) fn history_only(group: &str, resource: &str, store: SharedStore) -> Self {
        Self { store: Some(store), ..Self::new(group, resource) }
    }

    pub(super) fn is_history_only(&self) -> bool {
        self.store.is_some()
    }

    /// Replaces the contents with a full list read at `revision`. Earlier events, including deletions, may have been
    /// missed, so all existing cursors expire.
    pub fn load(&self, entries: Vec<Entry>, revision: u64) {
        let mut objects = Objects::default();
        entries.into_iter().for_each(|entry| drop(objects.insert(entry)));
        self.reset(objects, 0, revision);
    }

    /// Like [`Self::load`], for a history-only cache of `count` objects.
    pub(super) fn load_count(&self, count: usize, revision: u64) {
        self.reset(Objects::default(), count, revision);
    }

    fn reset(&self, objects: Objects, uncached: usize, revision: u64) {
        let mut state = self.state.write();
        state.objects = objects;
        state.uncached = uncached;
        state.changed = revision;
        state.loaded = revision;
        state.loads += 1;
        state.history.reset(revision);
    }

    /// Applies the events of one store revision atomically: readers see all of them or none.
    pub fn apply(&self, events: Vec<Event>, now: Instant) {
        let mut state = self.state.write();
        for event in events {
            let change = match event {
                Event::Put(entry) => {
                    let (entry, before) = state.objects.insert(entry);
                    Change::put(entry, before)
                }
                Event::Delete { key, revision } => match state.objects.remove(&key) {
                    Some(before) => Change::delete(before, revision),
                    None => continue,
                },
            };

            // The new state is shared with the current objects, until a later change accounts for it.
            let bytes = change.before.as_ref().map_or(0, |before| before.encoded.stored().len());
            state.changed = change.revision;
            state.history.push(change, bytes, now);
        }
        state.history.trim(now);
    }

    /// Like [`Self::apply`], for a history-only cache.
    pub(super) fn record(&self, changes: Vec<Change>, now: Instant) {
        let mut state = self.state.write();
        for change in changes {
            let created = usize::from(change.before.is_none());
            state.uncached = (state.uncached + created).saturating_sub(usize::from(change.deleted));

            let bytes = change.entries().map(|entry| entry.encoded.stored().len()).sum();
            state.changed = change.revision;
            state.history.push(change, bytes, now);
        }
        state.history.trim(now);
    }

    /// Evicts old changes from the history. Returns the time at which more are due.
    pub(crate) fn trim(&self, now: Instant) -> Option<Instant> {
        self.state.write().history.trim(now)
    }

    /// Returns the object with the cache key `key`. A store error is logged, and the object treated as absent.
    pub fn get(&self, key: &str) -> Option<Arc<Entry>> {
        self.try_get(key).inspect_err(|error| self.log_read_error(error)).ok()?
    }

    /// Returns the object with the cache key `key`.
    ///
    /// # Errors
    /// Fails if only the history is cached, as for Events, and the store cannot be read.
    pub fn try_get(&self, key: &str) -> Result<Option<Arc<Entry>>, StoreError> {
        match &self.store {
            None => Ok(self.state.read().objects.get(key).cloned()),
            Some(store) => Ok(self.read_local(store, KeyRange::key(self.store_key(key)))?.0.pop()),
        }
    }

    /// Returns the number of objects.
    pub fn len(&self) -> usize {
        let state = self.state.read();
        state.objects.len() + state.uncached
    }

    /// Returns whether there are no objects.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Lists the objects in `scope` that `select` accepts, in key order from `start`. Also returns a revision since
    /// which the resource has not changed.
    pub fn list(
        &self,
        scope: &Scope,
        start: Option<&str>,
        mut select: impl FnMut(&Entry) -> bool,
    ) -> (Vec<Arc<Entry>>, u64) {
        let query = ListQuery { start: start.unwrap_or_default(), ..ListQuery::new(scope) };
        let Some(store) = &self.store else {
            let listing = self.query(&query, &mut select).unwrap_or_default();
            return (listing.entries, listing.changed);
        };

        let (mut entries, revision) = self.read_local(store, self.store_range(&query)).unwrap_or_else(|error| {
            self.log_read_error(&error);
            (Vec::new(), store.revision())
        });
        entries.retain(|entry| select(entry));
        (entries, revision)
    }

    /// Returns whether `select` accepts an object in `scope` whose `spec.nodeName` is `node`. It stops at the first.
    pub fn any_on_node(&self, scope: &Scope, node: &str, mut select: impl FnMut(&Entry) -> bool) -> bool {
        let index = (Index::Node, node.to_owned());
        let query = ListQuery { index: Some(&index), limit: 1, ..ListQuery::new(scope) };
        let listing = self.query(&query, &mut |entry| Index::Node.value(entry) == node && select(entry));
        listing.is_some_and(|listing| !listing.entries.is_empty())
    }

    /// Reads the objects that `select` accepts. Returns `None` if only the store has that state.
    pub(super) fn query(&self, query: &ListQuery<'_>, select: &mut dyn FnMut(&Entry) -> bool) -> Option<Listing> {
        let state = self.state.read();
        let log = state.history.log(None);
        let revision = query.revision.unwrap_or(u64::MAX);
        if self.is_history_only() || revision < log.since {
            return None;
        }

        let prefix = query.scope.prefix();
        let from = format!("{prefix}{}", query.start);
        let in_scope = state.objects.range(&from, query.index).take_while(|entry| entry.key.starts_with(&prefix));
        let mut unchanged = in_scope.filter(|entry| entry.revision <= revision && select(entry));
        let mut entries: Vec<Arc<Entry>> = unchanged.by_ref().take(query.limit).cloned().collect();
        let beyond_limit = query.selects_all.then(|| unchanged.count());

        // The first later change of an object has its state at `revision`.
        let replaced = log.after(revision).filter_map(|change| change.before.as_ref());
        let replaced = replaced.filter(|entry| entry.revision <= revision && entry.key >= from);
        let unchanged_count = entries.len();
        entries.extend(replaced.filter(|entry| entry.key.starts_with(&prefix) && select(entry)).cloned());
        let total = beyond_limit.map(|beyond_limit| beyond_limit + entries.len());
        if entries.len() > unchanged_count {
            entries.sort_by(|a, b| a.key.cmp(&b.key));
            entries.truncate(query.limit);
        }
        Some(Listing { entries, total, changed: state.changed })
    }

    /// Returns a cursor over all later changes that concern `index`.
    pub fn cursor(self: &Arc<Self>, index: Option<IndexValue>) -> Cursor {
        Cursor::new(self.clone(), index)
    }

    /// Returns the current objects in `scope` and a cursor over all later changes, in any namespace.
    pub fn snapshot(self: &Arc<Self>, scope: &Scope) -> (Vec<Arc<Entry>>, Cursor) {
        let mut cursor = self.cursor(None);
        let (objects, changed) = self.list(scope, None, |_| true);
        cursor.seek(changed);
        (objects, cursor)
    }

    /// Reads from the local replica, which is at least as recent as the cache. Also returns its revision.
    fn read_local(&self, store: &SharedStore, range: KeyRange) -> Result<(Vec<Arc<Entry>>, u64), StoreError> {
        let found = store.range_local(&RangeRequest::new(range))?;
        Ok((found.kvs.iter().filter_map(|kv| self.entry(kv)).map(Arc::new).collect(), found.revision))
    }

    fn log_read_error(&self, error: &StoreError) {
        tracing::error!(resource = self.resource, %error, "failed to read objects from the store");
    }

    /// Converts a stored version to an entry. An undecodable object is reported and treated as absent.
    pub(super) fn entry(&self, kv: &storage::KeyValue) -> Option<Entry> {
        let (_, _, key) = keys::split(&kv.key)?;
        // The copy has no spare capacity, and does not keep a larger buffer alive.
        let value = Bytes::copy_from_slice(&kv.value);
        let revision = kv.mod_revision;
        let entry = Entry::read(&self.group, &self.resource, key.to_owned(), value, revision);
        let report = |error: &serde_json::Error| {
            tracing::error!(resource = self.resource, key, revision, %error, "failed to decode stored object");
        };
        entry.inspect_err(report).ok()
    }

    /// Returns the store key for a cache key or a prefix of one.
    pub(super) fn store_key(&self, key: &str) -> String {
        keys::prefix(&self.group, &self.resource) + key
    }

    /// Returns the store keys that `query` can select.
    pub(super) fn store_range(&self, query: &ListQuery<'_>) -> KeyRange {
        let prefix = self.store_key(&query.scope.prefix());
        let start = format!("{prefix}{}", query.start);
        match query.index {
            Some((Index::Key, key)) if query.start.is_empty() => KeyRange::key(self.store_key(key)),
            _ => KeyRange { start: start.into(), end: KeyRange::prefix(prefix).end },
        }
    }
}
