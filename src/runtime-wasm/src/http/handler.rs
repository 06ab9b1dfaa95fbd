//! Assigns the requests for one component to instances, and retries those that failed through no fault of their own.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::{
    sync::{OwnedSemaphorePermit, oneshot},
    time::Instant,
};

use super::{
    Chain, FailureReason, Request, Response,
    call::{GuestResult, Job, Responder},
    context::{ConcurrencyLimit, InFlight, ServerContext},
    lease::{Lease, Leases, Outcome, Termination},
    probe::is_probe,
    replay::ReplayableRequest,
    reuse::{Offer, Reusable, ReusePool},
    worker::{self, Instance},
};
use crate::{
    environment::Environment,
    exit::ExitStatus,
    instance::{InstanceOptions, InstanceState},
    loader::HttpCode,
    memory::{Evictable, Policy},
};

/// The handler of one HTTP component.
pub(super) struct Handler {
    pub context: Arc<ServerContext>,
    pub environment: Arc<Environment>,
    pub pre: Arc<HttpCode>,
    initial_memory_bytes: u64,
    concurrency: ConcurrencyLimit,
    pub reuse: Arc<ReusePool>,
    was_instantiated: AtomicBool,
}

/// A request that has left the queue.
struct Admitted {
    request: ReplayableRequest,
    chain: Option<Chain>,
    in_flight: InFlight,
    permit: Arc<OwnedSemaphorePermit>,
}

/// A request that an instance is working on.
struct Attempt {
    lease: Lease,
    result: oneshot::Receiver<GuestResult>,
    is_reuse: bool,
}

impl Admitted {
    fn attempt(&self, leases: &Leases, evictable: Evictable, is_reuse: bool) -> (Job, Attempt) {
        let (lease, released) = leases.acquire(self.in_flight.clone());
        let (responder, result) = Responder::new(evictable);
        let (in_flight, permit) = (self.in_flight.clone(), self.permit.clone());

        (
            Job { request: self.request.issue(), responder, released, in_flight, permit },
            Attempt { lease, result, is_reuse },
        )
    }
}

impl Handler {
    pub fn new(
        context: Arc<ServerContext>,
        environment: Arc<Environment>,
        pre: Arc<HttpCode>,
        initial_memory_bytes: u64,
    ) -> Arc<Self> {
        Arc::new(Self {
            context,
            environment,
            pre,
            initial_memory_bytes,
            concurrency: ConcurrencyLimit::new(),
            reuse: Arc::default(),
            was_instantiated: AtomicBool::new(false),
        })
    }

    /// Resolves as soon as the guest has started its response. Dropping the future or the body cancels the request.
    pub async fn handle(self: &Arc<Self>, request: Request, chain: Option<Chain>) -> Response {
        self.try_handle(request, chain).await.unwrap_or_else(FailureReason::response)
    }

    async fn try_handle(self: &Arc<Self>, request: Request, chain: Option<Chain>) -> Result<Response, FailureReason> {
        let context = &self.context;
        let is_nested = chain.as_ref().is_some_and(Chain::is_nested);
        let may_share = context.options.requests_per_instance.get() > 1 && !is_nested && !is_probe(&request);
        let (in_flight, queued_at) = (context.begin_request()?, Instant::now());

        let queue = pin!(self.concurrency.acquire(is_nested));
        let permit = Arc::new(context.wait_in_queue(queued_at, queue).await?);
        let admitted = Admitted { request: ReplayableRequest::new(request), chain, in_flight, permit };
        let mut attempt = match may_share.then(|| self.reuse_instance(&admitted)).flatten() {
            Some(attempt) => attempt,
            None => self.start_instance(&admitted, may_share, queued_at).await?,
        };

        let (was_reuse, mut reuse_failed) = (attempt.is_reuse, false);
        loop {
            let (is_reuse, leases) = (attempt.is_reuse, attempt.lease.leases().clone());
            let reason = match self.finish(attempt).await {
                Ok(response) => {
                    if is_reuse {
                        self.reuse.record_success();
                    } else if was_reuse && reuse_failed {
                        self.reuse.record_failure(context);
                    }
                    return Ok(response);
                }
                Err(Termination::Failed(reason)) => Some(reason),
                // The instance retired before it took the request, or was evicted. The oldest request is never evicted.
                Err(Termination::Retired | Termination::Evicted) => None,
            };

            if let Some(reason) = reason {
                // The retry gets an instance of its own, so a request that traps affects others only once.
                if !leases.was_shared() || !self.may_retry_alone(reason, &admitted.request, is_reuse) {
                    return Err(reason);
                }
                reuse_failed = true;
            }
            attempt = self.start_instance(&admitted, may_share && !reuse_failed, Instant::now()).await?;
        }
    }

    /// Waits for the response of one attempt.
    async fn finish(&self, attempt: Attempt) -> Result<Response, Termination> {
        let Attempt { mut lease, result, .. } = attempt;
        let failures = &self.context.failures;

        let response = async {
            match result.await {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(cause)) => Err(Termination::Failed(failures.record(FailureReason::NoResponse, cause))),
                Err(_) => Err(lease.termination().await),
            }
        };
        let result =
            self.context.wait_for_guest(response).await.unwrap_or_else(|reason| Err(Termination::Failed(reason)));

        match result {
            Ok(response) => Ok(lease.attach(response, self.pre.is_p3)),
            Err(termination) => {
                lease.outcome = Outcome::Failed;
                Err(termination)
            }
        }
    }

    fn reuse_instance(self: &Arc<Self>, admitted: &Admitted) -> Option<Attempt> {
        loop {
            match self.reuse.take()? {
                Reusable::Idle(instance) => {
                    let (job, attempt) = admitted.attempt(&instance.leases, Evictable::default(), true);
                    worker::start(self.clone(), instance, job, false);
                    return Some(attempt);
                }
                Reusable::Busy(Offer { leases, jobs }) => {
                    let (job, mut attempt) = admitted.attempt(&leases, Evictable::default(), true);
                    if jobs.send(job).is_ok() {
                        return Some(attempt);
                    }
                    // The offer was withdrawn, and the instance remains usable.
                    attempt.lease.outcome = Outcome::Completed;
                }
            }
        }
    }

    async fn start_instance(
        self: &Arc<Self>,
        admitted: &Admitted,
        may_share: bool,
        queued_at: Instant,
    ) -> Result<Attempt, FailureReason> {
        let context = &self.context;
        let is_nested = admitted.chain.as_ref().is_some_and(Chain::is_nested);
        let is_reusable = may_share && self.reuse.is_enabled();
        let evictable = Evictable::default();
        evictable.set(!is_reusable && admitted.request.is_retriable());

        let policy = if is_nested { Policy::NestedRequest } else { Policy::Request(evictable.clone()) };
        let admission = pin!(async {
            context.admit_instance(policy, self.initial_memory_bytes).await.map_err(|error| self.record_error(&error))
        });
        let (limiter, slot) = context.wait_in_queue(queued_at, admission).await?;

        let options = InstanceOptions { chain: admitted.chain.clone(), ..InstanceOptions::new(limiter) };
        let store = InstanceState::new_store(&self.environment, options).map_err(|error| self.record_error(&error))?;
        let instance =
            Instance::new(store, slot, if is_reusable { context.options.requests_per_instance.get() } else { 1 });

        let (job, attempt) = admitted.attempt(&instance.leases, evictable, false);
        worker::start(self.clone(), instance, job, is_nested);
        Ok(attempt)
    }

    /// Decides whether to retry in a new instance after a shared one failed, which an earlier or concurrent request may
    /// have caused.
    fn may_retry_alone(&self, reason: FailureReason, request: &ReplayableRequest, is_reuse: bool) -> bool {
        if matches!(reason, FailureReason::Timeout | FailureReason::Cancelled) {
            return false;
        }
        if !is_reuse || self.reuse.has_worked() {
            return request.is_retriable();
        }

        let is_intact = request.is_intact();
        if !is_intact {
            self.reuse.record_failure(&self.context);
        }
        is_intact
    }

    pub fn mark_instantiated(&self) {
        self.was_instantiated.store(true, Ordering::Relaxed);
    }

    /// Records the failure of an instance. If the component has never been instantiated, the container exits, unless the
    /// cause is load.
    pub fn record_error(&self, error: &wasmtime::Error) -> FailureReason {
        let reason = self.context.failures.record_error(error);
        if reason != FailureReason::Overloaded && !self.was_instantiated.load(Ordering::Relaxed) {
            self.context.fatal.get_or_init(|| ExitStatus::from_error(error));
            self.context.drain.cancel();
        }
        reason
    }
}
