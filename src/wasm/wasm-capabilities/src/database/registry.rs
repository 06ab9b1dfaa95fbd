//! State that is shared by key across components, which are configured independently.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

/// A map whose values live only while they are in use.
pub(crate) struct Registry<K, V>(Mutex<BTreeMap<K, Weak<V>>>);

impl<K: Ord, V> Registry<K, V> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Returns the value for `key`, which is new unless another caller still holds it.
    pub(crate) fn get(&self, key: K) -> Arc<V>
    where
        V: Default,
    {
        self.get_or_else(key, V::default)
    }

    /// Like [`Self::get`], with `create` for a new value.
    pub(crate) fn get_or_else(&self, key: K, create: impl FnOnce() -> V) -> Arc<V> {
        let mut entries = self.0.lock();
        if let Some(value) = entries.get(&key).and_then(Weak::upgrade) {
            return value;
        }

        entries.retain(|_, value| value.strong_count() > 0);
        let value = Arc::new(create());
        entries.insert(key, Arc::downgrade(&value));
        value
    }
}
