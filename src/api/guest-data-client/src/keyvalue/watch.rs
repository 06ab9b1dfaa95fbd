//! Waits until a read would have another result, without polling.
//!
//! A [`Watch`] records the results of its reads. All watches of a [`Client`] share one long poll. That has no task: one of the
//! waiting callers runs it, and the next continues when that one returns.

use std::{
    collections::HashMap,
    convert::Infallible,
    sync::{Arc, Weak},
    time::Duration,
};

use component_base::{Backoff, timer::sleep_until_some};
use keyvalue_proto::{Operation, Output, Reply, Request, WATCH_TIMEOUT, WatchedRead};
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep_until, timeout},
};

use super::{Client, Error, TIMEOUT, Transport};

/// The minimum time between two long polls, in which the callers finish their reads.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The delay after a failed operation, and the longest after a failed long poll. So with a server that has no watches, callers
/// poll at this interval.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The reads of one group of tasks. After any change, all of them must read again.
pub struct Watch {
    client: Arc<Client>,
    /// By encoded operation.
    reads: Mutex<HashMap<Vec<u8>, WatchedRead>>,
    validity: watch::Sender<Validity>,
    unanswered_since: watch::Sender<Option<Instant>>,
}

#[derive(Clone, Copy, Default)]
struct Validity {
    /// Increases whenever the reads are invalidated.
    generation: u64,
    deadline: Option<Instant>,
}

/// Schedules a retry when it is dropped, unless its operation has succeeded.
struct Attempt<'a> {
    watch: &'a Watch,
    has_succeeded: bool,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if !self.has_succeeded {
            self.watch.invalidate_at(Instant::now() + RETRY_INTERVAL);
        }
    }
}

impl Watch {
    /// Creates a watch without reads.
    pub fn new(client: Arc<Client>) -> Arc<Self> {
        let this = Arc::new(Self {
            client,
            reads: Mutex::default(),
            validity: watch::Sender::default(),
            unanswered_since: watch::Sender::default(),
        });

        let mut watches = this.client.poller.watches.lock();
        watches.retain(|watch| watch.strong_count() > 0);
        watches.push(Arc::downgrade(&this));
        drop(watches);
        this
    }

    /// Like [`Client::execute`], and records the result of a read. A failure or a cancellation counts as a change a few seconds later.
    pub async fn execute(&self, operation: Operation) -> Result<Output, Error> {
        let now = Instant::now();
        self.unanswered_since.send_if_modified(|since| *since.get_or_insert(now) == now);
        let mut attempt = Attempt { watch: self, has_succeeded: false };

        let read = (!operation.is_write()).then(|| operation.clone());
        let result = self.client.execute(operation).await;
        attempt.has_succeeded = result.is_ok();
        if !matches!(result, Err(Error::Unavailable(_) | Error::UnknownOutcome(_))) {
            self.unanswered_since.send_replace(None);
        }

        if let (Some(operation), Ok(output)) = (read, &result) {
            self.record(WatchedRead { operation, digest: output.digest() });
        }
        result
    }

    /// Returns a future that resolves once a read may have another result. Call this before the reads, and await it after them.
    pub fn changed(&self) -> impl Future<Output = ()> {
        let generation = self.validity.borrow().generation;
        async move {
            tokio::select! {
                biased;
                () = self.invalidated(generation) => {}
                never = self.client.poller.run() => match never {},
            }
        }
    }

    /// Makes the reads count as changed at `time`, unless they have changed before.
    pub fn invalidate_at(&self, time: Instant) {
        self.validity.send_modify(|validity| validity.deadline = Some(validity.deadline.unwrap_or(time).min(time)));
    }

    /// Returns the start of the first operation since a server last responded. During an outage, it stays the same.
    pub fn unanswered_since(&self) -> watch::Receiver<Option<Instant>> {
        self.unanswered_since.subscribe()
    }

    fn record(&self, read: WatchedRead) {
        let digest = read.digest;
        let previous = self.reads.lock().insert(read.operation.encode_to_vec(), read);
        match previous {
            None => self.client.poller.read_added.notify_waiters(),
            // Another task still relies on the previous result.
            Some(previous) if previous.digest != digest => self.invalidate(),
            Some(_) => {}
        }
    }

    fn invalidate(&self) {
        self.reads.lock().clear();
        self.validity
            .send_modify(|validity| *validity = Validity { generation: validity.generation + 1, deadline: None });
    }

    async fn invalidated(&self, generation: u64) {
        let mut receiver = self.validity.subscribe();
        loop {
            let validity = *receiver.borrow_and_update();
            if validity.generation != generation {
                return;
            }
            tokio::select! {
                biased;
                _ = receiver.changed() => {}
                () = sleep_until_some(validity.deadline) => self.invalidate(),
            }
        }
    }
}

/// The long poll of a client.
pub(super) struct Poller {
    transport: Arc<Transport>,
    namespace: String,
    watches: Mutex<Vec<Weak<Watch>>>,
    read_added: Notify,
    /// Locked by the caller that runs the long poll.
    pacing: tokio::sync::Mutex<Pacing>,
}

struct Pacing {
    next_poll: Instant,
    backoff: Backoff,
}

/// A read, and the watches that have recorded it.
type SharedRead = (WatchedRead, Vec<Weak<Watch>>);

impl Poller {
    pub fn new(transport: Arc<Transport>, namespace: &str) -> Self {
        let pacing = Pacing { next_poll: Instant::now(), backoff: Backoff::new(POLL_INTERVAL, RETRY_INTERVAL) };
        Self {
            transport,
            namespace: namespace.to_owned(),
            watches: Mutex::default(),
            read_added: Notify::new(),
            pacing: pacing.into(),
        }
    }

    async fn run(&self) -> Infallible {
        let mut pacing = self.pacing.lock().await;
        loop {
            // Boxed, so that the other callers hold no memory for it.
            Box::pin(self.poll(&mut pacing)).await;
        }
    }

    /// Runs one long poll, until it returns or lacks a read.
    async fn poll(&self, pacing: &mut Pacing) {
        sleep_until(pacing.next_poll).await;
        let started_at = Instant::now();
        pacing.next_poll = started_at + POLL_INTERVAL;

        let read_added = self.read_added.notified();
        let (reads, watches): (Vec<_>, Vec<_>) = self.reads().unzip();
        let has_reads = !reads.is_empty();
        let has_changed = tokio::select! {
            () = read_added => return,
            has_changed = self.send(reads), if has_reads => has_changed,
        };

        if has_changed.is_some() || started_at.elapsed() > RETRY_INTERVAL {
            pacing.backoff.reset();
        }
        pacing.next_poll = Instant::now() + pacing.backoff.next_delay().max(POLL_INTERVAL);

        // After a failure, every read is repeated.
        let has_changed = has_changed.unwrap_or_default().into_iter().chain(std::iter::repeat(true));
        let affected = watches.into_iter().zip(has_changed).filter(|(_, has_changed)| *has_changed);
        for watch in affected.flat_map(|(watches, _)| watches).filter_map(|watch| watch.upgrade()) {
            watch.invalidate();
        }
    }

    /// Returns the distinct reads of all watches.
    fn reads(&self) -> impl Iterator<Item = SharedRead> + use<> {
        let watches: Vec<_> = self.watches.lock().iter().filter_map(Weak::upgrade).collect();
        let mut reads = HashMap::<_, SharedRead>::new();
        for watch in watches {
            for read in watch.reads.lock().values() {
                let (_, watches) = reads.entry(read.encode_to_vec()).or_insert_with(|| (read.clone(), Vec::new()));
                watches.push(Arc::downgrade(&watch));
            }
        }
        reads.into_values()
    }

    /// Returns whether each read has changed, or `None` if the long poll has failed.
    async fn send(&self, watch: Vec<WatchedRead>) -> Option<Vec<bool>> {
        let request = Request { namespace: self.namespace.clone(), watch, ..Request::default() };
        let reply = timeout(WATCH_TIMEOUT + TIMEOUT, (self.transport)(request.encode_to_vec().into())).await;
        let Ok((Reply::Results(results), _)) = reply else { return None };
        Some(results.outcomes.into_iter().map(|outcome| outcome.output != Some(Output::Boolean(false))).collect())
    }
}
