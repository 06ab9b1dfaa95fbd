//! The interface between the key-value capability and its storage.

use async_trait::async_trait;

/// Maximum length of a store's name, in bytes. A name consists of ASCII letters, digits, `-`, `_` and `.`.
pub(crate) const STORE_NAME_BYTES_MAX: usize = 128;
/// Maximum length of a key, in bytes. A key is any non-empty string.
pub(crate) const KEY_BYTES_MAX: usize = 1024;
/// Maximum size of a value.
pub(crate) const VALUE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of keys in a batch.
pub(crate) const BATCH_KEYS_MAX: usize = 1000;
/// Maximum total size of the values that a batch writes or reads.
pub(crate) const BATCH_BYTES_MAX: usize = 4 << 20;

/// A failed backend operation. The guest sees the message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BackendError {
    #[error("the value is not a counter (a 64-bit integer in decimal)")]
    NotACounter,
    #[error("the counter would overflow")]
    Overflow,
    #[error("invalid cursor")]
    InvalidCursor,
    #[error("the values of a batch exceed the limit of {BATCH_BYTES_MAX} bytes")]
    BatchTooLarge,
    #[error("only the cluster backend has {0}")]
    Unsupported(&'static str),
    #[error("{0}")]
    Quota(String),
    /// A write may have been applied.
    #[error("{0}")]
    Unavailable(String),
    /// Any other failure. A write may have been applied.
    #[error("{0}")]
    Other(String),
}

/// One page of a store's keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KeyPage {
    /// About 1,000 keys at most, in any order. A page other than the last may be empty.
    pub(crate) keys: Vec<String>,
    /// An opaque cursor for the next page, or `None` on the last page.
    pub(crate) cursor: Option<String>,
}

/// Storage for any number of named stores, each of which starts out empty.
///
/// The caller checks names, keys, values and batches against the limits above. A backend connects on first use, bounds
/// every operation with a timeout, and tolerates its futures being dropped.
#[async_trait]
pub(crate) trait Backend: Send + Sync {
    async fn get(&self, store: &str, key: &str) -> Result<Option<Vec<u8>>, BackendError>;

    async fn set(&self, store: &str, key: &str, value: Vec<u8>) -> Result<(), BackendError>;

    /// Succeeds if the key does not exist.
    async fn delete(&self, store: &str, key: &str) -> Result<(), BackendError>;

    async fn exists(&self, store: &str, key: &str) -> Result<bool, BackendError>;

    /// Returns the page at `cursor`, which comes from the guest. A key that exists throughout a listing is on a page.
    async fn list_keys(&self, store: &str, cursor: Option<&str>) -> Result<KeyPage, BackendError>;

    /// Atomically adds `delta` to a counter and returns the sum. A missing key counts as 0. A counter is an `i64` in
    /// canonical decimal ASCII, as in Redis.
    async fn increment(&self, store: &str, key: &str, delta: i64) -> Result<i64, BackendError>;

    /// Atomically sets the key if its value equals `expected`, where `None` is a missing key. Returns whether it did.
    async fn compare_and_swap(
        &self,
        store: &str,
        key: &str,
        expected: Option<&[u8]>,
        value: Vec<u8>,
    ) -> Result<bool, BackendError>;

    /// Returns a number that changes with each write of the key. It is `None` for a missing key, and if the backend has none.
    async fn revision(&self, _store: &str, _key: &str) -> Result<Option<i64>, BackendError> {
        Ok(None)
    }

    /// Like [`Self::compare_and_swap`], and the key must also have `revision`.
    async fn swap_revision(
        &self,
        _store: &str,
        _key: &str,
        _expected: &[u8],
        _revision: i64,
        _value: Vec<u8>,
    ) -> Result<bool, BackendError> {
        Err(BackendError::Unsupported("versions"))
    }

    /// Returns whether the backend deletes a value whose header has an expiration.
    fn deletes_expired(&self) -> bool {
        false
    }

    /// Returns one value per key, in order. Fails with [`BackendError::BatchTooLarge`] before it buffers more than
    /// [`BATCH_BYTES_MAX`].
    async fn get_many(&self, store: &str, keys: &[String]) -> Result<Vec<Option<Vec<u8>>>, BackendError>;

    /// Sets all entries. If a key repeats, its last value wins.
    async fn set_many(&self, store: &str, entries: Vec<(String, Vec<u8>)>) -> Result<(), BackendError>;

    async fn delete_many(&self, store: &str, keys: &[String]) -> Result<(), BackendError>;
}
