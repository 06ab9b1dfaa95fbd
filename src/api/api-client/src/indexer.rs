//! A store that is indexed by a property of its objects, like client-go's `Indexer`.

use std::{collections::HashMap, hash::Hash};

use crate::{Delta, ObjectKey};

/// Groups values of type `V` by an index key of type `I`, such as the Service that an EndpointSlice belongs to.
pub struct Indexer<I, V> {
    /// Sorted by object key. Most groups have one entry, for which a tree would allocate a whole node.
    groups: HashMap<I, Vec<(ObjectKey, V)>>,
    /// The index key of each object.
    index_keys: HashMap<ObjectKey, I>,
    is_synced: bool,
}

impl<I, V> Default for Indexer<I, V> {
    fn default() -> Self {
        Self { groups: HashMap::new(), index_keys: HashMap::new(), is_synced: false }
    }
}

impl<I: Clone + Eq + Hash, V> Indexer<I, V> {
    /// Applies a change, and returns the index keys of the groups that it touches. They may repeat.
    pub fn apply(&mut self, delta: Delta<(I, V)>) -> Vec<I> {
        self.is_synced |= matches!(delta, Delta::Replace(_));

        let mut touched = Vec::new();
        for (key, entry) in delta.into_changes(|| self.index_keys.keys().cloned().collect()) {
            // An update can move an object to another group.
            touched.extend(self.remove(&key));
            if let Some((index_key, value)) = entry {
                self.insert(key, index_key.clone(), value);
                touched.push(index_key);
            }
        }
        touched
    }

    /// Whether the first list is complete.
    pub fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// The values of one group, in the order of their objects' keys.
    pub fn get(&self, index_key: &I) -> impl Iterator<Item = &V> + use<'_, I, V> {
        self.groups.get(index_key).into_iter().flatten().map(|(_, value)| value)
    }

    /// The index keys that have at least one value.
    pub fn index_keys(&self) -> impl Iterator<Item = &I> {
        self.groups.keys()
    }

    fn insert(&mut self, key: ObjectKey, index_key: I, value: V) {
        let group = self.groups.entry(index_key.clone()).or_insert_with(|| Vec::with_capacity(1));
        group.insert(group.partition_point(|(other, _)| *other < key), (key.clone(), value));
        self.index_keys.insert(key, index_key);
    }

    fn remove(&mut self, key: &ObjectKey) -> Option<I> {
        let index_key = self.index_keys.remove(key)?;
        let group = self.groups.get_mut(&index_key)?;
        group.retain(|(other, _)| other != key);
        if group.is_empty() {
            self.groups.remove(&index_key);
        }
        Some(index_key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new("shop", name)
    }

    fn values(indexer: &Indexer<char, u8>, group: char) -> Vec<u8> {
        indexer.get(&group).copied().collect()
    }

    #[test]
    fn group_is_sorted_by_object_key() {
        let mut indexer = Indexer::default();
        for (name, value) in [("b", 2), ("c", 3), ("a", 1)] {
            indexer.apply(Delta::Apply(key(name), ('x', value)));
        }

        assert_eq!(values(&indexer, 'x'), [1, 2, 3]);
    }

    #[test]
    fn moved_object_touches_both_groups() {
        let mut indexer = Indexer::default();
        indexer.apply(Delta::Apply(key("a"), ('x', 1)));

        assert_eq!(indexer.apply(Delta::Apply(key("a"), ('y', 2))), ['x', 'y']);
        assert_eq!(indexer.index_keys().collect::<String>(), "y");
        assert_eq!(values(&indexer, 'y'), [2]);
    }

    #[test]
    fn list_syncs_the_store_and_removes_the_objects_that_it_omits() {
        let mut indexer = Indexer::default();
        assert!(!indexer.is_synced());
        indexer.apply(Delta::Replace([(key("a"), ('x', 1))].into()));
        assert!(indexer.is_synced());

        assert_eq!(indexer.apply(Delta::Replace([(key("b"), ('y', 2))].into())), ['y', 'x']);
        assert_eq!(indexer.index_keys().collect::<String>(), "y");
    }
}
