//! The backend that stores keys in a SQLite database on a volume.
//!
//! Each operation opens the database and runs one transaction, so an idle Pod holds no file descriptor. SQLite's file
//! locks make it safe to share the database with other processes.

use std::{
    io,
    os::fd::OwnedFd,
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use disk_quota::DiskQuota;
use parking_lot::FairMutex;
use rusqlite::{
    OptionalExtension, Transaction,
    TransactionBehavior::{self, Deferred, Immediate},
    config::DbConfig,
    limits::Limit,
};
use sqlite_client::{CommitMode, SqliteFile};

use super::backend::{BATCH_BYTES_MAX, Backend, BackendError, KEY_BYTES_MAX, KeyPage, VALUE_BYTES_MAX};
use crate::{Host, data_dir::DataDir, database::Registry};

/// The name of the database in the directory that the Pod's annotation selects.
pub(super) const FILE_NAME: &str = "key-value.db";
const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS entries (
        store TEXT NOT NULL, key TEXT NOT NULL, value BLOB NOT NULL, PRIMARY KEY (store, key)
    );
    PRAGMA user_version = 1;";
const PAGE_KEYS: u16 = 1000;
/// Bounds each of the waits for a lock, and the transaction.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The locks on which this process's containers queue for the databases in a directory, by its device and inode. SQLite's
/// own locks are polled, so a busy replica would starve the others.
static DIRECTORY_LOCKS: Registry<(u64, u64), FairMutex<()>> = Registry::new();

pub(super) struct FileBackend {
    /// Locked during an operation, so a container occupies at most one blocking thread.
    database: Arc<tokio::sync::Mutex<Database>>,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error("timed out waiting for other operations")]
    Busy,
    #[error("its format version {0} is from a newer release")]
    UnknownVersion(i64),
    #[error(transparent)]
    Rejected(#[from] BackendError),
}

impl From<Error> for BackendError {
    fn from(error: Error) -> Self {
        match error {
            Error::Rejected(error) => error,
            error => Self::Other(format!("failed to access the key-value file: {error}")),
        }
    }
}

impl FileBackend {
    pub(super) fn new(dir: DataDir, file_name: String, host: Arc<dyn Host>) -> Self {
        Self { database: Arc::new(tokio::sync::Mutex::new(Database { dir, file_name, host })) }
    }

    /// Runs `operation` on the entries of `store` in one transaction. Writers must be [`Immediate`].
    async fn transact<R: Send + 'static>(
        &self,
        store: &str,
        behavior: TransactionBehavior,
        operation: impl FnOnce(&Entries<'_>) -> Result<R, Error> + Send + 'static,
    ) -> Result<R, BackendError> {
        let database =
            tokio::time::timeout(TIMEOUT, self.database.clone().lock_owned()).await.map_err(|_| Error::Busy)?;
        let store = store.to_owned();
        let task = tokio::task::spawn_blocking(move || database.transact(&store, behavior, operation));
        Ok(task.await.map_err(|error| Error::Io(error.into()))??)
    }
}

#[async_trait]
impl Backend for FileBackend {
    async fn get(&self, store: &str, key: &str) -> Result<Option<Vec<u8>>, BackendError> {
        let key = key.to_owned();
        self.transact(store, Deferred, move |entries| entries.get(&key)).await
    }

    async fn set(&self, store: &str, key: &str, value: Vec<u8>) -> Result<(), BackendError> {
        self.set_many(store, vec![(key.to_owned(), value)]).await
    }

    async fn delete(&self, store: &str, key: &str) -> Result<(), BackendError> {
        self.delete_many(store, &[key.to_owned()]).await
    }

    async fn exists(&self, store: &str, key: &str) -> Result<bool, BackendError> {
        let key = key.to_owned();
        self.transact(store, Deferred, move |entries| entries.exists(&key)).await
    }

    async fn list_keys(&self, store: &str, cursor: Option<&str>) -> Result<KeyPage, BackendError> {
        let after = cursor.unwrap_or_default().to_owned();
        let keys = self.transact(store, Deferred, move |entries| entries.keys_after(&after)).await?;
        let cursor = keys.last().filter(|_| keys.len() == usize::from(PAGE_KEYS)).cloned();
        Ok(KeyPage { keys, cursor })
    }

    async fn increment(&self, store: &str, key: &str, delta: i64) -> Result<i64, BackendError> {
        let key = key.to_owned();
        self.transact(store, Immediate, move |entries| {
            let counter = entries.get(&key)?.map_or(Some(0), |value| parse_counter(&value));
            let sum = counter.ok_or(BackendError::NotACounter)?.checked_add(delta).ok_or(BackendError::Overflow)?;
            entries.set(&key, sum.to_string().as_bytes())?;
            Ok(sum)
        })
        .await
    }

    async fn compare_and_swap(
        &self,
        store: &str,
        key: &str,
        expected: Option<&[u8]>,
        value: Vec<u8>,
    ) -> Result<bool, BackendError> {
        let key = key.to_owned();
        let expected = expected.map(<[u8]>::to_vec);
        self.transact(store, Immediate, move |entries| {
            let unchanged = entries.get(&key)? == expected;
            if unchanged {
                entries.set(&key, &value)?;
            }
            Ok(unchanged)
        })
        .await
    }

    async fn get_many(&self, store: &str, keys: &[String]) -> Result<Vec<Option<Vec<u8>>>, BackendError> {
        let keys = keys.to_vec();
        self.transact(store, Deferred, move |entries| {
            let mut values = Vec::with_capacity(keys.len());
            let mut bytes = 0;
            for key in &keys {
                let value = entries.get(key)?;
                bytes += value.as_ref().map_or(0, Vec::len);
                if bytes > BATCH_BYTES_MAX {
                    return Err(BackendError::BatchTooLarge.into());
                }
                values.push(value);
            }
            Ok(values)
        })
        .await
    }

    async fn set_many(&self, store: &str, batch: Vec<(String, Vec<u8>)>) -> Result<(), BackendError> {
        self.transact(store, Immediate, move |entries| {
            batch.iter().try_for_each(|(key, value)| entries.set(key, value))
        })
        .await
    }

    async fn delete_many(&self, store: &str, keys: &[String]) -> Result<(), BackendError> {
        let keys = keys.to_vec();
        self.transact(store, Immediate, move |entries| keys.iter().try_for_each(|key| entries.delete(key))).await
    }
}

/// Accepts only the canonical form, like Redis: no `+`, leading zeros or whitespace.
fn parse_counter(value: &[u8]) -> Option<i64> {
    let digits = str::from_utf8(value).ok()?;
    digits.parse().ok().filter(|counter: &i64| counter.to_string() == digits)
}

struct Database {
    dir: DataDir,
    file_name: String,
    host: Arc<dyn Host>,
}

impl Database {
    fn transact<R>(
        &self,
        store: &str,
        behavior: TransactionBehavior,
        operation: impl FnOnce(&Entries<'_>) -> Result<R, Error>,
    ) -> Result<R, Error> {
        let dir = self.dir.open(&*self.host)?;
        let stat = rustix::fs::fstat(&dir).map_err(io::Error::from)?;
        let lock = DIRECTORY_LOCKS.get((stat.st_dev, stat.st_ino));
        let _guard = lock.try_lock_for(TIMEOUT).ok_or(Error::Busy)?;

        let mut file = open(dir, &self.file_name, self.host.disk_quota())?;
        let entries = Entries { transaction: file.transaction_with_behavior(behavior)?, store };
        let result = operation(&entries)?;
        entries.transaction.commit()?;
        Ok(result)
    }
}

fn open(dir: OwnedFd, name: &str, quota: &Arc<DiskQuota>) -> Result<SqliteFile, Error> {
    let mut file = SqliteFile::open(dir, name, quota, CommitMode::Journal)?;
    file.busy_timeout(TIMEOUT)?;

    // The guest can replace the file with one whose schema runs code or whose rows are huge.
    file.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
    file.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_VIEW, false)?;
    file.set_limit(Limit::SQLITE_LIMIT_LENGTH, (VALUE_BYTES_MAX + 2 * KEY_BYTES_MAX) as i32)?;
    let deadline = Instant::now() + TIMEOUT;
    file.progress_handler(1000, Some(move || Instant::now() > deadline))?;

    match file.pragma_query_value(None, "user_version", |row| row.get(0))? {
        0 => file.execute_batch(&format!("BEGIN IMMEDIATE; {SCHEMA} COMMIT;"))?,
        1 => {}
        version => return Err(Error::UnknownVersion(version)),
    }
    Ok(file)
}

/// The rows of one store in an open transaction.
struct Entries<'a> {
    transaction: Transaction<'a>,
    store: &'a str,
}

impl Entries<'_> {
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Error> {
        let sql = "SELECT value FROM entries WHERE store = ? AND key = ?";
        Ok(self.transaction.query_row(sql, (self.store, key), |row| row.get(0)).optional()?)
    }

    fn exists(&self, key: &str) -> Result<bool, Error> {
        let sql = "SELECT 1 FROM entries WHERE store = ? AND key = ?";
        Ok(self.transaction.prepare(sql)?.exists((self.store, key))?)
    }

    fn keys_after(&self, after: &str) -> Result<Vec<String>, Error> {
        let sql = "SELECT key FROM entries WHERE store = ? AND key > ? AND octet_length(key) <= ? ORDER BY key LIMIT ?";
        let mut statement = self.transaction.prepare(sql)?;
        let keys = statement.query_map((self.store, after, KEY_BYTES_MAX as i64, PAGE_KEYS), |row| row.get(0))?;
        Ok(keys.collect::<Result<_, _>>()?)
    }

    fn set(&self, key: &str, value: &[u8]) -> Result<(), Error> {
        self.transaction.execute("INSERT OR REPLACE INTO entries VALUES (?, ?, ?)", (self.store, key, value))?;
        Ok(())
    }

    fn delete(&self, key: &str) -> Result<(), Error> {
        self.transaction.execute("DELETE FROM entries WHERE store = ? AND key = ?", (self.store, key))?;
        Ok(())
    }
}
