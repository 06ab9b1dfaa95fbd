//! Assigns the requests for one component to instances, and retries those that failed through no fault of their own.

use std::{num::NonZeroU32, pin::pin, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use super::{
    Chain, Request, Response,
    call::Job,
    exchange, failure_response,
    lease::{Lease, Leases, Outcome, Termination},
    live::SocketEvent,
    offers::{Offer, Offers},
    probe::{self, is_probe},
    replay::ReplayableRequest,
    streams::{Occupancy, StartedRequest},
    worker,
};
use crate::{
    container::spec::HttpOptions,
    loader::HandlerCode,
    memory::{Evictable, Policy},
    trigger::invocation::{Assignment, Callee, FailureReason, InFlight, Origin, RequestClass, Reuse},
};

/// How long a probe waits for a pooled instance before it gets one of its own.
const PROBE_POOL_WAIT: Duration = Duration::from_millis(250);

/// The handler of one HTTP component.
pub(super) struct Handler {
    pub callee: Callee,
    pub code: Arc<HandlerCode>,
    pub offers: Offers,
    pub concurrent_requests_per_instance: NonZeroU32,
}

/// A request that has a concurrency permit.
struct Admitted {
    request: ReplayableRequest,
    class: RequestClass,
    chain: Option<Chain>,
    origin: Origin,
    in_flight: InFlight,
    occupancy: Occupancy,
}

/// A request that an instance is working on.
struct Attempt {
    lease: Lease,
    is_reuse: bool,
}

impl Admitted {
    fn attempt(&self, leases: &Leases, evictable: Option<Evictable>, is_reuse: bool) -> (Job, Attempt) {
        let (responder, receiver) = exchange::channel(evictable);
        let lease = leases.acquire(receiver, self.in_flight.clone());
        let in_flight = self.in_flight.clone();
        let occupancy = self.occupancy.clone();

        (Job { request: self.request.issue(), responder, in_flight, occupancy }, Attempt { lease, is_reuse })
    }
}

impl Handler {
    pub fn new(callee: Callee, code: Arc<HandlerCode>, options: &HttpOptions) -> Arc<Self> {
        Arc::new(Self {
            callee,
            code,
            offers: Offers::default(),
            concurrent_requests_per_instance: options.concurrent_requests_per_instance,
        })
    }

    /// Resolves as soon as the guest has started its response. Dropping the future or the body cancels the request.
    pub async fn handle(self: &Arc<Self>, request: Request, chain: Option<Chain>) -> Response {
        self.try_handle(request, chain).await.unwrap_or_else(failure_response)
    }

    /// Queues the request, and then attempts it until it has a response or a failure that is its own.
    ///
    /// ```text
    ///   queued ──► attempt in a reused or new instance ──► response
    ///                ▲     ├ instance retired or evicted ─────────────► retry ─┐
    ///                │     ├ shared instance failed ──────────► retry alone ───┤
    ///                │     └ any other failure ──► error                       │
    ///                └──────────────── another instance ◄──────────────────────┘
    /// ```
    async fn try_handle(self: &Arc<Self>, request: Request, chain: Option<Chain>) -> Result<Response, FailureReason> {
        let invoker = &self.callee.invoker;
        let origin = probe::origin(&request, chain.as_ref());
        // An instance keeps the memory policy of its first request, so a nested call needs its own.
        let reuse = self.callee.reuse().filter(|_| origin != Origin::Nested);
        let class = RequestClass { is_probe: is_probe(&request), has_priority: origin == Origin::Kubelet };

        // Queued. The request keeps its permit and its in-flight marker across all attempts, so a retry is not admitted twice.
        let in_flight = match request.extensions().get::<SocketEvent>() {
            Some(SocketEvent) => invoker.begin_request()?,
            None => invoker.begin_http_request(origin)?,
        };
        let queued_at = Instant::now();
        let queue = pin!(self.callee.acquire_permit(origin));
        let occupancy = Occupancy::new(invoker.wait_in_queue(queued_at, queue).await?);
        let admitted =
            Admitted { request: ReplayableRequest::new(request), class, chain, origin, in_flight, occupancy };

        // The wait for an instance has the same queue timeout.
        let mut attempt = self.start(&admitted, reuse, queued_at).await?;

        let first_was_reuse = attempt.is_reuse;
        let mut shared_instance_failed = false;
        loop {
            let is_reuse = attempt.is_reuse;
            let leases = attempt.lease.leases().clone();
            match self.finish(attempt).await {
                Ok(response) => {
                    match reuse {
                        // The component supports reuse, so no later failure disables it.
                        Some(reuse) if is_reuse => reuse.record_success(),
                        // The same request failed in a reused instance and succeeded in a new one, so reuse was the cause.
                        Some(reuse) if first_was_reuse && shared_instance_failed => reuse.record_failure(),
                        _ => {}
                    }
                    let started = StartedRequest {
                        handler: self,
                        head: admitted.request.head(),
                        origin,
                        occupancy: &admitted.occupancy,
                        leases: &leases,
                    };
                    return started.admit(response);
                }
                Err(Termination::Failed(reason)) => {
                    // A request that had the instance to itself caused the failure, and would cause it again.
                    let was_shared = is_reuse || leases.was_shared();
                    if !was_shared || !may_retry_alone(reason, &admitted.request, reuse.filter(|_| is_reuse)) {
                        return Err(reason);
                    }
                    // The retry gets an instance of its own, so a request that traps affects others only once, and its next failure
                    // is final.
                    shared_instance_failed = true;
                }
                // The instance retired before it took the request, or was evicted, which happens only to a request that can be
                // repeated. The oldest request is never evicted, so these retries end.
                Err(Termination::Retired | Termination::Evicted) => {}
            }

            // The queue timeout restarts, because the time since `queued_at` includes the previous attempt.
            attempt = self.start(&admitted, reuse.filter(|_| !shared_instance_failed), Instant::now()).await?;
        }
    }

    /// Waits for the response of one attempt.
    async fn finish(&self, attempt: Attempt) -> Result<Response, Termination> {
        let mut lease = attempt.lease;
        let invoker = &self.callee.invoker;

        let response = async {
            match lease.receiver.receive().await {
                Some(Ok(response)) => Ok(response),
                Some(Err(cause)) => Err(Termination::Failed(invoker.failures.record(FailureReason::NoResponse, cause))),
                None => Err(lease.termination().await),
            }
        };
        let result = invoker.wait_for_guest(response).await.unwrap_or_else(|reason| Err(Termination::Failed(reason)));

        match result {
            Ok(response) => Ok(lease.attach(response, self.code.is_http_p3())),
            Err(termination) => {
                lease.outcome = Outcome::Failed;
                Err(termination)
            }
        }
    }

    /// Waits for an instance, and starts the request in it. Without `reuse`, the request has the instance to itself.
    async fn start(
        self: &Arc<Self>,
        admitted: &Admitted,
        reuse: Option<&Reuse>,
        queued_at: Instant,
    ) -> Result<Attempt, FailureReason> {
        let invoker = &self.callee.invoker;
        let Some(reuse) = reuse else {
            let evictable = Evictable::default();
            evictable.set(admitted.request.is_retriable());
            let queue = pin!(self.callee.single_use_instance(admitted.origin.policy(evictable.clone())));
            return Ok(self.start_in(invoker.wait_in_queue(queued_at, queue).await?, admitted, Some(evictable)));
        };

        let queue = pin!(self.callee.pooled_instance(reuse, admitted.class));
        // The head of the queue is no help while all instances have long requests.
        let reserved = async {
            sleep(PROBE_POOL_WAIT).await;
            Box::pin(self.callee.single_use_instance(Policy::Priority)).await
        };
        tokio::select! {
            biased;
            attempt = self.join_running_instance(admitted), if self.code.is_http_p3() => Ok(attempt),
            assignment = invoker.wait_in_queue(queued_at, queue) => Ok(self.start_in(assignment?, admitted, None)),
            assignment = reserved, if admitted.class.has_priority => Ok(self.start_in(assignment?, admitted, None)),
        }
    }

    fn start_in(
        self: &Arc<Self>,
        mut assignment: Assignment,
        admitted: &Admitted,
        evictable: Option<Evictable>,
    ) -> Attempt {
        assignment.state().http_hooks.set_chain(admitted.chain.clone());
        assignment.has_priority = admitted.class.has_priority;
        let leases = Leases::new();
        let (job, attempt) = admitted.attempt(&leases, evictable, assignment.is_reuse());
        worker::start(self.clone(), assignment, leases, job, admitted.origin == Origin::Nested);
        attempt
    }

    async fn join_running_instance(&self, admitted: &Admitted) -> Attempt {
        loop {
            let Offer { leases, jobs } = self.offers.take().await;
            let (job, mut attempt) = admitted.attempt(&leases, None, true);
            if jobs.send(job).is_ok() {
                return attempt;
            }
            // The offer was withdrawn, and the instance remains usable.
            attempt.lease.outcome = Outcome::Completed;
        }
    }
}

/// Decides whether to retry in a new instance after a shared one failed, which an earlier or concurrent request may have caused.
/// `reuse` is set unless the request was the instance's first.
fn may_retry_alone(reason: FailureReason, request: &ReplayableRequest, reuse: Option<&Reuse>) -> bool {
    if matches!(reason, FailureReason::Timeout | FailureReason::Cancelled) {
        return false;
    }
    let Some(unproven) = reuse.filter(|reuse| !reuse.has_worked()) else { return request.is_retriable() };

    let is_intact = request.is_intact();
    if !is_intact {
        unproven.record_failure();
    }
    is_intact
}
