//! A many-to-many relation that can be read from both sides.

use std::collections::{BTreeMap, BTreeSet};

pub struct Index<K, V> {
    values: BTreeMap<K, Vec<V>>,
    keys: BTreeMap<V, BTreeSet<K>>,
}

impl<K, V> Default for Index<K, V> {
    fn default() -> Self {
        Self { values: BTreeMap::new(), keys: BTreeMap::new() }
    }
}

impl<K: Ord + Clone, V: Ord + Clone> Index<K, V> {
    pub fn insert(&mut self, key: K, value: V) {
        if self.keys.entry(value.clone()).or_default().insert(key.clone()) {
            self.values.entry(key).or_default().push(value);
        }
    }

    /// Removes a key, and returns its values.
    pub fn remove(&mut self, key: &K) -> Vec<V> {
        let values = self.values.remove(key).unwrap_or_default();
        for value in &values {
            let Some(keys) = self.keys.get_mut(value) else { continue };
            keys.remove(key);
            if keys.is_empty() {
                self.keys.remove(value);
            }
        }
        values
    }

    pub fn values_of(&self, key: &K) -> &[V] {
        self.values.get(key).map_or(&[], Vec::as_slice)
    }

    pub fn keys_of(&self, value: &V) -> impl Iterator<Item = &K> + use<'_, K, V> {
        self.keys.get(value).into_iter().flatten()
    }

    /// Returns the distinct values from `first` on, in order.
    pub fn values_from(&self, first: V) -> impl Iterator<Item = &V> {
        self.keys.range(first..).map(|(value, _)| value)
    }
}
