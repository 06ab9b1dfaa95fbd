//! Assigns the requests for one component to instances, and retries those that failed through no fault of their own.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{
    Chain, FailureReason, Request, Response,
    call::{GuestResult, Job, Responder},
    context::{ConcurrencyLimit, InFlight, ServerContext},
    lease::{Lease, Leases, Outcome, Termination},
    probe::is_probe,
    replay::ReplayableRequest,
    worker::Worker,
};
use crate::{
    environment::Environment,
    exit::ExitStatus,
    instance::InstanceOptions,
    loader::HttpCode,
    memory::{Evictable, Policy},
};

/// Whether the component works when an instance is reused. Some JavaScript engines, for example, serve one request only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reuse {
    Off,
    Untested,
    Works,
}

/// A running instance that can take another request.
struct Offer {
    leases: Leases,
    jobs: oneshot::Sender<Job>,
}

/// The handler of one HTTP component.
pub(super) struct Handler {
    pub context: Arc<ServerContext>,
    pub environment: Arc<Environment>,
    pub pre: Arc<HttpCode>,
    initial_memory_bytes: u64,
    concurrency: ConcurrencyLimit,
    /// A stack, so that surplus instances stay idle and retire.
    offers: Mutex<Vec<Offer>>,
    reuse: Mutex<Reuse>,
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
        let reuse = if context.options.requests_per_instance.get() > 1 { Reuse::Untested } else { Reuse::Off };
        Arc::new(Self {
            context,
            environment,
            pre,
            initial_memory_bytes,
            concurrency: ConcurrencyLimit::new(),
            offers: Mutex::default(),
            reuse: Mutex::new(reuse),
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
        let may_share = !is_nested && !is_probe(&request);
        let in_flight = context.begin_request()?;

        let queue = async {
            let permit = Arc::new(self.concurrency.acquire(is_nested).await?);
            let admitted = Admitted { request: ReplayableRequest::new(request), chain, in_flight, permit };
            let reused = if may_share { self.reuse_instance(&admitted) } else { None };
            match reused {
                Some(attempt) => Ok((admitted, attempt)),
                None => self.start_instance(&admitted, may_share).await.map(|attempt| (admitted, attempt)),
            }
        };
        let (admitted, mut attempt) = context.wait_in_queue(queue).await?;

        let (was_reuse, mut reuse_failed) = (attempt.is_reuse, false);
        loop {
            let (is_reuse, leases) = (attempt.is_reuse, attempt.lease.leases().clone());
            let reason = match self.finish(attempt).await {
                Ok(response) => {
                    self.update_reuse(is_reuse, reuse_failed && was_reuse);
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
            attempt = context.wait_in_queue(self.start_instance(&admitted, may_share && !reuse_failed)).await?;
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

    fn reuse_instance(&self, admitted: &Admitted) -> Option<Attempt> {
        loop {
            let Offer { leases, jobs } = self.offers.lock().pop()?;
            if !leases.is_reusable() {
                continue;
            }

            let (job, attempt) = admitted.attempt(&leases, Evictable::default(), true);
            if jobs.send(job).is_ok() {
                return Some(attempt);
            }
        }
    }

    async fn start_instance(self: &Arc<Self>, admitted: &Admitted, may_share: bool) -> Result<Attempt, FailureReason> {
        let is_nested = admitted.chain.as_ref().is_some_and(Chain::is_nested);
        let is_reusable = may_share && *self.reuse.lock() != Reuse::Off;
        let evictable = Evictable::default();
        evictable.set(!is_reusable && admitted.request.is_retriable());

        let policy = if is_nested { Policy::NestedRequest } else { Policy::Request(evictable.clone()) };
        let admission = self.context.admit_instance(policy, self.initial_memory_bytes).await;
        let (limiter, slot) = admission.map_err(|error| self.record_error(&error))?;

        let worker = Worker { handler: self.clone(), leases: Leases::new(), is_reusable, _slot: slot };
        let (job, attempt) = admitted.attempt(&worker.leases, evictable, false);
        tokio::spawn(
            worker.run(InstanceOptions { chain: admitted.chain.clone(), ..InstanceOptions::new(limiter) }, job),
        );
        Ok(attempt)
    }

    /// Decides whether to retry in a new instance after a shared one failed, which an earlier or concurrent request may
    /// have caused.
    fn may_retry_alone(&self, reason: FailureReason, request: &ReplayableRequest, is_reuse: bool) -> bool {
        if matches!(reason, FailureReason::Timeout | FailureReason::Cancelled) {
            return false;
        }
        if !is_reuse || *self.reuse.lock() == Reuse::Works {
            return request.is_retriable();
        }

        let is_intact = request.is_intact();
        if !is_intact {
            self.update_reuse(false, true);
        }
        is_intact
    }

    /// Settles an untested reuse, once a reused instance has responded or is to blame for a failure.
    fn update_reuse(&self, reuse_worked: bool, reuse_failed: bool) {
        let mut reuse = self.reuse.lock();
        if *reuse == Reuse::Untested && reuse_worked {
            *reuse = Reuse::Works;
        } else if *reuse == Reuse::Untested && reuse_failed {
            *reuse = Reuse::Off;
            self.offers.lock().clear();
            self.context.container.report("a reused instance failed; each request now gets a new instance");
        }
    }

    /// Offers an instance for another request. Returns `None` if it should retire instead.
    pub fn offer(&self, leases: &Leases) -> Option<oneshot::Receiver<Job>> {
        if *self.reuse.lock() == Reuse::Off || !leases.is_reusable() {
            return None;
        }

        let (jobs, receiver) = oneshot::channel();
        self.offers.lock().push(Offer { leases: leases.clone(), jobs });
        Some(receiver)
    }

    /// Removes the offers of instances that have retired.
    pub fn prune_offers(&self) {
        self.offers.lock().retain(|offer| !offer.jobs.is_closed());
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
