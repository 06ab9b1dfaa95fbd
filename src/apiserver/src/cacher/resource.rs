//! The cached objects and recent event history of one resource.
//!
//! Lists and watches are served from here. A watcher has no queue of its own, only a cursor into the shared history, so
//! memory does not grow with the number of watchers. A watcher that falls behind the history gets 410 `Expired` instead
//! of blocking the others.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::Arc,
};

use jiff::{SignedDuration, Timestamp};
use parking_lot::RwLock;
use tokio::sync::watch;

use super::entry::Entry;

/// Number of changes retained regardless of age.
const HISTORY_MIN: usize = 256;
/// Maximum number of retained changes.
const HISTORY_MAX: usize = 20_000;
/// Maximum age of the changes beyond `HISTORY_MIN`.
const HISTORY_AGE: SignedDuration = SignedDuration::from_secs(90);

/// A create, update or delete of one object.
#[derive(Debug)]
pub struct Change {
    /// Store revision of the write.
    pub revision: u64,
    /// The new state, or the last state if the object was deleted.
    pub entry: Arc<Entry>,
    /// The previous state; `None` for a create.
    pub before: Option<Arc<Entry>>,
    /// Whether the object was deleted.
    pub deleted: bool,
    at: Timestamp,
}

impl Change {
    /// Iterates over the new state (omitted for a delete), then the previous state.
    pub fn entries(&self) -> impl Iterator<Item = &Arc<Entry>> {
        Some(&self.entry).filter(|_| !self.deleted).into_iter().chain(&self.before)
    }

    /// Returns this change with its entries replaced, consuming `entries` in the order of [`Self::entries`].
    pub fn with_entries(&self, entries: &mut impl Iterator<Item = Arc<Entry>>) -> Self {
        let entry = if self.deleted { None } else { entries.next() };
        Self {
            revision: self.revision,
            entry: entry.unwrap_or_else(|| self.entry.clone()),
            before: self.before.as_ref().and_then(|_| entries.next()),
            deleted: self.deleted,
            at: self.at,
        }
    }
}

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

/// The namespace scope of a list or watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// All namespaces, or a cluster-scoped resource.
    All,
    /// A single namespace.
    Namespace(String),
}

impl Scope {
    /// Returns whether the cache key `key` is in scope.
    pub fn contains(&self, key: &str) -> bool {
        match self {
            Self::All => true,
            Self::Namespace(namespace) => {
                key.strip_prefix(namespace.as_str()).is_some_and(|rest| rest.starts_with('/'))
            }
        }
    }

    /// Returns the common prefix of the cache keys in scope.
    pub fn prefix(&self) -> String {
        match self {
            Self::All => String::new(),
            Self::Namespace(namespace) => format!("{namespace}/"),
        }
    }
}

/// The requested revision is older than the retained history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RevisionExpired {
    /// The oldest revision from which a watch may start.
    pub oldest: u64,
}

#[derive(Debug, Default)]
struct State {
    objects: BTreeMap<String, Arc<Entry>>,
    history: VecDeque<Arc<Change>>,
    /// Cursor position of the oldest retained change.
    first: u64,
    /// The history contains every change after this revision.
    since: u64,
    /// Revision of the latest change or reload.
    changed: u64,
}

/// One resource's part of the watch cache.
#[derive(Debug)]
pub struct ResourceCache {
    /// Storage API group.
    pub group: String,
    /// Plural resource name.
    pub resource: String,
    state: RwLock<State>,
    notifier: watch::Sender<u64>,
}

/// A watcher's position in the history.
#[derive(Debug)]
pub struct Cursor {
    cache: Arc<ResourceCache>,
    position: u64,
    after: u64,
    notifier: watch::Receiver<u64>,
}

impl ResourceCache {
    /// Creates an empty cache.
    pub fn new(group: &str, resource: &str) -> Self {
        Self {
            group: group.to_owned(),
            resource: resource.to_owned(),
            state: RwLock::default(),
            notifier: watch::Sender::new(0),
        }
    }

    /// Replaces the contents with a full list read at `revision`. Earlier events, including deletions, may have been
    /// missed, so all existing cursors expire.
    pub fn load(&self, entries: Vec<Entry>, revision: u64) {
        let mut state = self.state.write();
        state.objects = entries.into_iter().map(|entry| (entry.key.clone(), Arc::new(entry))).collect();
        // Move past every position that a cursor can have.
        state.first += state.history.len() as u64 + 1;
        state.history.clear();
        state.since = revision;
        state.changed = revision;
        drop(state);
        self.wake();
    }

    /// Applies the events of one store revision atomically: readers see all of them or none.
    pub fn apply(&self, events: Vec<Event>, now: Timestamp) {
        let mut state = self.state.write();
        for event in events {
            match event {
                Event::Put(entry) => {
                    let entry = Arc::new(entry);
                    let before = state.objects.insert(entry.key.clone(), entry.clone());
                    state.record(Change { revision: entry.revision, entry, before, deleted: false, at: now });
                }
                Event::Delete { key, revision } => {
                    let Some(before) = state.objects.remove(&key) else { continue };
                    let entry = Arc::new(before.with_revision(revision));
                    state.record(Change { revision, entry, before: Some(before), deleted: true, at: now });
                }
            }
        }

        drop(state);
        self.wake();
    }

    fn wake(&self) {
        self.notifier.send_modify(|count| *count += 1);
    }

    /// Returns the object with the cache key `key`.
    pub fn get(&self, key: &str) -> Option<Arc<Entry>> {
        self.state.read().objects.get(key).cloned()
    }

    /// Returns the number of objects.
    pub fn len(&self) -> usize {
        self.state.read().objects.len()
    }

    /// Returns whether the cache holds no objects.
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
        let state = self.state.read();
        let prefix = scope.prefix();
        let from = start.map_or_else(|| prefix.clone(), |start| format!("{prefix}{start}"));
        let objects = state
            .objects
            .range::<str, _>((Bound::Included(from.as_str()), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(&prefix))
            .filter(|(_, entry)| select(entry))
            .map(|(_, entry)| entry.clone())
            .collect();
        (objects, state.changed)
    }

    /// Returns a cursor over the changes after `revision`.
    ///
    /// # Errors
    /// Fails if some of them were already evicted from the history.
    pub fn watch_from(self: &Arc<Self>, revision: u64) -> Result<Cursor, RevisionExpired> {
        let notifier = self.notifier.subscribe();
        let state = self.state.read();
        if revision < state.since {
            return Err(RevisionExpired { oldest: state.since });
        }
        let skipped = state.history.partition_point(|change| change.revision <= revision);
        Ok(Cursor { cache: self.clone(), position: state.first + skipped as u64, after: revision, notifier })
    }

    /// Returns the current objects in `scope` and a cursor over all later changes, in any namespace.
    pub fn snapshot(self: &Arc<Self>, scope: &Scope) -> (Vec<Arc<Entry>>, Cursor) {
        let notifier = self.notifier.subscribe();
        let state = self.state.read();
        let objects = state.objects.values().filter(|entry| scope.contains(&entry.key)).cloned().collect();
        let position = state.first + state.history.len() as u64;
        (objects, Cursor { cache: self.clone(), position, after: state.changed, notifier })
    }
}

impl State {
    fn record(&mut self, change: Change) {
        let now = change.at;
        self.changed = change.revision;
        self.history.push_back(Arc::new(change));

        while self.history.len() > HISTORY_MIN {
            let Some(oldest) = self.history.front() else { break };
            if self.history.len() <= HISTORY_MAX && now.duration_since(oldest.at) < HISTORY_AGE {
                break;
            }
            self.since = oldest.revision;
            self.history.pop_front();
            self.first += 1;
        }
    }
}

impl Cursor {
    /// Returns up to `limit` unread changes without waiting.
    ///
    /// # Errors
    /// Fails if the reader was so slow that unread changes were evicted from the history.
    pub fn read(&mut self, limit: usize) -> Result<Vec<Arc<Change>>, RevisionExpired> {
        let state = self.cache.state.read();
        let Some(offset) = self.position.checked_sub(state.first) else {
            return Err(RevisionExpired { oldest: state.since });
        };
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        let changes: Vec<_> = state.history.iter().skip(offset).take(limit).cloned().collect();
        drop(state);
        self.position += changes.len() as u64;
        let after = self.after;
        Ok(changes.into_iter().filter(|change| change.revision > after).collect())
    }

    /// Skips all unread changes.
    pub fn restart(&mut self) {
        let cache = self.cache.clone();
        *self = cache.snapshot(&Scope::All).1;
    }

    /// Returns the revision at which the cursor started.
    pub fn after(&self) -> u64 {
        self.after
    }

    /// Waits for a notification of new changes. Wake-ups may be spurious.
    pub async fn changed(&mut self) {
        // Cannot fail: the sender lives in the cache, which this cursor keeps alive.
        let _ = self.notifier.changed().await;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;

    use super::*;
    use crate::encoding::encode;

    fn entry(key: &str, revision: u64) -> Entry {
        let object = json!({"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":key}});
        let value: Bytes = encode(&object).stored().clone();
        Entry::read("", "configmaps", key.into(), value, revision).unwrap()
    }

    fn put(key: &str, revision: u64) -> Event {
        Event::Put(entry(key, revision))
    }

    fn delete(key: &str, revision: u64) -> Event {
        Event::Delete { key: key.into(), revision }
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn cursor_yields_later_changes_in_order() {
        let cache = Arc::new(ResourceCache::new("", "configmaps"));
        cache.load(vec![entry("a/x", 3)], 5);
        cache.apply(vec![put("a/y", 6)], at(0));
        let mut cursor = cache.watch_from(5).unwrap();
        cache.apply(vec![delete("a/x", 7)], at(0));

        let changes = cursor.read(10).unwrap();
        assert_eq!(
            changes.iter().map(|change| (change.revision, change.deleted)).collect::<Vec<_>>(),
            [(6, false), (7, true)]
        );
        assert_eq!(changes[1].entry.revision, 7, "a deletion carries its own revision");
        assert!(cursor.read(10).unwrap().is_empty());
        assert_eq!(cache.watch_from(4).unwrap_err(), RevisionExpired { oldest: 5 });
    }

    #[test]
    fn events_of_one_revision_apply_atomically() {
        let cache = Arc::new(ResourceCache::new("", "configmaps"));
        cache.load(vec![entry("a/x", 3)], 3);
        let mut before = cache.watch_from(3).unwrap();
        cache.apply(vec![put("a/y", 4), delete("a/x", 4), delete("a/never", 4), put("a/z", 4)], at(0));
        let changes = before.read(10).unwrap();
        let keys: Vec<_> = changes.iter().map(|change| (change.entry.key.as_str(), change.deleted)).collect();
        assert_eq!(keys, [("a/y", false), ("a/x", true), ("a/z", false)]);
        let (objects, mut after) = cache.snapshot(&Scope::All);
        assert_eq!((objects.len(), after.after()), (2, 4));
        assert!(after.read(10).unwrap().is_empty());
    }

    #[test]
    fn reload_expires_existing_cursors() {
        let cache = Arc::new(ResourceCache::new("", "configmaps"));
        cache.load(vec![entry("a/x", 3), entry("a/y", 4)], 5);
        let mut cursors = [cache.watch_from(5).unwrap(), cache.snapshot(&Scope::All).1];
        cache.load(vec![entry("a/x", 3)], 9);
        for cursor in &mut cursors {
            assert_eq!(cursor.read(10).unwrap_err(), RevisionExpired { oldest: 9 });
        }
        assert_eq!(cache.list(&Scope::All, None, |_| true).1, 9, "the revision of the missed deletion is unknown");
        let mut cursor = cache.watch_from(9).unwrap();
        cache.apply(vec![put("a/z", 10)], at(0));
        assert_eq!(cursor.read(10).unwrap().len(), 1);
    }

    #[test]
    fn slow_cursor_expires() {
        let cache = Arc::new(ResourceCache::new("", "configmaps"));
        let mut cursor = cache.watch_from(0).unwrap();
        for revision in 1..=(HISTORY_MIN as u64 + 10) {
            cache.apply(vec![put("a/x", revision)], at(revision as i64 * 1000));
        }
        assert_eq!(cursor.read(10).unwrap_err(), RevisionExpired { oldest: 10 });
        assert!(cache.watch_from(10).is_ok());
    }

    #[test]
    fn namespace_scope_does_not_match_longer_names() {
        let cache = Arc::new(ResourceCache::new("", "configmaps"));
        cache.load(vec![entry("a/x", 1), entry("ab/x", 1), entry("a-b/x", 1)], 1);
        let (listed, _) = cache.list(&Scope::Namespace("a".into()), None, |_| true);
        assert_eq!(listed.iter().map(|entry| entry.key.as_str()).collect::<Vec<_>>(), ["a/x"]);
        let (listed, _) = cache.list(&Scope::All, Some("a/y"), |_| true);
        assert_eq!(
            listed.iter().map(|entry| entry.key.as_str()).collect::<Vec<_>>(),
            ["ab/x"],
            "the list resumes at the start key"
        );
    }

    #[tokio::test]
    async fn change_wakes_waiting_cursor() {
        let cache = Arc::new(ResourceCache::new("", "configmaps"));
        let mut cursor = cache.watch_from(0).unwrap();
        let writer = cache.clone();
        tokio::spawn(async move { writer.apply(vec![put("a/x", 1)], at(0)) });
        cursor.changed().await;
        assert_eq!(cursor.read(1).unwrap().len(), 1);
    }
}
