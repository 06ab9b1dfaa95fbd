//! Blocking reads of the local keyspace, and the encryption of its values.

use std::sync::Arc;

use bytes::Bytes;
use component_base::SharedEntropy;
use encryption::DataKey;
use prost::Message;
use storage::{AlarmKind, KeyRange, KeyValue, Keyspace, Op, RangeRequest, RangeResponse, StoreError};

/// Encrypts the values of the guest store. Each is bound to its key.
pub struct Cipher {
    /// The data encryption key.
    pub key: DataKey,
    /// The source of nonces.
    pub entropy: SharedEntropy,
}

/// This server's replica of a store with guests' data.
#[derive(Clone)]
pub struct Replica {
    /// The stored keys and values.
    pub keyspace: Keyspace,
    /// `None` in the cluster's store, where key-value data is plaintext until it has been migrated.
    pub cipher: Option<Arc<Cipher>>,
}

impl Replica {
    /// Reads the latest value of a key.
    pub fn get(&self, key: &Bytes) -> Result<Option<Bytes>, StoreError> {
        Ok(self.range(&RangeRequest::new(KeyRange::key(key.clone())))?.pop().map(|kv| kv.value))
    }

    /// Reads and decrypts a range.
    pub fn range(&self, request: &RangeRequest) -> Result<Vec<KeyValue>, StoreError> {
        let mut kvs = self.keyspace.range(request)?.kvs;
        let Some(cipher) = &self.cipher else { return Ok(kvs) };
        for kv in &mut kvs {
            kv.value = cipher.key.decrypt(&kv.key, &kv.value).map_err(|error| corrupt(&kv.key, &error))?.into();
        }
        Ok(kvs)
    }

    /// Lists at most `limit` keys, or all if it is 0. It counts at most one key more.
    pub fn keys(&self, range: KeyRange, limit: usize) -> Result<RangeResponse, StoreError> {
        let count_max = if limit == 0 { u64::MAX } else { limit as u64 + 1 };
        self.keyspace.range_up_to(&RangeRequest { limit, keys_only: true, ..RangeRequest::new(range) }, count_max)
    }

    /// Counts the keys of a range.
    pub fn count(&self, range: KeyRange) -> Result<u64, StoreError> {
        Ok(self.keyspace.range(&RangeRequest { count_only: true, ..RangeRequest::new(range) })?.count)
    }

    /// Returns the operation that stores `value`, encrypted.
    pub fn put(&self, key: Bytes, value: Bytes) -> Op {
        let encrypted = self.cipher.as_ref().map(|cipher| cipher.key.encrypt(&key, &value, &*cipher.entropy));
        Op::Put { key, value: encrypted.map_or(value, Bytes::from), lease: 0 }
    }

    /// Whether the store rejects puts, because its quota or the disks of a majority are exhausted.
    pub fn is_full(&self) -> bool {
        self.keyspace.alarms().iter().any(|alarm| alarm.kind == AlarmKind::NoSpace)
    }
}

/// Decodes the record stored under `key`.
pub fn decode<T: Message + Default>(key: &[u8], value: Bytes) -> Result<T, StoreError> {
    T::decode(value).map_err(|error| corrupt(key, &error))
}

fn corrupt(key: &[u8], cause: &dyn std::fmt::Display) -> StoreError {
    StoreError::Corrupt { file: format!("the record {}", String::from_utf8_lossy(key)), message: cause.to_string() }
}
