//! A container's dead letters: it parks messages whose handler has failed, and retries them with a growing delay.
//!
//! Every replica parks messages and keeps an index of the letters. The one that holds a lease retries them (`retry`). Delays are kept
//! in its memory, so a letter that keeps failing causes no write, and a new Pod retries everything at once.
//! [`guest_data_client::dead_letters`] has the stored form.

mod retry;

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use async_trait::async_trait;
use component_base::SharedClock;
use guest_data_client::{
    dead_letters::{DeadLetters, Letter, LetterKey, Versions},
    keyvalue::Error,
};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{Message, Replica};
use crate::{
    ContainerContext, Host,
    keyvalue::{Holder, Leases, RELEASE_TIMEOUT, RENEW_INTERVAL},
};

const LEASES: &str = "dead-letters/leases";
/// The delay before a letter's first retry, and the least between two listings.
const FIRST_DELAY: Duration = Duration::from_millis(250);
const LISTING_DELAY_MAX: Duration = Duration::from_secs(1);
/// A full store lets letters be removed, but not the counters be incremented.
const RELIST_INTERVAL: Duration = Duration::from_secs(60);
const ERROR_BYTES_MAX: usize = 512;

/// The Pod's settings for failing messages.
#[derive(Debug, Clone, Copy)]
pub struct RetryPolicy {
    /// The limit on a message's failed calls.
    pub attempts: Option<u32>,
    /// The limit on concurrent retries.
    pub concurrency: usize,
    /// The limit on the size of the workload's letters.
    pub quota_bytes: u64,
}

/// The trigger that received a message.
#[derive(Debug, Clone)]
pub struct Origin {
    /// The trigger's type.
    pub trigger: &'static str,
    /// The topic filter, subject or channel.
    pub filter: String,
    /// The Spin component's ID, or empty.
    pub component: String,
}

/// A failed call of a handler.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The guest's error, or the kind of its trap. See [`Failure::truncate`].
    pub error: String,
    /// Whether the guest has stated that a retry would fail too.
    pub is_permanent: bool,
    /// `false` if the handler was not at fault, as when the container is overloaded or killed.
    pub is_attempt: bool,
}

/// The container's side of [`DeadLetterQueue::run`].
#[async_trait]
pub trait Handlers: Sync {
    /// Returns the container's message triggers.
    fn origins(&self) -> Vec<&Origin>;

    /// Calls the handler of the trigger at `index` in [`Self::origins`].
    async fn call(&self, index: usize, message: &Message) -> Result<(), Failure>;

    /// Receives the number and size of the workload's letters.
    fn report_usage(&self, count: u64, bytes: u64);
}

/// The reason that a message was not parked.
#[derive(Debug, thiserror::Error)]
pub enum ParkError {
    /// The workload has reached its quota.
    #[error("quota of {0} bytes exceeded; retry or purge dead letters, or raise coracle.dev/dead-letter-quota")]
    Quota(u64),
    /// The write failed.
    #[error(transparent)]
    Store(#[from] Error),
}

impl ParkError {
    /// Whether no server could be reached.
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Store(Error::Unavailable(_) | Error::UnknownOutcome(_)))
    }
}

/// A message that is to be parked. Parking it again with the same failure replaces the earlier copy, if that was written.
pub struct FailedMessage<'a> {
    /// The trigger.
    pub origin: &'a Origin,
    /// The content.
    pub message: &'a Message,
    /// The latest failure.
    pub failure: Failure,
    /// The calls that count against [`RetryPolicy::attempts`].
    pub attempts: u32,
    id: String,
    failed_at: Timestamp,
}

/// The dead letters of one container.
pub struct DeadLetterQueue {
    /// The Pod's settings.
    pub policy: RetryPolicy,
    store: DeadLetters,
    leases: Leases,
    host: Arc<dyn Host>,
    clock: SharedClock,
    workload: String,
    consumer: String,
    index: Mutex<Index>,
    /// Wakes the refresh of the index.
    parked: Notify,
    /// Wakes the retries.
    refreshed: Notify,
}

#[derive(Default)]
struct Index {
    /// The letters of this consumer.
    letters: BTreeMap<LetterKey, Schedule>,
    /// The size of the workload's letters. It lags behind the writes of other replicas.
    bytes: u64,
    /// Increases when the user resets the schedules.
    generation: u64,
    has_lease: bool,
}

#[derive(Clone, Copy)]
struct Schedule {
    failures: u32,
    /// `None` if retries have stopped.
    due: Option<Instant>,
}

/// The state of [`DeadLetterQueue::refresh`].
struct Refreshed {
    versions: Versions,
    count: usize,
    listed_at: Instant,
}

impl RetryPolicy {
    /// Whether a message gets no further call after `failure`, which was its last of `attempts`.
    pub fn stops_after(&self, failure: &Failure, attempts: u32) -> bool {
        failure.is_permanent || self.attempts.is_some_and(|limit| attempts >= limit)
    }
}

impl Failure {
    /// Shortens a guest's error to the length that a letter and an Event hold.
    pub fn truncate(mut error: String) -> String {
        error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
        error
    }
}

impl DeadLetterQueue {
    /// Creates the queue. It does not connect yet.
    pub fn new(context: &ContainerContext<'_>, replica: &Replica, host: Arc<dyn Host>, policy: RetryPolicy) -> Self {
        let leases = Leases::new(context, context.pod_name.to_owned(), &replica.container, replica.clock.clone());
        Self {
            policy,
            store: DeadLetters(leases.backend.client.clone()),
            leases,
            host,
            clock: replica.clock.clone(),
            workload: replica.workload.clone(),
            consumer: replica.consumer(),
            index: Mutex::default(),
            parked: Notify::new(),
            refreshed: Notify::new(),
        }
    }

    /// Records the first failure of `message`.
    pub fn first_failure<'a>(&self, origin: &'a Origin, message: &'a Message, failure: Failure) -> FailedMessage<'a> {
        let failed_at = self.clock.now();
        let id = format!("{:013x}{:07x}", failed_at.as_microsecond(), uuid::Uuid::new_v4().as_fields().0 >> 4);
        FailedMessage { origin, message, attempts: failure.is_attempt.into(), failure, id, failed_at }
    }

    /// Whether the store has been unavailable for a while.
    pub fn is_in_outage(&self) -> bool {
        self.leases.is_in_outage()
    }

    /// Stores a message durably.
    ///
    /// # Errors
    /// Fails if the message must not be acknowledged.
    pub async fn park(&self, failed: &FailedMessage<'_>) -> Result<(), ParkError> {
        let FailedMessage { origin, message, failure, attempts, id, failed_at } = failed;
        let letter = Letter {
            trigger: origin.trigger.to_owned(),
            filter: origin.filter.clone(),
            component: origin.component.clone(),
            topic: message.topic.clone(),
            reply_to: message.reply_to.clone(),
            traceparent: message.parent.map(|parent| parent.to_string()),
            parked_at: failed_at.as_second(),
            error: failure.error.clone(),
            attempts: *attempts,
            is_stopped: self.policy.stops_after(failure, *attempts),
            payload_bytes: message.payload.len() as u64,
            ..Letter::default()
        };
        let bytes = letter.size();
        let key = LetterKey { workload: self.workload.clone(), consumer: self.consumer.clone(), id: id.clone(), bytes };

        self.reserve(bytes)?;
        if let Err(error) = self.store.put(&key, letter, &message.payload).await {
            self.unreserve(bytes);
            return Err(error.into());
        }
        self.parked.notify_one();
        Ok(())
    }

    /// Retries letters until `stop`, and lets the running handlers finish.
    pub async fn run(&self, handlers: &dyn Handlers, stop: &CancellationToken) {
        tokio::select! {
            never = self.refresh_on_change(handlers) => match never {},
            () = self.retry_until(handlers, stop) => {}
        }
        if self.index.lock().has_lease {
            let _ = timeout(RELEASE_TIMEOUT, self.release_lease()).await;
        }
    }

    fn reserve(&self, bytes: u64) -> Result<(), ParkError> {
        let mut index = self.index.lock();
        let total = index.bytes.saturating_add(bytes);
        if total > self.policy.quota_bytes {
            return Err(ParkError::Quota(self.policy.quota_bytes));
        }
        index.bytes = total;
        Ok(())
    }

    fn unreserve(&self, bytes: u64) {
        let mut index = self.index.lock();
        index.bytes = index.bytes.saturating_sub(bytes);
    }

    async fn refresh_on_change(&self, handlers: &dyn Handlers) -> Infallible {
        let watch = &self.leases.watch;
        let mut state = Refreshed { versions: Versions::default(), count: 0, listed_at: Instant::now() };
        handlers.report_usage(0, 0);
        loop {
            let changed = watch.changed();
            let started_at = Instant::now();
            match self.refresh(&mut state, handlers).await {
                Ok(()) if state.count == 0 => {}
                Ok(()) => watch.invalidate_at(state.listed_at + RELIST_INTERVAL),
                Err(error) => {
                    tracing::debug!(%error, "failed to list dead letters");
                    watch.invalidate_at(Instant::now() + RENEW_INTERVAL);
                }
            }
            let cost = started_at.elapsed();
            self.update_lease().await;
            self.refreshed.notify_one();

            tokio::select! {
                () = changed => {}
                () = self.parked.notified() => {}
            }
            // This spaces the listings of a burst, which get longer as it goes on.
            sleep(cost.clamp(FIRST_DELAY, LISTING_DELAY_MAX)).await;
        }
    }

    async fn refresh(&self, state: &mut Refreshed, handlers: &dyn Handlers) -> Result<(), Error> {
        let versions = Versions::read(&self.leases.watch, &self.workload).await?;
        if versions == state.versions && (state.count == 0 || state.listed_at.elapsed() < RELIST_INTERVAL) {
            return Ok(());
        }

        let keys = self.store.list(Some(&self.workload)).await?;
        let bytes = keys.iter().fold(0, |sum: u64, key| sum.saturating_add(key.bytes));
        handlers.report_usage(keys.len() as u64, bytes);
        state.count = keys.len();
        state.listed_at = Instant::now();

        let mut index = self.index.lock();
        if versions.retries != state.versions.retries {
            index.letters.clear();
            index.generation += 1;
        }
        let new = Schedule { failures: 1, due: Some(state.listed_at) };
        let own = keys.into_iter().filter(|key| key.consumer == self.consumer);
        let letters = own.map(|key| (index.letters.get(&key).copied().unwrap_or(new), key));
        index.letters = letters.map(|(schedule, key)| (key, schedule)).collect();
        index.bytes = bytes;
        state.versions = versions;
        Ok(())
    }

    /// Holds the lease only while there is something to retry.
    async fn update_lease(&self) {
        let is_needed = self.index.lock().letters.values().any(|schedule| schedule.due.is_some());
        let had_lease = self.index.lock().has_lease;
        let has_lease = if !is_needed {
            if had_lease {
                self.release_lease().await;
            }
            false
        } else {
            match self.leases.get(LEASES, &self.lease_key(), ()).await {
                // A full store rejects the lease, and only retries can free it.
                Ok(lease) if lease.holder != Holder::Other => self.leases.hold(&lease).await.unwrap_or(true),
                Ok(_) | Err(_) => false,
            }
        };
        self.index.lock().has_lease = has_lease;
    }

    async fn release_lease(&self) {
        if let Ok(lease) = self.leases.get(LEASES, &self.lease_key(), ()).await {
            let _ = self.leases.delete(&lease).await;
        }
    }

    fn lease_key(&self) -> String {
        format!("{}/{}", self.workload, self.consumer)
    }
}
