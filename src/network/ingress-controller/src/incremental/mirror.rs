//! Finds the objects that differ between two versions of a store.

use std::{collections::BTreeMap, sync::Arc};

use api_client::ObjectKey;

use crate::snapshot::Store;

/// The last version of a store. It is a copy, because a cache would otherwise have to copy its store for every change.
pub struct Mirror<T>(BTreeMap<ObjectKey, Arc<T>>);

/// An object that was created, updated or deleted.
pub struct Change<T> {
    pub key: ObjectKey,
    old: Option<Arc<T>>,
    new: Option<Arc<T>>,
}

impl<T> Change<T> {
    /// Whether the old or the new version satisfies `predicate`.
    pub fn involves(&self, predicate: impl Fn(&T) -> bool) -> bool {
        self.old.iter().chain(&self.new).any(|object| predicate(object))
    }
}

impl<T> Default for Mirror<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: PartialEq> Mirror<T> {
    /// Adopts `store`, and returns its changes. An unchanged object costs one comparison of pointers.
    pub fn update(&mut self, store: &Store<T>) -> Vec<Change<T>> {
        let mut candidates = Vec::new();
        let mut known = self.0.iter().peekable();
        for (key, object) in store.iter() {
            if known.next_if(|(_, known)| Arc::ptr_eq(known, object)).is_some() {
                continue;
            }

            while let Some((deleted, _)) = known.next_if(|(known, _)| *known < key) {
                candidates.push(deleted.clone());
            }
            known.next_if(|(known, _)| *known == key);
            candidates.push(key.clone());
        }
        candidates.extend(known.map(|(deleted, _)| deleted.clone()));

        let adopt = |key: ObjectKey| {
            let new = store.get(&key).cloned();
            let old = match &new {
                Some(new) => self.0.insert(key.clone(), new.clone()),
                None => self.0.remove(&key),
            };
            (old != new).then_some(Change { key, old, new })
        };
        candidates.into_iter().filter_map(adopt).collect()
    }

    /// Like [`Self::update`], with only the keys.
    pub fn changed_keys(&mut self, store: &Store<T>) -> impl Iterator<Item = ObjectKey> + use<T> {
        self.update(store).into_iter().map(|change| change.key)
    }
}
