//! Exponential backoff as in the upstream kubelet: the first failure is retried immediately, later ones after 10 s, 20
//! s, … 5 min. Ten minutes without a failure reset it.

use std::{collections::HashMap, hash::Hash, time::Duration};

use component_base::Backoff;
use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

/// The initial delay for container restarts and image pulls.
pub const INITIAL_DELAY: Duration = Duration::from_secs(10);
/// The maximum delay between two attempts.
pub const MAX_DELAY: Duration = Duration::from_secs(300);
/// The exact delays, which users see in `CrashLoopBackOff` messages.
pub const RESTART_BACKOFF: Backoff = Backoff::new(INITIAL_DELAY, MAX_DELAY).without_jitter();

/// The schedule of an operation that has failed. The default allows an attempt at once.
#[derive(Debug, Clone, Copy, Default)]
pub struct Retry {
    /// The earliest next attempt.
    pub not_before: Option<Instant>,
    /// The number of consecutive failures.
    pub failures: u32,
}

impl Retry {
    /// Delays the next attempt without counting a failure.
    pub fn after(delay: Duration) -> Self {
        Self { not_before: Some(Instant::now() + delay), failures: 0 }
    }

    /// Counts a failure, and delays the next attempt according to `backoff`.
    pub fn fail(&mut self, backoff: &Backoff) {
        self.failures = self.failures.saturating_add(1);
        self.not_before = Some(Instant::now() + backoff.delay_after(self.failures));
    }

    /// Returns the time of the next attempt, if that is in the future.
    pub fn pending(&self) -> Option<Instant> {
        self.not_before.filter(|deadline| *deadline > Instant::now())
    }
}

/// Per-key backoff state. The caller supplies all timestamps.
#[derive(Debug)]
pub struct KeyedBackoff<K> {
    entries: HashMap<K, Entry>,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    failures: u32,
    updated: Timestamp,
}

impl Entry {
    fn delay(&self) -> Duration {
        RESTART_BACKOFF.delay_after(self.failures)
    }
}

impl<K> Default for KeyedBackoff<K> {
    fn default() -> Self {
        Self { entries: HashMap::new() }
    }
}

impl<K: Eq + Hash> KeyedBackoff<K> {
    /// Returns the remaining delay at `now` for a failure at `failed`, or `None` if `key` may be retried.
    pub fn remaining<Q>(&self, key: &Q, failed: Timestamp, now: Timestamp) -> Option<Duration>
    where
        K: std::borrow::Borrow<Q>,
        Q: Eq + Hash + ?Sized,
    {
        let entry = self.entries.get(key)?;
        if self.is_stale(entry, failed) {
            return None;
        }
        // A failure in the future means that the clock was set back. Waiting could then take hours.
        let waited = Duration::try_from(now.duration_since(failed)).ok()?;
        entry.delay().checked_sub(waited).filter(|rest| !rest.is_zero())
    }

    /// Returns the current delay for `key`.
    pub fn delay<Q>(&self, key: &Q) -> Duration
    where
        K: std::borrow::Borrow<Q>,
        Q: Eq + Hash + ?Sized,
    {
        self.entries.get(key).map_or(INITIAL_DELAY, Entry::delay)
    }

    /// Records a retry at `now` after a failure at `failed`, and increases the delay for the next failure.
    pub fn next(&mut self, key: K, failed: Timestamp, now: Timestamp) {
        let failures = match self.entries.get(&key) {
            Some(entry) if !self.is_stale(entry, failed) => entry.failures.saturating_add(1),
            _ => 1,
        };
        self.entries.insert(key, Entry { failures, updated: now });
    }

    /// Resets the backoff for `key`.
    pub fn forget<Q>(&mut self, key: &Q)
    where
        K: std::borrow::Borrow<Q>,
        Q: Eq + Hash + ?Sized,
    {
        self.entries.remove(key);
    }

    /// Returns whether more than twice the maximum delay passed between the last retry and this failure.
    fn is_stale(&self, entry: &Entry, failed: Timestamp) -> bool {
        let max = SignedDuration::try_from(MAX_DELAY).unwrap_or(SignedDuration::MAX);
        failed.duration_since(entry.updated) > max.saturating_mul(2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("a small number of seconds")
    }

    #[test]
    fn first_restart_is_immediate_then_delay_doubles() {
        let mut backoff = KeyedBackoff::default();
        assert_eq!(backoff.remaining("c", at(100), at(100)), None);
        backoff.next("c".to_owned(), at(100), at(100));
        assert_eq!(backoff.remaining("c", at(101), at(101)), Some(Duration::from_secs(10)));
        assert_eq!(backoff.remaining("c", at(101), at(111)), None);
        let mut failed = 111;
        for delay in [20, 40, 80, 160, 300, 300] {
            backoff.next("c".to_owned(), at(failed), at(failed));
            assert_eq!(backoff.remaining("c", at(failed), at(failed)), Some(Duration::from_secs(delay)));
            failed += i64::try_from(delay).expect("a small number");
        }
    }

    #[test]
    fn clock_set_back_cancels_delay() {
        let mut backoff = KeyedBackoff::default();
        backoff.next("c".to_owned(), at(7200), at(7200));
        assert!(backoff.remaining("c", at(7205), at(7206)).is_some());
        assert_eq!(backoff.remaining("c", at(7205), at(3600)), None);
    }

    #[test]
    fn backoff_resets_after_ten_minutes() {
        let mut backoff = KeyedBackoff::default();
        for _ in 0..5 {
            backoff.next("c".to_owned(), at(0), at(0));
        }
        assert!(backoff.remaining("c", at(600), at(600)).is_some());
        assert_eq!(backoff.remaining("c", at(601), at(601)), None);
        backoff.next("c".to_owned(), at(601), at(601));
        assert_eq!(backoff.delay("c"), Duration::from_secs(10));
    }
}
