//! Forwarding to a Service's endpoints, with retries and timeouts.
//!
//! A request is retried, on another endpoint if there is one, when the connection could not be opened, when the backend provably did
//! not process it, or when it is idempotent and the connection closed, or the node became unreachable, before any response.

use std::{future, net::SocketAddr, time::Duration};

use component_base::Backoff;
use http::{Response, header, request::Parts};
use ingress_config::BackendProtocol;
use node_peers::Outage;
use service_traffic::{Activation, RequestGuard};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{Payload, ProxyError, RequestBody, headers};
use crate::{
    Shared,
    downstream::Client,
    routing::{Route, Timeouts},
    upstream::{Attempt, AttemptError, Availability, Upstream, http1, http2},
};

/// The limit on sending a request again. A request that crashes its backend must not take down every replica.
const MAX_RESENDS: u32 = 2;
/// The limit on retries of requests that a backend did not process.
const MAX_UNPROCESSED: u32 = 10;
/// The delay after a round in which every endpoint has failed.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));

/// A response, and the deadline for its body.
type Forwarded = Result<Response<(Payload, Option<Instant>)>, ProxyError>;

/// Sets `counted` once the Service is known. The request is in flight for it until that is dropped.
pub async fn forward(
    client: &Client,
    route: &Route,
    head: &mut Parts,
    body: RequestBody,
    counted: &mut Option<RequestGuard>,
) -> Forwarded {
    let backend = route.pick_backend().ok_or(ProxyError::InvalidBackend)?;
    let upstream = backend.upstream.as_deref().ok_or(ProxyError::InvalidBackend)?;
    route.filter_request(backend, head)?;
    head.headers.entry(header::HOST).or_insert_with(|| upstream.host.clone());
    *counted = Some(upstream.traffic.start_request());

    let is_grpc = headers::is_grpc(head);
    let use_http2 =
        is_grpc || upstream.service.protocol == BackendProtocol::H2c && !head.headers.contains_key(header::UPGRADE);
    let Timeouts { request, attempt, is_explicit } = route.timeouts;
    let started = Instant::now();
    let deadline = request.and_then(|timeout| started.checked_add(timeout));
    // A gRPC stream may be silent for any time, and has its own deadline.
    let stall_timeout = (!is_explicit && !is_grpc).then_some(client.shared.limits.stall_timeout);

    let mut response = tokio::select! {
        biased;
        response = send(client, upstream, head, &body, use_http2, attempt) => response?,
        error = expired(started, deadline, stall_timeout, &body) => return Err(error),
    };

    route.filter_response(backend, &mut response);
    let body_deadline = &mut response.body_mut().1;
    *body_deadline = body_deadline.iter().copied().chain(deadline).min();
    Ok(response)
}

/// Resolves at the deadline, or when neither the request's body nor the response has made progress for `stall_timeout`.
async fn expired(
    mut last_progress: Instant,
    deadline: Option<Instant>,
    stall_timeout: Option<Duration>,
    body: &RequestBody,
) -> ProxyError {
    let Some(stall_timeout) = stall_timeout else { return reach(deadline).await };
    loop {
        sleep_until(last_progress + stall_timeout).await;
        match body.last_progress() {
            Some(progress) if progress > last_progress => last_progress = progress,
            _ if body.is_waiting_for_client() => return ProxyError::RequestTimeout,
            _ => return ProxyError::BackendTimeout,
        }
    }
}

async fn reach(deadline: Option<Instant>) -> ProxyError {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => future::pending().await,
    }
    ProxyError::BackendTimeout
}

async fn send(
    client: &Client,
    upstream: &Upstream,
    head: &mut Parts,
    body: &RequestBody,
    use_http2: bool,
    attempt_timeout: Option<Duration>,
) -> Forwarded {
    let peers = &client.shared.peers;
    // A request that cannot be repeated waits longer for its node to return.
    let abandon_at = if head.method.is_idempotent() { Outage::Unreachable } else { Outage::Lost };
    let mut retries = Retries::default();
    loop {
        let reader = body.reader().ok_or(ProxyError::Closed)?;
        let Some(endpoint) = upstream.pick(&retries.failed, peers) else {
            // Slow paths are boxed to keep the future small, because hyper moves it for every request.
            Box::pin(retries.wait(upstream, &client.shared)).await?;
            continue;
        };

        let address = endpoint.address;
        let attempt = Attempt { client, upstream, endpoint, is_retry: retries.last_error.is_some() };
        let deadline = attempt_timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let exchange = async {
            if use_http2 {
                Box::pin(http2::send(attempt, head, reader)).await
            } else {
                http1::send(attempt, head, reader).await
            }
        };
        let error = tokio::select! {
            biased;
            result = exchange => match result {
                Ok(response) => return Ok(response.map(|payload| (payload, deadline))),
                Err(error) => error,
            },
            error = reach(deadline) => return Err(error),
            () = upstream.abandoned(address, abandon_at, peers) => AttemptError::Closed,
        };

        if body.has_failed() {
            return Err(ProxyError::InvalidBody);
        }
        retries.record(address, error, head.method.is_idempotent())?;
        client.shared.metrics.retries.inc();
    }
}

#[derive(Default)]
struct Retries {
    /// The endpoints that failed in the current round.
    failed: Vec<SocketAddr>,
    last_error: Option<ProxyError>,
    resends: u32,
    unprocessed: u32,
    /// When the request first ran out of endpoints.
    waiting_since: Option<Instant>,
    failed_rounds: u32,
}

impl Retries {
    /// Fails if the request must not be retried.
    fn record(&mut self, endpoint: SocketAddr, error: AttemptError, is_idempotent: bool) -> Result<(), ProxyError> {
        let error = match error {
            AttemptError::Connect(error) => error,
            AttemptError::Unprocessed if self.unprocessed < MAX_UNPROCESSED => {
                self.unprocessed += 1;
                ProxyError::Closed
            }
            AttemptError::Closed if is_idempotent && self.resends < MAX_RESENDS => {
                self.resends += 1;
                ProxyError::Closed
            }
            AttemptError::Unprocessed | AttemptError::Closed => return Err(ProxyError::Closed),
            AttemptError::Fatal(error) => return Err(error),
        };
        self.failed.push(endpoint);
        self.last_error = Some(error);
        Ok(())
    }

    /// Waits until another round of attempts is worthwhile, or fails.
    async fn wait(&mut self, upstream: &Upstream, shared: &Shared) -> Result<(), ProxyError> {
        let Shared { limits, peers, .. } = shared;
        let changed = upstream.changed();
        let activation = upstream.traffic.activation();
        if upstream.pick(&self.failed, peers).is_some() {
            return Ok(());
        }

        let (timeout, error) = match (upstream.availability(), self.last_error) {
            (Availability::Starting | Availability::Settled, error) if activation != Activation::Disabled => {
                (limits.wake_timeout, error.unwrap_or(ProxyError::NoEndpoints))
            }
            (Availability::Starting, error) => (limits.hold_timeout, error.unwrap_or(ProxyError::NoEndpoints)),
            (Availability::NoService, _) => return Err(ProxyError::NoService),
            (Availability::Settled, None) => return Err(ProxyError::NoEndpoints),
            (Availability::Settled, Some(error)) => (limits.retry_timeout, error),
        };
        let now = Instant::now();
        let mut until = *self.waiting_since.get_or_insert(now) + timeout;
        if now >= until {
            return Err(error);
        }

        let has_endpoints = !self.failed.is_empty();
        if has_endpoints {
            self.failed.clear();
            self.failed_rounds += 1;
            until = until.min(now + BACKOFF.delay_after(self.failed_rounds));
        }
        let _permit = upstream.reserve()?;
        let changed = async {
            tokio::select! {
                () = changed => {}
                () = upstream.traffic.wait_for(|now| now != activation) => {}
            }
        };

        // The caller picks again in either case.
        let waiting = timeout_at(until, changed);
        let _ = if has_endpoints { waiting.await } else { upstream.traffic.demand_until(waiting).await };
        Ok(())
    }
}
