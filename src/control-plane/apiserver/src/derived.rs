//! A cache of values derived from stored objects, such as decoded webhooks and compiled CEL expressions.

use std::{collections::HashMap, fmt, sync::Arc};

use apimachinery::meta;
use parking_lot::Mutex;
use serde_json::Value;

/// The cache is cleared when it reaches this many entries, which evicts those of deleted objects.
const MAX_ENTRIES: usize = 1024;

/// Holds one value per object UID, with the `resourceVersion` that it was derived from.
pub struct DerivedCache<T>(Mutex<HashMap<String, (String, Arc<T>)>>);

impl<T> DerivedCache<T> {
    /// Returns the value for this version of `object`, calling `derive` on a miss.
    pub fn get(&self, object: &Value, derive: impl FnOnce() -> T) -> Arc<T> {
        let uid = meta::uid(object);
        let version = meta::resource_version(object);
        if let Some((cached_version, value)) = self.0.lock().get(uid)
            && cached_version == version
        {
            return value.clone();
        }

        let value = Arc::new(derive());
        let mut entries = self.0.lock();
        if entries.len() >= MAX_ENTRIES {
            entries.clear();
        }
        entries.insert(uid.to_owned(), (version.to_owned(), value.clone()));
        value
    }
}

impl<T> Default for DerivedCache<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> fmt::Debug for DerivedCache<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} objects", self.0.lock().len())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn value_is_derived_once_per_uid_and_resource_version() {
        let cache = DerivedCache::default();
        let get = |uid: &str, version: &str, value: u8| {
            *cache.get(&json!({"metadata": {"uid": uid, "resourceVersion": version}}), || value)
        };

        assert_eq!(get("a", "1", 1), 1);
        assert_eq!(get("b", "1", 2), 2);
        assert_eq!(get("a", "1", 3), 1);
        assert_eq!(get("a", "2", 4), 4);
    }
}
