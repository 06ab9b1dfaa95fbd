//! The state that all handlers of a container share, and the queue in front of each.

use std::{
    future::pending,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, sleep_until},
};
use tokio_util::{
    sync::CancellationToken,
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};

use super::{
    HttpStats,
    failures::{FailureReason, Failures},
    latency::LatencyHistogram,
};
use crate::{
    environment::ContainerResources,
    exit::ExitStatus,
    memory::{GrowError, Limiter, Policy},
    spec::HttpOptions,
};

/// Maximum running requests per component. Further requests queue.
const CONCURRENCY_MAX: usize = 256;
/// Maximum queued and running requests per container. Further requests get 503.
const IN_FLIGHT_MAX: usize = 8192;
/// A request that has not started by then gets 503.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// Counts a request as in flight until its last clone is dropped.
pub(super) type InFlight = Arc<TaskTrackerToken>;

/// The state of a container's HTTP server.
pub(super) struct ServerContext {
    pub container: Arc<ContainerResources>,
    pub options: HttpOptions,
    pub failures: Failures,
    pub in_flight: TaskTracker,
    /// Requests received, without probes.
    pub requests: AtomicU64,
    /// Those of them that arrived through memory instead of TCP.
    pub local_requests: AtomicU64,
    /// The time until the head of the response, without probes.
    pub latency: LatencyHistogram,
    /// When the latest request arrived that was not a probe.
    pub last_request: Mutex<Option<Instant>>,
    /// Stops accepting connections. It is a child of `kill`.
    pub drain: CancellationToken,
    /// Terminates all instances.
    pub kill: CancellationToken,
    /// The container's exit status, if a component cannot be instantiated.
    pub fatal: OnceLock<ExitStatus>,
}

impl ServerContext {
    pub fn new(container: Arc<ContainerResources>, options: HttpOptions, kill: &CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            failures: Failures::new(container.clone()),
            container,
            options,
            in_flight: TaskTracker::new(),
            requests: AtomicU64::new(0),
            local_requests: AtomicU64::new(0),
            latency: LatencyHistogram::default(),
            last_request: Mutex::new(None),
            drain: kill.child_token(),
            kill: kill.clone(),
            fatal: OnceLock::new(),
        })
    }

    pub fn stats(&self) -> HttpStats {
        HttpStats {
            requests: self.requests.load(Ordering::Relaxed),
            local_requests: self.local_requests.load(Ordering::Relaxed),
            in_flight: self.in_flight.len() as u64,
            failures: self.failures.counts(),
        }
    }

    /// Records the arrival of a request that is not a probe, and returns its time.
    pub fn count_request(&self) -> Instant {
        let now = Instant::now();
        self.requests.fetch_add(1, Ordering::Relaxed);
        *self.last_request.lock() = Some(now);
        now
    }

    /// Registers a new request, unless the queue is full.
    pub fn begin_request(&self) -> Result<InFlight, FailureReason> {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            let cause = format_args!("{IN_FLIGHT_MAX} requests are already in flight");
            return Err(self.failures.record(FailureReason::Overloaded, cause));
        }
        Ok(Arc::new(self.in_flight.token()))
    }

    /// Bounds the time that a request has spent in queues since `queued_at`.
    pub async fn wait_in_queue<T>(
        &self,
        queued_at: Instant,
        queue: impl Future<Output = Result<T, FailureReason>>,
    ) -> Result<T, FailureReason> {
        let expired = async {
            match self.kill.run_until_cancelled(sleep_until(queued_at + QUEUE_TIMEOUT)).await {
                Some(()) => {
                    let cause = format_args!("no memory or instance became free within {QUEUE_TIMEOUT:?}");
                    self.failures.record(FailureReason::Overloaded, cause)
                }
                None => FailureReason::Cancelled,
            }
        };

        let admitted = race(queue, expired).await??;
        if self.kill.is_cancelled() { Err(FailureReason::Cancelled) } else { Ok(admitted) }
    }

    /// Bounds the time until the guest starts its response.
    pub async fn wait_for_guest<T>(&self, response: impl Future<Output = T>) -> Result<T, FailureReason> {
        let expired = async {
            let Some(timeout) = self.options.request_timeout else { return pending().await };
            sleep(timeout).await;
            self.failures.record(FailureReason::Timeout, format_args!("no response within {timeout:?}"))
        };
        race(response, expired).await
    }

    /// Waits for the memory of a new instance, and then for a slot of the node.
    pub async fn admit_instance(
        &self,
        policy: Policy,
        initial_bytes: u64,
    ) -> wasmtime::Result<(Limiter, OwnedSemaphorePermit)> {
        let account = self.container.memory.open_account(policy);
        let slot_bytes = self.container.runtime.pool.slot_bytes;
        let limiter = Limiter::admit(account, initial_bytes, slot_bytes).await.map_err(GrowError::into_trap)?;
        Ok((limiter, self.container.runtime.slots.clone().acquire_owned().await?))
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

/// Limits the running requests of one component.
pub(super) struct ConcurrencyLimit {
    external: Arc<Semaphore>,
    /// Calls from other components have their own permits, since their callers hold one each.
    nested: Arc<Semaphore>,
}

impl ConcurrencyLimit {
    pub fn new() -> Self {
        Self { external: Arc::new(Semaphore::new(CONCURRENCY_MAX)), nested: Arc::new(Semaphore::new(CONCURRENCY_MAX)) }
    }

    pub async fn acquire(&self, is_nested: bool) -> Result<OwnedSemaphorePermit, FailureReason> {
        let permits = if is_nested { &self.nested } else { &self.external };
        permits.clone().acquire_owned().await.map_err(|_closed| FailureReason::Overloaded)
    }
}
