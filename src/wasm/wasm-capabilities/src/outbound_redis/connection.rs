//! Redis commands on a pooled connection.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use redis::{Cmd, FromRedisValue, Value, aio::MultiplexedConnection, cmd};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::{
    Error,
    bindings::{RedisParameter, RedisResult},
};
use crate::{
    Host,
    charge::Charge,
    database::{Lease, Poolable, ReadMeter},
    redis_client::RedisAddress,
};

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Commands that wait for as long as the guest specifies. TCP keepalive still detects a lost server.
const BLOCKING_COMMANDS: &[&str] = &[
    "BLMOVE",
    "BLMPOP",
    "BLPOP",
    "BRPOP",
    "BRPOPLPUSH",
    "BZMPOP",
    "BZPOPMAX",
    "BZPOPMIN",
    "WAIT",
    "WAITAOF",
    "XREAD",
    "XREADGROUP",
];

/// A connection to the server.
pub(super) struct Session {
    url: String,
    host: Arc<dyn Host>,
    client: MultiplexedConnection,
    driver: AbortOnDropHandle<()>,
    meter: ReadMeter,
    /// Commands without a reply, including those whose call was dropped.
    unanswered: AtomicUsize,
    /// Whether the guest may have changed the session's state.
    dirty: AtomicBool,
}

impl Session {
    pub(super) async fn connect(host: &Arc<dyn Host>, url: &str, address: &RedisAddress) -> Result<Self, Error> {
        let meter = RedisAddress::reply_meter(host);
        let connect = address.connect(&**host, Duration::MAX, &meter);
        let (client, driver) =
            connect.await.map_err(|source| Error::Connect { address: address.to_string(), source })?;
        Ok(Self {
            url: url.to_owned(),
            host: host.clone(),
            client,
            driver: AbortOnDropHandle::new(driver),
            meter,
            unanswered: AtomicUsize::new(0),
            dirty: AtomicBool::new(false),
        })
    }
}

impl Poolable for Session {
    type Key = String;

    fn key(&self) -> &String {
        &self.url
    }

    fn is_closed(&self) -> bool {
        self.driver.is_finished()
    }

    async fn reset(&self) -> bool {
        self.unanswered.load(Ordering::Relaxed) == 0 && !self.dirty.load(Ordering::Relaxed) && self.meter.is_reusable()
    }
}

/// A guest's connection.
#[derive(Clone)]
pub struct Connection(Arc<Lease<Session>>);

impl Connection {
    pub(super) fn new(lease: Lease<Session>) -> Self {
        Self(Arc::new(lease))
    }

    pub(super) async fn publish(self, channel: String, payload: Vec<u8>) -> Result<(), Error> {
        self.query(cmd("PUBLISH").arg(channel).arg(payload)).await
    }

    pub(super) async fn get(self, key: String) -> Result<Option<Vec<u8>>, Error> {
        self.query(cmd("GET").arg(key)).await
    }

    pub(super) async fn set(self, key: String, value: Vec<u8>) -> Result<(), Error> {
        self.query(cmd("SET").arg(key).arg(value)).await
    }

    pub(super) async fn incr(self, key: String) -> Result<i64, Error> {
        self.query(cmd("INCR").arg(key)).await
    }

    pub(super) async fn del(self, keys: Vec<String>) -> Result<u32, Error> {
        self.query(cmd("DEL").arg(keys)).await
    }

    pub(super) async fn sadd(self, key: String, values: Vec<String>) -> Result<u32, Error> {
        self.query(cmd("SADD").arg(key).arg(values)).await
    }

    pub(super) async fn smembers(self, key: String) -> Result<Vec<String>, Error> {
        self.query(cmd("SMEMBERS").arg(key)).await
    }

    pub(super) async fn srem(self, key: String, values: Vec<String>) -> Result<u32, Error> {
        self.query(cmd("SREM").arg(key).arg(values)).await
    }

    /// Runs any command. Nested replies are flattened, as in Spin.
    pub(super) async fn execute(self, name: String, arguments: Vec<RedisParameter>) -> Result<Vec<RedisResult>, Error> {
        self.0.dirty.store(true, Ordering::Relaxed);
        let blocking = BLOCKING_COMMANDS.iter().any(|blocking| blocking.eq_ignore_ascii_case(&name));
        let mut command = Cmd::new();
        command.arg(name);
        for argument in arguments {
            match argument {
                RedisParameter::Int64(integer) => command.arg(integer),
                RedisParameter::Binary(bytes) => command.arg(bytes),
            };
        }

        let reply = self.send(&command, if blocking { Duration::MAX } else { REPLY_TIMEOUT }).await?;
        let mut results = Vec::new();
        flatten(reply, &mut results)?;
        Ok(results)
    }

    async fn query<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, Error> {
        T::from_redis_value(self.send(command, REPLY_TIMEOUT).await?).map_err(|_| Error::Type)
    }

    async fn send(&self, command: &Cmd, reply_timeout: Duration) -> Result<Value, Error> {
        let session = &**self.0;
        let size = command.args_iter().map(|argument| match argument {
            redis::Arg::Simple(bytes) => size_of::<usize>() + bytes.len(),
            _ => 0,
        });
        let _charge = Charge::of(&session.host, size.sum())?;

        session.unanswered.fetch_add(1, Ordering::Relaxed);
        let mut client = session.client.clone();
        let sending =
            telemetry::in_span("redis command", &[("db.system.name", "redis")], client.send_packed_command(command));
        let reply = timeout(reply_timeout, sending).await.map_err(|_| Error::Timeout)?;
        let reply = reply.map_err(|error| session.meter.error().map_or(Error::Redis(error), Error::Memory))?;
        session.unanswered.fetch_sub(1, Ordering::Relaxed);
        session.meter.message_received();

        reply.extract_error().map_err(|error| {
            // After a failover, only a new connection reaches the new primary.
            session.dirty.store(true, Ordering::Relaxed);
            Error::Redis(error)
        })
    }
}

/// Appends the scalars in `reply`. RESP3 types take their RESP2 form. The parser limits the depth.
fn flatten(reply: Value, results: &mut Vec<RedisResult>) -> Result<(), Error> {
    let result = match reply {
        Value::Nil => RedisResult::Nil,
        Value::Okay => RedisResult::Status("OK".to_owned()),
        Value::SimpleString(status) => RedisResult::Status(status),
        Value::Int(integer) => RedisResult::Int64(integer),
        Value::Boolean(boolean) => RedisResult::Int64(boolean.into()),
        Value::BulkString(bytes) => RedisResult::Binary(bytes),
        Value::Double(double) => RedisResult::Binary(double.to_string().into_bytes()),
        Value::VerbatimString { text, .. } => RedisResult::Binary(text.into_bytes()),
        Value::Array(items) | Value::Set(items) => {
            return items.into_iter().try_for_each(|item| flatten(item, results));
        }
        Value::Map(pairs) => {
            return pairs.into_iter().flat_map(|(key, value)| [key, value]).try_for_each(|item| flatten(item, results));
        }
        _ => return Err(Error::Type),
    };
    results.push(result);
    Ok(())
}
