//! The state that all event-driven triggers of a container share.

use std::{
    future::pending,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::{
    sync::CancellationToken,
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};

use super::{
    Origin,
    backlog::Backlog,
    failures::{FailureReason, Failures},
    latency::LatencyHistogram,
    streams::Streams,
};
use crate::container::{
    environment::ContainerResources,
    exit::{self, ExitStatus},
    spec::HttpOptions,
};
use crate::http::live::LiveStats;

/// Maximum queued and running requests per container, without streams. Further requests fail as [`FailureReason::Overloaded`].
const IN_FLIGHT_MAX: usize = 8192;
/// A request that has not started by then fails as [`FailureReason::Overloaded`].
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// Request statistics of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpStats {
    /// The number of requests received since the container started, without probes.
    pub requests: u64,
    /// The number of them that a guest on this node sent through memory.
    pub local_requests: u64,
    /// Requests that are queued or running, including any work that the guest does after its response.
    pub in_flight: u64,
    /// The number of failed requests since the container started.
    pub failures: [(FailureReason, u64); FailureReason::ALL.len()],
    /// The number of 5xx responses that the guest itself returned, without those to probes.
    pub server_errors: u64,
    /// `None` unless a message trigger has counted them.
    pub dead_letters: Option<DeadLetterStats>,
    /// `None` unless the container has held a connection.
    pub live: Option<LiveStats>,
}

/// The dead letters of a container's whole workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterStats {
    /// The number of messages.
    pub count: u64,
    /// Their total size.
    pub bytes: u64,
}

/// Counts a request as in flight until its last clone is dropped.
pub(crate) type InFlight = Arc<TaskTrackerToken>;

/// The request limits, metrics and shutdown state of one container.
pub(crate) struct Invoker {
    pub container: Arc<ContainerResources>,
    /// The limit on the time until the guest responds.
    pub request_timeout: Option<Duration>,
    /// The limit on the time until the handler of a message or timer returns.
    pub(super) handler_timeout: Option<Duration>,
    /// How long a guest may keep running after its client has disconnected.
    pub disconnect_grace: Duration,
    pub(super) requests_per_instance: u32,
    pub failures: Failures,
    /// The time until the guest responds, without probes.
    pub latency: LatencyHistogram,
    pub streams: Streams,
    backlog: Backlog,
    /// Makes the triggers stop taking events. It is a child of `kill`.
    pub drain: CancellationToken,
    /// Terminates all instances.
    pub kill: CancellationToken,
    in_flight: TaskTracker,
    /// Requests received, without probes.
    requests: Arc<AtomicU64>,
    /// The container's exit status, if a component cannot be instantiated.
    fatal: OnceLock<ExitStatus>,
}

impl Invoker {
    pub fn new(container: Arc<ContainerResources>, options: &HttpOptions, kill: &CancellationToken) -> Arc<Self> {
        let requests = Arc::<AtomicU64>::default();
        Arc::new(Self {
            failures: Failures::new(container.clone(), requests.clone()),
            container,
            request_timeout: options.request_timeout,
            handler_timeout: options.handler_timeout,
            disconnect_grace: options.disconnect_grace,
            requests_per_instance: options.requests_per_instance.get(),
            latency: LatencyHistogram::default(),
            streams: Streams::default(),
            backlog: Backlog::default(),
            drain: kill.child_token(),
            kill: kill.clone(),
            in_flight: TaskTracker::new(),
            requests,
            fatal: OnceLock::new(),
        })
    }

    /// Returns the statistics without `local_requests`, which the HTTP server counts.
    pub fn stats(&self) -> HttpStats {
        HttpStats {
            requests: self.requests.load(Ordering::Relaxed),
            local_requests: 0,
            in_flight: self.in_flight.len() as u64,
            failures: self.failures.counts(),
            server_errors: self.failures.server_errors(),
            dead_letters: *self.container.dead_letters.lock(),
            live: self.container.live.stats(),
        }
    }

    /// Records the arrival of a request that is not a probe, and returns its time.
    pub fn count_request(&self) -> Instant {
        self.requests.fetch_add(1, Ordering::Relaxed);
        Instant::now()
    }

    /// Registers a new request, unless the queue is full.
    pub fn begin_request(&self) -> Result<InFlight, FailureReason> {
        if self.in_flight.len() >= IN_FLIGHT_MAX + self.streams.open() {
            let cause = format_args!("{IN_FLIGHT_MAX} requests are already in flight");
            return Err(self.failures.record(FailureReason::Overloaded, cause));
        }
        Ok(Arc::new(self.in_flight.token()))
    }

    /// Registers an HTTP request for a guest. Unlike a trigger, a client can be told to come back later.
    pub fn begin_http_request(&self, origin: Origin) -> Result<InFlight, FailureReason> {
        match origin {
            Origin::Kubelet => Ok(Arc::new(self.in_flight.token())),
            Origin::External if self.backlog.is_full() => {
                Err(self.failures.record(FailureReason::Overloaded, "requests arrive faster than the app serves them"))
            }
            Origin::External | Origin::Nested => self.begin_request(),
        }
    }

    /// Returns whether requests are waiting for what others hold, and not only for a moment.
    pub fn is_contended(&self) -> bool {
        self.backlog.is_standing() || self.container.memory.waiters() > 0
    }

    /// Bounds the time that a request has spent in queues since `queued_at`.
    pub async fn wait_in_queue<T>(
        &self,
        queued_at: Instant,
        queue: impl Future<Output = Result<T, FailureReason>>,
    ) -> Result<T, FailureReason> {
        let mut queued = None;
        let expired = async {
            queued = Some(self.backlog.enter());
            match self.kill.run_until_cancelled(sleep_until(queued_at + QUEUE_TIMEOUT)).await {
                Some(()) => {
                    let cause = format_args!("no memory or instance became free within {QUEUE_TIMEOUT:?}");
                    self.failures.record(FailureReason::Overloaded, cause)
                }
                None => FailureReason::Cancelled,
            }
        };

        let admitted = race(queue, expired).await??;
        if let Some(queued) = queued {
            queued.depart();
        }
        if self.kill.is_cancelled() { Err(FailureReason::Cancelled) } else { Ok(admitted) }
    }

    /// Bounds the time until the guest starts its response.
    pub fn wait_for_guest<T>(
        &self,
        response: impl Future<Output = T>,
    ) -> impl Future<Output = Result<T, FailureReason>> {
        self.wait_within(self.request_timeout, response)
    }

    pub(super) async fn wait_within<T>(
        &self,
        timeout: Option<Duration>,
        response: impl Future<Output = T>,
    ) -> Result<T, FailureReason> {
        let expired = async {
            let Some(timeout) = timeout else { return pending().await };
            sleep(timeout).await;
            self.failures.record(FailureReason::Timeout, format_args!("no response within {timeout:?}"))
        };
        race(response, expired).await
    }

    /// Drains all triggers, and makes `status` the container's exit status unless it has failed before.
    pub(super) fn fail_container(&self, status: ExitStatus) {
        self.fatal.get_or_init(|| status);
        self.drain.cancel();
    }

    /// Returns whether the container drains because of [`Self::fail_container`].
    pub fn has_failed(&self) -> bool {
        self.fatal.get().is_some()
    }

    /// Waits for the requests in flight, and returns the container's exit status. A trigger calls this once [`Self::drain`] is
    /// cancelled and it has stopped taking events.
    pub async fn finish(&self) -> ExitStatus {
        if let Some(status) = self.fatal.get() {
            return status.clone();
        }

        self.in_flight.close();
        // Boxed, because this future is a part of every idle container's task.
        Box::pin(self.kill.run_until_cancelled(self.in_flight.wait())).await;
        // A kill ends the requests too, possibly before this task sees it.
        if self.kill.is_cancelled() {
            ExitStatus::new(exit::KILLED, "killed at the end of its grace period")
        } else {
            self.container.flush_telemetry().await;
            ExitStatus::new(0, "")
        }
    }
}

/// Runs `work` until `failure` resolves. If `work` is ready at once, `failure` is never polled, and so starts no timer.
async fn race<T, E>(work: impl Future<Output = T>, failure: impl Future<Output = E>) -> Result<T, E> {
    tokio::select! {
        biased;
        output = work => Ok(output),
        error = failure => Err(error),
    }
}
