//! Blocking reads of the latest state of the local keyspace.

use bytes::Bytes;
use prost::Message;
use serde_json::Value;
use storage::{KeyRange, Keyspace, RangeRequest, RangeResponse, StoreError};

/// This server's replica of the store.
pub(crate) struct View {
    pub keyspace: Keyspace,
    /// The prefix of the store keys of Namespace objects.
    pub namespaces_prefix: String,
}

impl View {
    pub fn get(&self, key: &Bytes) -> Result<Option<Bytes>, StoreError> {
        let found = self.keyspace.range(&RangeRequest::new(KeyRange::key(key.clone())))?;
        Ok(found.kvs.into_iter().next().map(|kv| kv.value))
    }

    /// Lists at most `limit` keys, or all if it is 0. The cost is that of the whole range, which the store counts.
    pub fn keys(&self, range: KeyRange, limit: usize) -> Result<RangeResponse, StoreError> {
        self.keyspace.range(&RangeRequest { limit, keys_only: true, ..RangeRequest::new(range) })
    }

    /// Whether the namespace `name` no longer exists with this UID. This reads the store instead of the watch cache,
    /// which may not contain a new namespace yet. An object without a readable UID does not count as deleted.
    pub fn is_deleted(&self, name: &str, uid: &str) -> Result<bool, StoreError> {
        let Some(object) = self.get(&format!("{}{name}", self.namespaces_prefix).into())? else { return Ok(true) };
        let object: Value = serde_json::from_slice(&object).unwrap_or_default();
        Ok(object["metadata"]["uid"].as_str().is_some_and(|current| current != uid))
    }
}

/// Decodes the record stored under `key`.
pub(crate) fn decode<T: Message + Default>(key: &[u8], value: Bytes) -> Result<T, StoreError> {
    T::decode(value).map_err(|error| StoreError::Corrupt {
        file: format!("the record {}", String::from_utf8_lossy(key)),
        message: error.to_string(),
    })
}
