//! The client for one namespace: batching, backpressure and retries.
//!
//! Reads and writes have separate queues, each with at most one batch in flight. Operations that arrive in the meantime
//! form the next batch, so the load on the servers does not grow with the number of guests. A queue has a task only
//! while it is not empty.

mod cache;
mod watch;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use component_base::Backoff;
use futures::future::BoxFuture;
use keyvalue_proto::{
    BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX, Failure, Operation, Outcome, Output, Reply, Request, Session,
};
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Instant, sleep_until, timeout_at},
};
use tracing::Instrument;

pub use self::watch::Watch;
use self::{cache::Cache, watch::Poller};
use crate::Dispatch;

/// Time limit for an operation to be sent, and again for its batch to succeed. It covers a leader election and an
/// agent restart.
const TIMEOUT: Duration = Duration::from_secs(15);
/// No attempt starts this close to the timeout, which would turn a throttled write into one with an unknown outcome.
const LAST_ATTEMPT_MARGIN: Duration = Duration::from_secs(1);
/// The delay between attempts while no server is available.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));
/// Capacity of a queue. Further operations wait in their callers, which frees them if the guest is cancelled.
const QUEUE_BYTES: u32 = 4 << 20;
/// Queue capacity that an operation takes in addition to its encoded size.
const OPERATION_OVERHEAD: usize = 256;

/// A failed operation. Only [`Error::UnknownOutcome`] may have had an effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The service rejected the operation.
    #[error("{0}")]
    Failed(Failure),
    /// The operation exceeds a limit of the protocol, or the node may not access the namespace.
    #[error("{0}")]
    Rejected(String),
    /// Backpressure held the operation until the timeout.
    #[error(
        "rate limit exceeded: the operation timed out waiting for its turn; slow down, or raise --keyvalue-write-rate \
        or --keyvalue-read-rate"
    )]
    RateLimited,
    /// No server could run the operation before the timeout, or the node is cut off.
    #[error("the cluster's key-value store is unavailable: {0}")]
    Unavailable(String),
    /// The write was sent, but its result did not arrive. It is applied at most once.
    #[error("the write may or may not have been applied: {0}")]
    UnknownOutcome(Box<Error>),
}

/// Sends an encoded request once.
pub type Transport = dyn Fn(Bytes) -> BoxFuture<'static, (Reply, Dispatch)> + Send + Sync;

/// A client for one namespace. Share it between all guests of the namespace, so that their operations are batched.
pub struct Client {
    reads: Arc<Queue>,
    writes: Arc<Queue>,
    cache: Option<Cache>,
    poller: Poller,
}

impl Client {
    /// Creates a client that reaches the servers through `transport`.
    pub fn new(transport: Arc<Transport>, namespace: &str) -> Self {
        let queue = || {
            Arc::new(Queue {
                transport: transport.clone(),
                namespace: namespace.to_owned(),
                capacity: Arc::new(Semaphore::new(QUEUE_BYTES as usize)),
                state: Mutex::default(),
            })
        };
        Self { reads: queue(), writes: queue(), cache: None, poller: Poller::new(transport.clone(), namespace) }
    }

    /// Serves repeated reads from memory, under [read leases](read_lease). It is for long-lived processes, because a lease
    /// that is not released delays the next write.
    #[must_use]
    pub fn with_cache(mut self) -> Self {
        self.cache = Some(Cache::new(self.reads.transport.clone(), &self.reads.namespace));
        self
    }

    /// Ends all read leases, and empties the cache.
    pub fn release_leases(&self) {
        if let Some(cache) = &self.cache {
            cache.release_all();
        }
    }

    /// Runs an operation, linearizably and exactly once. The result is never [`Output::Failed`]. If the future is
    /// dropped, the operation runs at most once.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn execute(&self, operation: Operation) -> Result<Output, Error> {
        operation.validate().map_err(|error| Error::Rejected(error.to_string()))?;
        let Some(lease) = self.cache.as_ref().and_then(|cache| cache.prepare(&operation)) else {
            return self.send(operation).await;
        };
        let miss = match lease.read(|entries| entries.get(&operation)) {
            Ok(output) => return Ok(output),
            Err(miss) => miss,
        };

        let key = operation.key.clone();
        let output = self.send(operation).await?;
        lease.fill(miss, |entries| entries.insert(key, &output));
        Ok(output)
    }

    async fn send(&self, operation: Operation) -> Result<Output, Error> {
        let queue = if operation.is_write() { &self.writes } else { &self.reads };
        let deadline = Instant::now() + TIMEOUT;

        let size = u32::try_from(operation.encoded_len() + OPERATION_OVERHEAD).unwrap_or(QUEUE_BYTES);
        let Ok(Ok(permit)) = timeout_at(deadline, queue.capacity.clone().acquire_many_owned(size)).await else {
            return Err(queue.state.lock().timeout_error());
        };

        let (result, received) = oneshot::channel();
        queue.push(Pending { operation, deadline, result, _permit: permit });
        received.await.unwrap_or_else(|_| {
            Err(Error::UnknownOutcome(Error::Unavailable("the runtime is shutting down".to_owned()).into()))
        })
    }
}

struct Queue {
    transport: Arc<Transport>,
    namespace: String,
    capacity: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    pending: VecDeque<Pending>,
    /// Whether a task is draining the queue.
    running: bool,
    /// The session, with the sequence number of the next batch. Always `None` for reads.
    session: Option<Session>,
    /// The cause of the last attempt's failure, unless it reached a working server.
    outage: Option<String>,
}

struct Pending {
    operation: Operation,
    /// The operation is not sent after this.
    deadline: Instant,
    result: oneshot::Sender<Result<Output, Error>>,
    _permit: OwnedSemaphorePermit,
}

impl Pending {
    fn finish(self, result: Result<Output, Error>) {
        // The guest may have been cancelled.
        let _ = self.result.send(result);
    }
}

impl State {
    fn timeout_error(&self) -> Error {
        self.outage.clone().map_or(Error::RateLimited, Error::Unavailable)
    }

    /// Removes the next batch from the queue. If there is none, the task must exit.
    fn next_batch(&mut self) -> Option<Vec<Pending>> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let now = Instant::now();
        while batch.len() < BATCH_OPERATIONS_MAX
            && let Some(next) = self.pending.pop_front()
        {
            if next.result.is_closed() || next.deadline <= now {
                next.finish(Err(self.timeout_error()));
                continue;
            }

            bytes += next.operation.encoded_len();
            if bytes > BATCH_BYTES_MAX && !batch.is_empty() {
                self.pending.push_front(next);
                break;
            }
            batch.push(next);
        }

        self.running = !batch.is_empty();
        if !self.running {
            self.pending.shrink_to_fit();
        }
        self.running.then_some(batch)
    }
}

/// The task of a queue. It runs on the runtime of one guest, which can shut down while other guests remain.
struct DrainTask(Option<Arc<Queue>>);

impl DrainTask {
    async fn run(mut self) {
        if let Some(queue) = &self.0 {
            queue.drain().await;
        }
        self.0.take();
    }
}

impl Drop for DrainTask {
    fn drop(&mut self) {
        // This fails the queued operations. In the same session, the next batch could pass for a retry of the cancelled one.
        if let Some(queue) = &self.0 {
            *queue.state.lock() = State::default();
        }
    }
}

impl Queue {
    fn push(self: &Arc<Self>, pending: Pending) {
        let mut state = self.state.lock();
        state.pending.push_back(pending);
        if !std::mem::replace(&mut state.running, true) {
            // A runtime that is shutting down drops the task at once.
            drop(state);
            tokio::spawn(DrainTask(Some(self.clone())).run());
        }
    }

    async fn drain(&self) {
        loop {
            let Some(batch) = self.state.lock().next_batch() else { return };
            let operations = batch.iter().map(|pending| pending.operation.clone()).collect();
            match self.run_batch(operations).await {
                Ok(outcomes) => self.deliver(batch, outcomes),
                Err(error) => batch.into_iter().for_each(|pending| pending.finish(Err(error.clone()))),
            }
        }
    }

    /// Completes the operations that have an outcome, and requeues the reads that did not fit into the response.
    fn deliver(&self, batch: Vec<Pending>, outcomes: Vec<Outcome>) {
        let mut batch = batch.into_iter();
        for (outcome, pending) in outcomes.into_iter().zip(&mut batch) {
            pending.finish(match outcome.output {
                Some(Output::Failed(failure)) => Err(Error::Failed(failure)),
                Some(output) => Ok(output),
                None => Err(Error::UnknownOutcome(Error::Rejected("the result has an unknown type".to_owned()).into())),
            });
        }

        let mut state = self.state.lock();
        batch.rev().for_each(|pending| state.pending.push_front(pending));
    }

    async fn run_batch(&self, operations: Vec<Operation>) -> Result<Vec<Outcome>, Error> {
        let session = self.state.lock().session;
        let span = tracing::debug_span!("keyvalue_batch", namespace = self.namespace, operations = operations.len());
        let mut request = Request { namespace: self.namespace.clone(), session, operations, ..Request::default() };
        let mut in_doubt = false;
        let result = self.retry(&mut request, &mut in_doubt).instrument(span.clone()).await;
        tracing::debug!(parent: &span, failed = result.is_err(), "key-value batch finished");

        // Also after a failure: the next batch then supersedes any delayed attempt of this one.
        let next = request.session.map(|session| Session { sequence: session.sequence + 1, ..session });
        self.state.lock().session = next;
        result.map_err(|error| if in_doubt { Error::UnknownOutcome(error.into()) } else { error })
    }

    /// Sends `request` until it has a final result. Sets `in_doubt` once a failed attempt may have been applied.
    async fn retry(&self, request: &mut Request, in_doubt: &mut bool) -> Result<Vec<Outcome>, Error> {
        let deadline = Instant::now() + TIMEOUT;
        let mut backoff = BACKOFF;
        loop {
            let (reply, dispatch) = self.attempt(request, deadline).await;
            self.state.lock().outage = if let Reply::Unavailable(cause) = &reply { Some(cause.clone()) } else { None };

            let delay = match reply {
                Reply::Results(results) => {
                    if let Some(session) = &mut request.session {
                        session.since = results.revision;
                    }
                    return Ok(results.outcomes);
                }
                Reply::NewSession(session) => {
                    // The store has no record of the session, so it could not recognize a repeated write.
                    request.session = Some(session);
                    if *in_doubt {
                        return Err(Error::Rejected("the session expired during a retry".to_owned()));
                    }
                    Duration::ZERO
                }
                Reply::Throttled(milliseconds) => Duration::from_millis(milliseconds).min(TIMEOUT),
                Reply::Unavailable(cause) if dispatch == Dispatch::CutOff => return Err(Error::Unavailable(cause)),
                Reply::Unavailable(_) => {
                    // A write without a session is never applied.
                    *in_doubt |= dispatch == Dispatch::Sent && request.session.is_some();
                    backoff.next_delay()
                }
                Reply::Forbidden(message) | Reply::Invalid(message) => return Err(Error::Rejected(message)),
            };

            // Wait even if no attempt will follow, so that a guest cannot spin on rejections.
            let next_attempt = Instant::now() + delay;
            sleep_until(next_attempt.min(deadline)).await;
            if next_attempt + LAST_ATTEMPT_MARGIN >= deadline {
                return Err(self.state.lock().timeout_error());
            }
        }
    }

    async fn attempt(&self, request: &Request, deadline: Instant) -> (Reply, Dispatch) {
        let attempt = timeout_at(deadline, (self.transport)(request.encode_to_vec().into())).await;
        attempt.unwrap_or_else(|_| {
            (Reply::Unavailable(format!("no server responded within {} s", TIMEOUT.as_secs())), Dispatch::Sent)
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::ready};
    use keyvalue_proto::Action;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn throttled_write_waits_for_the_timeout_and_then_fails() {
        let client = Client::new(Arc::new(|_| ready((Reply::Throttled(60_000), Dispatch::Sent)).boxed()), "team");
        client.writes.state.lock().outage = Some("cleared by the reply".to_owned());
        let started = Instant::now();

        let result = client.execute(Operation::new("default", "n", Action::Increment(1))).await;

        assert_eq!(result, Err(Error::RateLimited));
        assert!(started.elapsed() >= TIMEOUT);
    }
}
