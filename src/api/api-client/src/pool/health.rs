//! Tracks servers that accept connections but fail to serve requests.
//!
//! A server without a quorum responds with 503, or with 504 if the outcome of a write is unknown, while the rest of the
//! cluster may be healthy. A single 500 may be caused by the request, so only consecutive 500s to reads count against a
//! server. 500s to writes never count: a full store makes every server return them, and failing over would only break
//! watches.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};

use http::StatusCode;
use tokio::{sync::watch, time::Instant};

use super::Address;

/// How long a failed server is deprioritised.
const FAILURE_TTL: Duration = Duration::from_secs(30);
/// This many consecutive 500s count as a failure of the server.
const MAX_CONSECUTIVE_ERRORS: u32 = 3;

/// The time of each server's last failure.
#[derive(Debug)]
pub struct Health {
    failed: watch::Sender<BTreeMap<Address, Instant>>,
    /// Whether an outage has been logged and its end has not.
    in_outage: AtomicBool,
}

impl Health {
    /// Starts with no failures.
    pub fn new() -> Self {
        Self { failed: watch::Sender::new(BTreeMap::new()), in_outage: AtomicBool::new(false) }
    }

    /// Marks an outage. Returns whether it is new, so that repeated failovers are logged once.
    pub fn start_outage(&self) -> bool {
        !self.in_outage.swap(true, Ordering::Relaxed)
    }

    /// Marks a successful response. Returns whether it ends an outage.
    pub fn end_outage(&self) -> bool {
        // The load avoids a write in the common case.
        self.in_outage.load(Ordering::Relaxed) && self.in_outage.swap(false, Ordering::Relaxed)
    }

    /// Records a failure.
    pub fn report(&self, address: &Address) {
        let now = Instant::now();
        self.failed.send_modify(|failed| {
            failed.retain(|_, at| now.duration_since(*at) < FAILURE_TTL);
            failed.insert(address.clone(), now);
        });
    }

    /// The time of the server's last failure, if it is recent.
    pub fn failed(&self, address: &Address) -> Option<Instant> {
        self.failed.borrow().get(address).copied().filter(|at| at.elapsed() < FAILURE_TTL)
    }

    /// Whether any of the servers has no recent failure.
    pub fn any_healthy(&self, servers: &[Address]) -> bool {
        servers.iter().any(|address| self.failed(address).is_none())
    }

    /// Waits for a failure of the server at or after `since`.
    pub async fn wait_for_failure(&self, address: &Address, since: Instant) {
        let mut failures = self.failed.subscribe();
        // The sender is borrowed, so the channel cannot close.
        let _ = failures.wait_for(|failed| failed.get(address).is_some_and(|at| *at >= since)).await;
    }
}

/// Classifies the responses on one connection.
#[derive(Debug, Default)]
pub struct FailureDetector {
    consecutive_errors: AtomicU32,
}

impl FailureDetector {
    /// Whether the response shows that the server has failed. `is_read` describes the request.
    pub fn is_failure(&self, status: StatusCode, is_read: bool) -> bool {
        match status {
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => true,
            StatusCode::INTERNAL_SERVER_ERROR if !is_read => false,
            StatusCode::INTERNAL_SERVER_ERROR => {
                let consecutive_errors = self.consecutive_errors.fetch_add(1, Ordering::Relaxed) + 1;
                consecutive_errors.is_multiple_of(MAX_CONSECUTIVE_ERRORS)
            }
            _ => {
                self.consecutive_errors.store(0, Ordering::Relaxed);
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_read_errors_count_as_a_failure() {
        let verdict = FailureDetector::default();
        let of = |is_read: bool, codes: &[u16]| -> Vec<bool> {
            let status = |code: &u16| StatusCode::from_u16(*code).expect("a status");
            codes.iter().map(|code| verdict.is_failure(status(code), is_read)).collect()
        };
        assert_eq!(of(false, &[200, 404, 429, 503, 504]), [false, false, false, true, true]);
        assert_eq!(of(true, &[500, 500, 200, 500, 500]), [false; 5]);
        assert_eq!(of(false, &[500; 9]), [false; 9], "the store is full, everywhere");
        assert_eq!(of(true, &[500, 500]), [true, false], "which does not make the server well");
    }

    #[test]
    fn outage_is_reported_once_at_its_start_and_end() {
        let health = Health::new();
        let news = |failures: usize| (0..failures).filter(|_| health.start_outage()).count();
        assert!(!health.end_outage(), "no outage yet");
        assert_eq!(
            [news(100), usize::from(health.end_outage()), usize::from(health.end_outage()), news(100)],
            [1, 1, 0, 1]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn failure_wakes_waiters_and_expires() {
        let health = Health::new();
        let one = Address { host: "a".into(), port: 1 };
        let other = Address { host: "b".into(), port: 1 };
        let begin = Instant::now();
        tokio::join!(health.wait_for_failure(&one, begin), async { health.report(&one) });
        assert!(health.failed(&one).is_some() && health.failed(&other).is_none());
        assert!(!health.any_healthy(std::slice::from_ref(&one)) && health.any_healthy(&[one.clone(), other]));
        tokio::time::advance(FAILURE_TTL).await;
        assert!(health.failed(&one).is_none());
    }
}
