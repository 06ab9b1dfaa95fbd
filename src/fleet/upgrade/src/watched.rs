//! A reflector together with its store.

use std::collections::BTreeMap;

use api_client::{ObjectKey, Reflector};

pub(crate) struct Watched<V> {
    reflector: Reflector<V>,
    /// `None` until the first list.
    pub store: Option<BTreeMap<ObjectKey, V>>,
}

impl<V: PartialEq + Send + 'static> Watched<V> {
    pub fn new(reflector: Reflector<V>) -> Self {
        Self { reflector, store: None }
    }

    /// Waits for a change of the store. This is cancel-safe.
    pub async fn changed(&mut self) {
        while let Some(delta) = self.reflector.next().await {
            if delta.apply_to(self.store.get_or_insert_default()) {
                return;
            }
        }
        std::future::pending().await
    }

    /// Returns the value of a watch that selects one object.
    pub fn single(&self) -> Option<&V> {
        self.store.as_ref()?.values().next()
    }
}
