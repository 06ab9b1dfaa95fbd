//! The retries that are always safe, and the wait for an endpoint.
//!
//! A request is retried, on another endpoint if there is one, when the connection could not be opened or the backend provably did
//! not process it. An idempotent one is also sent once more if the connection closed, or the node became unreachable, before any
//! response.

use std::{net::SocketAddr, time::Duration};

use component_base::Backoff;
use service_traffic::Activation;
use tokio::time::{Instant, timeout_at};

use crate::{
    Shared,
    proxy::ProxyError,
    upstream::{AttemptError, Availability, Upstream},
};

/// The limit on retries of requests that a backend did not process.
const MAX_UNPROCESSED: u32 = 10;
/// The delay after a round in which every endpoint has failed.
pub const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));

#[derive(Default)]
pub struct Retries {
    /// The endpoints that failed in the current round.
    pub failed: Vec<SocketAddr>,
    last_error: Option<ProxyError>,
    was_resent: bool,
    unprocessed: u32,
    /// When the request first ran out of endpoints.
    waiting_since: Option<Instant>,
    failed_rounds: u32,
}

impl Retries {
    pub fn has_failed(&self) -> bool {
        self.last_error.is_some()
    }

    /// Fails if the request must not be retried.
    pub fn record(&mut self, endpoint: SocketAddr, error: AttemptError, is_idempotent: bool) -> Result<(), ProxyError> {
        let error = match error {
            AttemptError::Connect(error) => error,
            AttemptError::Unprocessed if self.unprocessed < MAX_UNPROCESSED => {
                self.unprocessed += 1;
                ProxyError::Closed
            }
            // A failed retry is not retried (RFC 9110, 9.2.2). A request that crashes its backend must not take down every replica.
            AttemptError::Closed if is_idempotent && !self.was_resent => {
                self.was_resent = true;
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
    pub async fn wait(&mut self, upstream: &Upstream, shared: &Shared) -> Result<(), ProxyError> {
        let limits = &shared.limits;
        let changed = upstream.changed();
        let activation = upstream.traffic.activation();
        if upstream.pick(&self.failed, None, shared).is_some() {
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
