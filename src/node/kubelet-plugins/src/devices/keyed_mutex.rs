//! An asynchronous mutex per key.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use tokio::sync::{Mutex, OwnedMutexGuard};

#[derive(Default)]
pub(super) struct KeyedMutex(parking_lot::Mutex<HashMap<String, Weak<Mutex<()>>>>);

impl KeyedMutex {
    pub async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
        self.mutex(key).lock_owned().await
    }

    fn mutex(&self, key: &str) -> Arc<Mutex<()>> {
        let mut mutexes = self.0.lock();
        mutexes.retain(|_, mutex| mutex.strong_count() > 0);
        mutexes.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let mutex = Arc::default();
            mutexes.insert(key.to_owned(), Arc::downgrade(&mutex));
            mutex
        })
    }
}
