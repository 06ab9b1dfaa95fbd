//! Sends calls to the page store, and retries them through a leader election or an agent restart.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use component_base::Backoff;
use futures::future::BoxFuture;
use guest_data_client::Dispatch;
use prost::Message;
use read_lease::{Grant, LeaseCall};
use sqlite_proto::{Call, DatabaseInfo, Reply, Request};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Instrument;

use crate::Error;

/// How long a call is retried without a response from a working server.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);
/// The delay between attempts while no server is available.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(100));
/// How long a call waits for a database that is busy. It covers the largest commit on a slow disk.
const BUSY_TIMEOUT: Duration = Duration::from_mins(10);

/// Sends an encoded request once.
pub type Transport = dyn Fn(Bytes) -> BoxFuture<'static, (Reply, Dispatch)> + Send + Sync;

/// Lists the databases of a namespace that are not empty.
pub async fn list(transport: Arc<Transport>, namespace: &str) -> Result<Vec<DatabaseInfo>, Error> {
    let rpc = Rpc { transport, namespace: namespace.to_owned(), database: String::new() };
    match rpc.call(Call::List(())).await? {
        Reply::Databases(list) => Ok(list.databases),
        _ => Err(unexpected_reply()),
    }
}

/// The calls on one database. None takes a namespace, so a guest cannot name another.
#[derive(Clone)]
pub(crate) struct Rpc {
    pub transport: Arc<Transport>,
    pub namespace: String,
    pub database: String,
}

impl Rpc {
    /// Sends `call` until it has a final reply.
    pub async fn call(&self, call: Call) -> Result<Reply, Error> {
        let span = tracing::debug_span!(
            "sqlite_call",
            namespace = self.namespace,
            database = self.database,
            call = call.name()
        );
        let is_commit = matches!(call, Call::Commit(_));
        let mut in_doubt = false;
        let result = self.retry(self.encode(call), &mut in_doubt).instrument(span.clone()).await;
        tracing::debug!(parent: &span, failed = result.is_err(), "SQLite call finished");
        result.map_err(|error| if is_commit && in_doubt { Error::UnknownOutcome(error.into()) } else { error })
    }

    /// Sends `call` once, and ignores the reply.
    pub async fn notify(&self, call: Call, timeout: Duration) {
        self.attempt(self.encode(call), Instant::now() + timeout).await;
    }

    /// Sends a call for a read lease once. A failure counts as a denial.
    pub async fn lease(self, call: LeaseCall) -> Grant {
        match (self.transport)(self.encode(Call::Lease(call))).await {
            (Reply::Lease(grant), _) => grant,
            _ => Grant::default(),
        }
    }

    /// Sets `in_doubt` once a failed attempt may have had an effect.
    async fn retry(&self, request: Bytes, in_doubt: &mut bool) -> Result<Reply, Error> {
        let started = Instant::now();
        let mut deadline = started + TIMEOUT;
        let mut backoff = BACKOFF;
        loop {
            let (reply, dispatch) = self.attempt(request.clone(), deadline).await;
            let cause = match reply {
                Reply::Busy(()) => {
                    *in_doubt = true;
                    if started.elapsed() >= BUSY_TIMEOUT {
                        return Err(Error::Unavailable(format!("it was busy for {} s", BUSY_TIMEOUT.as_secs())));
                    }
                    deadline = Instant::now() + TIMEOUT;
                    continue;
                }
                Reply::Unavailable(cause) if dispatch == Dispatch::CutOff => return Err(Error::Unavailable(cause)),
                Reply::Unavailable(cause) => {
                    *in_doubt |= dispatch == Dispatch::Sent;
                    cause
                }
                Reply::Overloaded(()) => "the server has too many requests".to_owned(),
                Reply::Full(message) => return Err(Error::Full(message)),
                Reply::Rejected(message) => return Err(Error::Rejected(message)),
                Reply::Expired(()) => return Err(Error::SnapshotTooOld),
                reply => return Ok(reply),
            };

            let delay = backoff.next_delay();
            if Instant::now() + delay >= deadline {
                return Err(Error::Unavailable(cause));
            }
            sleep(delay).await;
        }
    }

    async fn attempt(&self, request: Bytes, deadline: Instant) -> (Reply, Dispatch) {
        timeout_at(deadline, (self.transport)(request))
            .await
            .unwrap_or_else(|_| (Reply::Unavailable(no_response()), Dispatch::Sent))
    }

    fn encode(&self, call: Call) -> Bytes {
        let namespace = self.namespace.clone();
        let database = self.database.clone();
        Request { namespace, namespace_uid: String::new(), database, call: Some(call) }.encode_to_vec().into()
    }
}

pub(crate) fn no_response() -> String {
    format!("no server responded within {} s", TIMEOUT.as_secs())
}

pub(crate) fn unexpected_reply() -> Error {
    Error::Unavailable("the server returned a result of the wrong type".to_owned())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use sqlite_proto::Write;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn commit_to_a_database_that_stays_busy_ends_with_an_unknown_outcome() {
        let transport = |_| sleep(Duration::from_secs(2)).map(|()| (Reply::Busy(()), Dispatch::Sent)).boxed();
        let rpc = Rpc { transport: Arc::new(transport), namespace: "a".to_owned(), database: "app/default".to_owned() };

        let started = Instant::now();
        let result = tokio::time::timeout(2 * BUSY_TIMEOUT, rpc.call(Call::Commit(Write::default()))).await;
        assert!(matches!(result, Ok(Err(Error::UnknownOutcome(_)))));
        assert_eq!(started.elapsed(), BUSY_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn commit_on_a_cut_off_node_fails_at_once_and_is_in_doubt_only_if_it_was_sent() {
        let unavailable = Error::Unavailable("down".to_owned());
        let unknown = Error::UnknownOutcome(unavailable.clone().into());
        for (first, expected) in [(Dispatch::Unsent, unavailable), (Dispatch::Sent, unknown)] {
            let next = parking_lot::Mutex::new(first);
            let transport = move |_| {
                let dispatch = std::mem::replace(&mut *next.lock(), Dispatch::CutOff);
                std::future::ready((Reply::Unavailable("down".to_owned()), dispatch)).boxed()
            };
            let rpc = Rpc { transport: Arc::new(transport), namespace: "a".to_owned(), database: "app/a".to_owned() };

            let started = Instant::now();
            assert_eq!(rpc.call(Call::Commit(Write::default())).await.err(), Some(expected));
            assert!(started.elapsed() < Duration::from_millis(20));
        }
    }
}
