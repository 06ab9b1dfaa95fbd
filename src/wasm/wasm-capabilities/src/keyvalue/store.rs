//! The operations on an open store, with the limits that apply to every interface and backend.

use std::{collections::BTreeSet, sync::Arc};

use super::backend::{
    BATCH_BYTES_MAX, BATCH_KEYS_MAX, Backend, BackendError, KEY_BYTES_MAX, KeyPage, STORE_NAME_BYTES_MAX,
    VALUE_BYTES_MAX,
};
use crate::{
    Host,
    charge::{Charge, ChargeError},
};

/// No backend issues a longer cursor.
const CURSOR_BYTES_MAX: usize = 4 * KEY_BYTES_MAX;

/// A failed operation. Every interface has a case for `AccessDenied`, and reports the others by their message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Error {
    #[error("access denied")]
    AccessDenied,
    #[error("invalid store name: expected at most {STORE_NAME_BYTES_MAX} ASCII letters, digits, '-', '_' and '.'")]
    InvalidStoreName,
    #[error(
        "the store {0} is reserved, or its name has more than {STORE_NAME_BYTES_MAX} bytes; open it by another name"
    )]
    UnavailableStoreName(String),
    #[error("the runtime configuration gives the import {0} a single store; open it with the empty name")]
    SingleStore(String),
    #[error("invalid key: expected 1 to {KEY_BYTES_MAX} bytes, got {0}")]
    InvalidKey(usize),
    #[error("a value of {0} bytes exceeds the limit of {VALUE_BYTES_MAX} bytes")]
    ValueTooLarge(usize),
    #[error("a batch of {0} keys exceeds the limit of {BATCH_KEYS_MAX} keys")]
    TooManyKeys(usize),
    #[error("the counter is negative, which wasi:keyvalue@0.2.0-draft cannot represent")]
    NegativeCounter,
    #[error(transparent)]
    Memory(#[from] ChargeError),
    #[error(transparent)]
    Backend(#[from] BackendError),
}

/// An open store. Data that waits for the backend is charged to the container.
#[derive(Clone)]
pub struct Store {
    name: Arc<str>,
    backend: Arc<dyn Backend>,
    host: Arc<dyn Host>,
}

impl Store {
    pub(super) fn new(name: &str, backend: Arc<dyn Backend>, host: Arc<dyn Host>) -> Self {
        Self { name: name.into(), backend, host }
    }

    fn traced<T>(
        &self,
        name: &str,
        call: impl Future<Output = Result<T, BackendError>>,
    ) -> impl Future<Output = Result<T, BackendError>> {
        telemetry::in_span(name, &[("db.namespace", &self.name)], call)
    }

    /// Returns the time in milliseconds since the Unix epoch.
    pub(super) fn now(&self) -> i64 {
        self.host.now().as_millisecond()
    }

    pub(super) fn deletes_expired(&self) -> bool {
        self.backend.deletes_expired()
    }

    pub(super) async fn revision(&self, key: &str) -> Result<Option<i64>, Error> {
        check_key(key)?;
        Ok(self.traced("key-value revision", self.backend.revision(&self.name, key)).await?)
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Error> {
        check_key(key)?;
        Ok(self.traced("key-value get", self.backend.get(&self.name, key)).await?)
    }

    pub(super) async fn set(&self, key: &str, value: Vec<u8>) -> Result<(), Error> {
        check_entry(key, &value)?;
        let _charge = Charge::of(&self.host, value.len())?;
        Ok(self.traced("key-value set", self.backend.set(&self.name, key, value)).await?)
    }

    pub(super) async fn delete(&self, key: &str) -> Result<(), Error> {
        check_key(key)?;
        Ok(self.traced("key-value delete", self.backend.delete(&self.name, key)).await?)
    }

    pub(super) async fn exists(&self, key: &str) -> Result<bool, Error> {
        check_key(key)?;
        Ok(self.traced("key-value exists", self.backend.exists(&self.name, key)).await?)
    }

    pub(super) async fn list_keys(&self, cursor: Option<&str>) -> Result<KeyPage, Error> {
        if cursor.is_some_and(|cursor| cursor.len() > CURSOR_BYTES_MAX) {
            return Err(BackendError::InvalidCursor.into());
        }
        Ok(self.traced("key-value list_keys", self.backend.list_keys(&self.name, cursor)).await?)
    }

    /// Returns all keys in order, and the charge for them.
    pub(super) async fn all_keys(&self) -> Result<(Vec<String>, Charge), Error> {
        let mut keys = BTreeSet::new();
        let mut charge = Charge::new(&self.host);
        let mut cursor = None;
        loop {
            let page = self.list_keys(cursor.as_deref()).await?;
            for key in page.keys {
                charge.add_string(&key)?;
                keys.insert(key);
            }

            cursor = page.cursor;
            if cursor.is_none() {
                return Ok((keys.into_iter().collect(), charge));
            }
        }
    }

    pub(super) async fn increment(&self, key: &str, delta: i64) -> Result<i64, Error> {
        check_key(key)?;
        Ok(self.traced("key-value increment", self.backend.increment(&self.name, key, delta)).await?)
    }

    /// Starts a compare-and-swap by reading the key.
    pub(super) async fn snapshot(&self, key: &str) -> Result<Snapshot, Error> {
        let value = self.get(key).await?;
        let _charge = Charge::of(&self.host, key.len() + value.as_ref().map_or(0, Vec::len))?;
        Ok(Snapshot { store: self.clone(), key: key.to_owned(), value, _charge })
    }

    /// Returns one value per key, in order.
    pub(super) async fn get_many(&self, keys: &[String]) -> Result<Vec<Option<Vec<u8>>>, Error> {
        let _charge = self.admit_keys(keys)?;
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.traced("key-value get_many", self.backend.get_many(&self.name, keys)).await?)
    }

    pub(super) async fn set_many(&self, entries: Vec<(String, Vec<u8>)>) -> Result<(), Error> {
        check_batch_len(entries.len())?;
        entries.iter().try_for_each(|(key, value)| check_entry(key, value))?;
        if entries.iter().map(|(_, value)| value.len()).sum::<usize>() > BATCH_BYTES_MAX {
            return Err(BackendError::BatchTooLarge.into());
        }
        if entries.is_empty() {
            return Ok(());
        }

        let _charge = Charge::of(&self.host, entries.iter().map(|(key, value)| key.len() + value.len()).sum())?;
        Ok(self.traced("key-value set_many", self.backend.set_many(&self.name, entries)).await?)
    }

    pub(super) async fn delete_many(&self, keys: &[String]) -> Result<(), Error> {
        let _charge = self.admit_keys(keys)?;
        if keys.is_empty() {
            return Ok(());
        }
        Ok(self.traced("key-value delete_many", self.backend.delete_many(&self.name, keys)).await?)
    }

    fn admit_keys(&self, keys: &[String]) -> Result<Charge, Error> {
        check_batch_len(keys.len())?;
        keys.iter().try_for_each(|key| check_key(key))?;
        Ok(Charge::of(&self.host, keys.iter().map(String::len).sum())?)
    }
}

/// A key and the value that it had when a compare-and-swap started.
pub struct Snapshot {
    store: Store,
    key: String,
    pub(super) value: Option<Vec<u8>>,
    _charge: Charge,
}

/// The outcome of [`Snapshot::swap`].
pub(super) enum Swap {
    Done,
    /// The value had changed. The new snapshot is for the retry.
    Conflict(Snapshot),
}

impl Snapshot {
    /// Like [`Self::swap`], and the key must also have `revision`. Returns whether the value was replaced.
    pub(super) async fn swap_revision(self, revision: i64, value: Vec<u8>) -> Result<bool, Error> {
        let Self { store, key, value: Some(expected), .. } = &self else { return Ok(false) };
        check_entry(key, &value)?;
        let _new_value = Charge::of(&store.host, value.len())?;

        let swap = store.backend.swap_revision(&store.name, key, expected, revision, value);
        Ok(store.traced("key-value compare_and_swap", swap).await?)
    }

    pub(super) async fn swap(self, value: Vec<u8>) -> Result<Swap, Error> {
        let Self { store, key, value: expected, _charge } = self;
        check_entry(&key, &value)?;
        let _new_value = Charge::of(&store.host, value.len())?;

        if store
            .traced(
                "key-value compare_and_swap",
                store.backend.compare_and_swap(&store.name, &key, expected.as_deref(), value),
            )
            .await?
        {
            return Ok(Swap::Done);
        }
        Ok(Swap::Conflict(store.snapshot(&key).await?))
    }
}

fn check_key(key: &str) -> Result<(), Error> {
    if (1..=KEY_BYTES_MAX).contains(&key.len()) { Ok(()) } else { Err(Error::InvalidKey(key.len())) }
}

fn check_entry(key: &str, value: &[u8]) -> Result<(), Error> {
    check_key(key)?;
    if value.len() <= VALUE_BYTES_MAX { Ok(()) } else { Err(Error::ValueTooLarge(value.len())) }
}

fn check_batch_len(len: usize) -> Result<(), Error> {
    if len <= BATCH_KEYS_MAX { Ok(()) } else { Err(Error::TooManyKeys(len)) }
}
