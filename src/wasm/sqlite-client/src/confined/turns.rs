//! Decides when commits pause, so that another process gets the lock. That process only polls, which this one cannot see.
//!
//! The time under the exclusive lock accumulates, and the time without it is subtracted. So commits pause only if a poll is more
//! likely to fail than to succeed.

use std::time::{Duration, Instant};

/// The accumulated time at which a turn is over.
const TURN: Duration = Duration::from_secs(2);
/// SQLite's busy handler retries at least every 100 ms.
const PAUSE: Duration = Duration::from_millis(110);

#[derive(Default)]
pub struct Turns {
    /// The accumulated time at `changed_at`, when the lock was last taken or released.
    used: Duration,
    changed_at: Option<Instant>,
    is_locked: bool,
    paused_until: Option<Instant>,
}

impl Turns {
    pub fn lock(&mut self, now: Instant) {
        self.used = self.used.saturating_sub(self.elapsed(now));
        self.changed_at = Some(now);
        self.is_locked = true;
    }

    pub fn unlock(&mut self, now: Instant) {
        self.used += self.elapsed(now);
        self.changed_at = Some(now);
        self.is_locked = false;

        // A writer that was admitted before a pause can lock the file during it. The pause then starts again.
        if self.used >= TURN || self.is_paused(now) {
            self.used = Duration::ZERO;
            self.paused_until = Some(now + PAUSE);
        }
    }

    /// Whether the lock must be released.
    pub fn is_over(&self, now: Instant) -> bool {
        self.is_locked && self.used + self.elapsed(now) >= TURN
    }

    /// Whether no transaction may begin.
    pub fn is_paused(&self, now: Instant) -> bool {
        self.is_over(now) || self.paused_until.is_some_and(|until| now < until)
    }

    fn elapsed(&self, now: Instant) -> Duration {
        self.changed_at.map_or(Duration::ZERO, |at| now.saturating_duration_since(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the time of the first pause within a minute, if the lock is alternately held and free for these milliseconds.
    fn first_pause(held: u64, free: u64) -> Option<Duration> {
        let start = Instant::now();
        let mut now = start;
        let mut turns = Turns::default();
        while now < start + Duration::from_secs(60) {
            turns.lock(now);
            now += Duration::from_millis(held);
            turns.unlock(now);
            if turns.is_paused(now) {
                assert!(turns.is_paused(now + Duration::from_millis(100)) && !turns.is_paused(now + PAUSE));
                return Some(now - start);
            }
            now += Duration::from_millis(free);
        }
        None
    }

    #[test]
    fn short_gaps_do_not_prevent_the_pause() {
        assert_eq!(first_pause(2000, 0), Some(TURN));
        assert_eq!(first_pause(900, 8), Some(Duration::from_millis(2716)));
    }

    #[test]
    fn commits_do_not_pause_if_the_lock_is_mostly_free() {
        assert_eq!(first_pause(5, 6), None);
    }
}
