//! The backend that stores keys in a Redis or Valkey server, as strings named `STORE:KEY`.
//!
//! A container's instances share one multiplexed connection. A failed command is not retried, because it may have been
//! applied; the next command reconnects.

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;
use parking_lot::Mutex;
use redis::{Cmd, FromRedisValue, RedisError, RedisResult, aio::MultiplexedConnection, cmd};
use tokio::{task::JoinHandle, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use super::backend::{BATCH_BYTES_MAX, Backend, BackendError, KeyPage};
use crate::{Host, database::ReadMeter, redis_client::RedisAddress};

/// Bounds an operation, including any wait for a connection.
const TIMEOUT: Duration = Duration::from_secs(10);
/// An unused connection is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const SCAN_COUNT: usize = 1000;

/// Sets `KEYS[1]` to `ARGV[1]` if it equals `ARGV[2]`, or if both are missing. `WATCH` would need its own connection.
const COMPARE_AND_SWAP: &str = "
    if redis.call('GET', KEYS[1]) ~= (ARGV[2] or false) then return 0 end
    redis.call('SET', KEYS[1], ARGV[1])
    return 1";

/// `MGET`, or nil if the values exceed `ARGV[1]` bytes.
const BOUNDED_MGET: &str = "
    local bytes = 0
    for _, key in ipairs(KEYS) do bytes = bytes + redis.call('STRLEN', key) end
    if bytes > tonumber(ARGV[1]) then return false end
    return redis.call('MGET', unpack(KEYS))";

pub(super) struct RedisBackend {
    address: RedisAddress,
    host: Arc<dyn Host>,
    has_prefix: bool,
    session: Arc<Mutex<Option<Session>>>,
    /// Held while connecting, so that a burst opens one connection.
    connecting: tokio::sync::Mutex<()>,
}

/// An open connection.
struct Session {
    connection: MultiplexedConnection,
    meter: ReadMeter,
    last_used: Instant,
    /// Removes the session when it is idle or the server closes it.
    watcher: AbortOnDropHandle<()>,
}

impl RedisBackend {
    pub(super) fn new(address: RedisAddress, host: Arc<dyn Host>) -> Self {
        Self { address, host, has_prefix: true, session: Arc::default(), connecting: tokio::sync::Mutex::new(()) }
    }

    /// Stores keys under their own names, as Spin does. The database then holds a single store.
    pub(super) fn without_prefix(self) -> Self {
        Self { has_prefix: false, ..self }
    }

    fn key(&self, store: &str, key: &str) -> String {
        if self.has_prefix { format!("{store}:{key}") } else { key.to_owned() }
    }

    fn keys(&self, store: &str, keys: &[String]) -> Vec<String> {
        keys.iter().map(|key| self.key(store, key)).collect()
    }

    async fn query<R: FromRedisValue>(&self, command: &Cmd) -> Result<R, BackendError> {
        let query = async {
            let (mut connection, meter) = self.connection().await?;
            let reply = command.query_async(&mut connection).await;
            meter.message_received();
            reply.map_err(|error| meter.error().map_or(error, |error| io::Error::other(error).into()))
        };
        let result: RedisResult<R> = match tokio::time::timeout(TIMEOUT, query).await {
            Ok(result) => result,
            Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
        };

        result.map_err(|error| {
            // A server that vanished never closes the connection.
            if error.is_io_error() || error.is_unrecoverable_error() {
                *self.session.lock() = None;
            }
            self.translate(&error)
        })
    }

    fn translate(&self, error: &RedisError) -> BackendError {
        match error.detail() {
            Some(detail) if detail.contains("value is not an integer") => BackendError::NotACounter,
            Some(detail) if detail.contains("would overflow") => BackendError::Overflow,
            _ => BackendError::Other(format!("failed to query the Redis server {}: {error}", self.address)),
        }
    }

    async fn connection(&self) -> RedisResult<(MultiplexedConnection, ReadMeter)> {
        let _connecting = self.connecting.lock().await;
        if let Some(session) = &mut *self.session.lock() {
            session.last_used = Instant::now();
            return Ok((session.connection.clone(), session.meter.clone()));
        }

        let meter = RedisAddress::reply_meter(&self.host);
        let (connection, closed) = self.address.connect(&*self.host, TIMEOUT, &meter).await?;
        let mut slot = self.session.lock();
        let watcher = AbortOnDropHandle::new(tokio::spawn(watch(Arc::downgrade(&self.session), closed)));
        *slot =
            Some(Session { connection: connection.clone(), meter: meter.clone(), last_used: Instant::now(), watcher });
        Ok((connection, meter))
    }
}

async fn watch(slot: Weak<Mutex<Option<Session>>>, closed: JoinHandle<()>) {
    let idle_at = || slot.upgrade()?.lock().as_ref().map(|session| session.last_used + IDLE_TIMEOUT);
    let idle = async {
        while let Some(deadline) = idle_at().filter(|&deadline| deadline > Instant::now()) {
            tokio::time::sleep_until(deadline).await;
        }
    };
    tokio::select! {
        _ = closed => {}
        () = idle => {}
    }

    if let Some(slot) = slot.upgrade() {
        slot.lock().take_if(|session| session.watcher.abort_handle().id() == tokio::task::id());
    }
}

#[async_trait]
impl Backend for RedisBackend {
    async fn get(&self, store: &str, key: &str) -> Result<Option<Vec<u8>>, BackendError> {
        self.query(cmd("GET").arg(self.key(store, key))).await
    }

    async fn set(&self, store: &str, key: &str, value: Vec<u8>) -> Result<(), BackendError> {
        self.query(cmd("SET").arg(self.key(store, key)).arg(value)).await
    }

    async fn delete(&self, store: &str, key: &str) -> Result<(), BackendError> {
        self.query(cmd("DEL").arg(self.key(store, key))).await
    }

    async fn exists(&self, store: &str, key: &str) -> Result<bool, BackendError> {
        self.query(cmd("EXISTS").arg(self.key(store, key))).await
    }

    async fn list_keys(&self, store: &str, cursor: Option<&str>) -> Result<KeyPage, BackendError> {
        let cursor: u64 = cursor.map_or(Ok(0), str::parse).map_err(|_| BackendError::InvalidCursor)?;
        // A store's name has no glob characters.
        let pattern = self.key(store, "*");
        let (next, keys): (u64, Vec<Vec<u8>>) =
            self.query(cmd("SCAN").arg(cursor).arg("MATCH").arg(pattern).arg("COUNT").arg(SCAN_COUNT)).await?;

        // Other clients may have written keys that are not UTF-8.
        let prefix = self.key(store, "");
        let keys = keys.iter().filter_map(|key| Some(str::from_utf8(key).ok()?.strip_prefix(&prefix)?.to_owned()));
        Ok(KeyPage { keys: keys.collect(), cursor: (next != 0).then(|| next.to_string()) })
    }

    async fn increment(&self, store: &str, key: &str, delta: i64) -> Result<i64, BackendError> {
        self.query(cmd("INCRBY").arg(self.key(store, key)).arg(delta)).await
    }

    async fn compare_and_swap(
        &self,
        store: &str,
        key: &str,
        expected: Option<&[u8]>,
        value: Vec<u8>,
    ) -> Result<bool, BackendError> {
        self.query(cmd("EVAL").arg(COMPARE_AND_SWAP).arg(1).arg(self.key(store, key)).arg(value).arg(expected)).await
    }

    async fn get_many(&self, store: &str, keys: &[String]) -> Result<Vec<Option<Vec<u8>>>, BackendError> {
        let mut command = cmd("EVAL");
        command.arg(BOUNDED_MGET).arg(keys.len()).arg(self.keys(store, keys)).arg(BATCH_BYTES_MAX);
        self.query::<Option<_>>(&command).await?.ok_or(BackendError::BatchTooLarge)
    }

    async fn set_many(&self, store: &str, entries: Vec<(String, Vec<u8>)>) -> Result<(), BackendError> {
        let mut command = cmd("MSET");
        for (key, value) in entries {
            command.arg(self.key(store, &key)).arg(value);
        }
        self.query(&command).await
    }

    async fn delete_many(&self, store: &str, keys: &[String]) -> Result<(), BackendError> {
        self.query(cmd("DEL").arg(self.keys(store, keys))).await
    }
}
