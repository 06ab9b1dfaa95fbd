//! The indexed cache behind an informer. Performs no I/O: each update returns the resulting changes.
//!
//! Updates come from the watch, in resource version order, and from responses to this process's writes, which can
//! arrive earlier. A response is applied only if it is ahead of the watch. Otherwise the watch has already delivered
//! that version or a later one, possibly a deletion.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    sync::Arc,
};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Resource;

use super::controller_of;

/// The namespace and name of an object.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key {
    /// Empty for cluster-scoped objects.
    pub namespace: Arc<str>,
    /// The object's `metadata.name`.
    pub name: Arc<str>,
}

impl Key {
    /// Creates a key. Pass an empty namespace for a cluster-scoped object.
    pub fn new(namespace: impl Into<Arc<str>>, name: impl Into<Arc<str>>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }

    /// Returns the key of `object`.
    pub fn of<K: Resource>(object: &K) -> Self {
        let meta = object.meta();
        Self::new(meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
    }
}

// Keys appear in logs and spans through `Debug`, so print them as `namespace/name` there too.
impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.namespace.is_empty() {
            write!(f, "{}/", self.namespace)?;
        }
        f.write_str(&self.name)
    }
}

/// An addition, update or deletion of one object.
#[derive(Debug, Clone)]
pub struct Change<K> {
    /// The previous state, or `None` for an addition.
    pub old: Option<Arc<K>>,
    /// The current state, or `None` for a deletion.
    pub new: Option<Arc<K>>,
}

impl<K> Change<K> {
    /// Returns the current state, or the last known state of a deleted object.
    pub fn object(&self) -> &Arc<K> {
        self.new.as_ref().or(self.old.as_ref()).expect("a change has an old or a new object")
    }
}

/// Returns the values under which an object is indexed.
pub(super) type IndexFn<K> = Box<dyn Fn(&K) -> Vec<String> + Send + Sync>;

struct Index<K> {
    by: IndexFn<K>,
    entries: HashMap<String, BTreeMap<Key, Arc<K>>>,
}

impl<K> Index<K> {
    fn add(&mut self, key: &Key, object: &Arc<K>, values: Vec<String>) {
        for value in values {
            self.entries.entry(value).or_default().insert(key.clone(), object.clone());
        }
    }

    fn replace(&mut self, key: &Key, old: &K, new: &Arc<K>) {
        let before = (self.by)(old);
        let after = (self.by)(new);
        if before != after {
            self.remove(key, before);
        }
        self.add(key, new, after);
    }

    fn remove(&mut self, key: &Key, values: Vec<String>) {
        for value in values {
            if let Some(objects) = self.entries.get_mut(&value) {
                objects.remove(key);
                if objects.is_empty() {
                    self.entries.remove(&value);
                    self.entries.shrink_to(self.entries.len() * 4);
                }
            }
        }
    }
}

/// The cached objects of one kind and their indexes.
pub(super) struct Store<K> {
    objects: HashMap<Key, Arc<K>>,
    indexes: HashMap<&'static str, Index<K>>,
    /// The highest resource version delivered by the list or watch.
    watch_version: u64,
    /// Deletion times, by UID, of objects that this process deleted and that the watch has not yet confirmed.
    deleting: HashMap<String, Time>,
}

/// Index by namespace.
pub(super) const NAMESPACE: &str = "namespace";
/// Index by the UID of the controller.
pub(super) const CONTROLLER: &str = "controller";
/// Index of objects without a controller, by namespace.
pub(super) const ORPHAN: &str = "orphan";

impl<K: Resource + Clone> Store<K> {
    pub(super) fn new() -> Self {
        let mut store =
            Self { objects: HashMap::new(), indexes: HashMap::new(), watch_version: 0, deleting: HashMap::new() };
        store.add_index(NAMESPACE, Box::new(|object| object.meta().namespace.iter().cloned().collect()));
        let controller = |object: &K| controller_of(object).map(|owner| owner.uid.clone()).into_iter().collect();
        store.add_index(CONTROLLER, Box::new(controller));
        let orphan = |object: &K| match controller_of(object) {
            Some(_) => Vec::new(),
            None => object.meta().namespace.iter().cloned().collect(),
        };
        store.add_index(ORPHAN, Box::new(orphan));
        store
    }

    /// Adds an index unless one with that name exists.
    pub(super) fn add_index(&mut self, name: &'static str, by: IndexFn<K>) {
        if self.indexes.contains_key(name) {
            return;
        }
        let mut index = Index { by, entries: HashMap::new() };
        self.objects.iter().for_each(|(key, object)| index.add(key, object, (index.by)(object)));
        self.indexes.insert(name, index);
    }

    pub(super) fn get(&self, key: &Key) -> Option<Arc<K>> {
        self.objects.get(key).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<K>> {
        self.objects.values().cloned().collect()
    }

    /// Returns the objects indexed under `value`, sorted by key.
    pub(super) fn by_index(&self, index: &str, value: &str) -> Vec<Arc<K>> {
        let entries = self.indexes.get(index).and_then(|index| index.entries.get(value));
        entries.map(|objects| objects.values().cloned().collect()).unwrap_or_default()
    }

    pub(super) fn count_by_index(&self, index: &str, value: &str) -> usize {
        self.indexes.get(index).and_then(|index| index.entries.get(value)).map_or(0, BTreeMap::len)
    }

    pub(super) fn index_values(&self, index: &str) -> Vec<String> {
        self.indexes.get(index).map(|index| index.entries.keys().cloned().collect()).unwrap_or_default()
    }

    pub(super) fn len(&self) -> usize {
        self.objects.len()
    }

    /// Handles an `ADDED` or `MODIFIED` watch event.
    pub(super) fn applied(&mut self, object: Arc<K>) -> Option<Change<K>> {
        self.watch_version = self.watch_version.max(version(&*object));
        self.insert_if_newer(object)
    }

    /// Handles a `DELETED` watch event.
    pub(super) fn deleted(&mut self, object: &K) -> Option<Change<K>> {
        self.watch_version = self.watch_version.max(version(object));
        object.meta().uid.as_ref().map(|uid| self.deleting.remove(uid));
        let key = Key::of(object);
        // Keep a newer object with the same name that this process has already created.
        let cached = self.objects.get(&key)?;
        if version(&**cached) > version(object) {
            return None;
        }
        self.remove_and_unindex(&key)
    }

    /// Handles a `BOOKMARK` watch event.
    pub(super) fn bookmark(&mut self, version: u64) {
        self.watch_version = self.watch_version.max(version);
    }

    /// Replaces the contents with a list result. Objects written after the list's resource version are kept.
    pub(super) fn replaced(&mut self, objects: Vec<Arc<K>>, list_version: u64) -> Vec<Change<K>> {
        self.watch_version = self.watch_version.max(list_version);
        let listed: std::collections::HashSet<Key> = objects.iter().map(|object| Key::of(&**object)).collect();
        let removed: Vec<Key> = self
            .objects
            .iter()
            .filter(|(key, object)| !listed.contains(key) && version(&***object) <= list_version)
            .map(|(key, _)| key.clone())
            .collect();
        let mut changes: Vec<_> = removed.iter().filter_map(|key| self.remove_and_unindex(key)).collect();
        changes.extend(objects.into_iter().filter_map(|object| self.insert_if_newer(object)));

        let alive: std::collections::HashSet<&str> =
            self.objects.values().filter_map(|object| object.meta().uid.as_deref()).collect();
        self.deleting.retain(|uid, _| alive.contains(uid.as_str()));
        changes
    }

    /// Handles the response to a write by this process.
    pub(super) fn observe_write(&mut self, object: Arc<K>) -> Option<Change<K>> {
        if version(&*object) <= self.watch_version { None } else { self.insert_if_newer(object) }
    }

    /// Handles an accepted delete request by marking the object as terminating since `now`.
    pub(super) fn observe_delete(&mut self, key: &Key, uid: &str, now: Time) -> Option<Change<K>> {
        let cached = self.objects.get(key).filter(|object| object.meta().uid.as_deref() == Some(uid))?;
        if cached.meta().deletion_timestamp.is_some() {
            return None;
        }
        self.deleting.insert(uid.to_owned(), now);
        let mut object = cached.clone();
        self.apply_pending_deletion(&mut object);
        self.insert_and_index(key.clone(), object)
    }

    /// Sets `deletionTimestamp` on an object whose deletion the watch has not yet confirmed.
    fn apply_pending_deletion(&mut self, object: &mut Arc<K>) {
        let meta = object.meta();
        let Some(uid) = &meta.uid else { return };
        if meta.deletion_timestamp.is_some() {
            self.deleting.remove(uid);
        } else if let Some(time) = self.deleting.get(uid) {
            Arc::make_mut(object).meta_mut().deletion_timestamp = Some(time.clone());
        }
    }

    fn insert_if_newer(&mut self, mut object: Arc<K>) -> Option<Change<K>> {
        let key = Key::of(&*object);
        let cached = self.objects.get(&key).map(|cached| version(&**cached));
        if cached.is_some_and(|cached| cached >= version(&*object)) {
            return None;
        }
        self.apply_pending_deletion(&mut object);
        self.insert_and_index(key, object)
    }

    fn insert_and_index(&mut self, key: Key, object: Arc<K>) -> Option<Change<K>> {
        let old = self.objects.insert(key.clone(), object.clone());
        for index in self.indexes.values_mut() {
            match &old {
                Some(old) => index.replace(&key, old, &object),
                None => index.add(&key, &object, (index.by)(&object)),
            }
        }
        Some(Change { old, new: Some(object) })
    }

    fn remove_and_unindex(&mut self, key: &Key) -> Option<Change<K>> {
        let old = self.objects.remove(key)?;
        self.objects.shrink_to(self.objects.len() * 4);
        self.indexes.values_mut().for_each(|index| index.remove(key, (index.by)(&old)));
        Some(Change { old: Some(old), new: None })
    }
}

/// Returns an object's resource version as a number, or 0 if it has none.
pub(super) fn version<K: Resource>(object: &K) -> u64 {
    object.meta().resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or_default()
}

#[cfg(test)]
#[path = "store_test.rs"]
mod tests;
