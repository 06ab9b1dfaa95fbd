//! The kubelet's backoff for watches and API retries.

use std::time::Duration;

use kube::runtime::utils::Backoff;

const INITIAL_DELAY: Duration = Duration::from_millis(20);
const MAX_DELAY: Duration = Duration::from_secs(5);

/// An exponential backoff from 20 ms to 5 s, which reconnects quickly without overloading a failed server.
#[derive(Debug, Clone)]
pub struct RetryBackoff(Duration);

impl Default for RetryBackoff {
    fn default() -> Self {
        Self(INITIAL_DELAY)
    }
}

impl Iterator for RetryBackoff {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        let delay = self.0;
        self.0 = (delay * 2).min(MAX_DELAY);
        Some(delay)
    }
}

impl Backoff for RetryBackoff {
    fn reset(&mut self) {
        self.0 = INITIAL_DELAY;
    }
}
