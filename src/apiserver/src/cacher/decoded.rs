//! Sharing of decoded objects. A decoded tree is about six times as large as the encoded object, so most are released
//! shortly after their use.

use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;

/// Keeps recently decoded objects alive, so that the steps of a request and concurrent requests decode them once.
#[derive(Debug, Default)]
pub struct DecodedPool {
    objects: Mutex<Vec<Arc<Value>>>,
    /// Wakes the task that calls [`Self::clear`].
    cleanup: Arc<Notify>,
}

impl DecodedPool {
    /// Creates a pool that notifies `cleanup` whenever an object is added.
    pub fn new(cleanup: Arc<Notify>) -> Self {
        Self { objects: Mutex::default(), cleanup }
    }

    /// Releases all objects.
    pub fn clear(&self) {
        let objects = std::mem::take(&mut *self.objects.lock());
        drop(objects);
    }
}

/// An entry's reference to its decoded object.
#[derive(Debug)]
pub enum Decoded {
    /// The object lives as long as the entry.
    Owned(OnceLock<Arc<Value>>),
    /// The object lives until the pool is cleared and no reader holds it.
    Pooled(Arc<DecodedPool>, Mutex<Weak<Value>>),
}

impl Decoded {
    /// Returns a reference with the same retention, for another object.
    pub fn empty(&self) -> Self {
        match self {
            Self::Owned(_) => Self::Owned(OnceLock::new()),
            Self::Pooled(pool, _) => Self::Pooled(pool.clone(), Mutex::default()),
        }
    }

    /// Returns the object if it is currently decoded.
    pub fn get(&self) -> Option<Arc<Value>> {
        match self {
            Self::Owned(object) => object.get().cloned(),
            Self::Pooled(_, object) => object.lock().upgrade(),
        }
    }

    /// Returns the object, calling `decode` unless it is currently decoded.
    pub fn get_or_decode(&self, decode: impl FnOnce() -> Value) -> Arc<Value> {
        let (pool, mut shared) = match self {
            Self::Owned(object) => return object.get_or_init(|| Arc::new(decode())).clone(),
            Self::Pooled(pool, shared) => (pool, shared.lock()),
        };
        shared.upgrade().unwrap_or_else(|| {
            let object = Arc::new(decode());
            *shared = Arc::downgrade(&object);
            pool.objects.lock().push(object.clone());
            pool.cleanup.notify_one();
            object
        })
    }
}
