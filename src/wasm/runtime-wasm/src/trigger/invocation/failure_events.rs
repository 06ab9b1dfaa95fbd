//! Reports a container's failed requests in Warning Events, which a user can read without access to the node's metrics.
//!
//! Each Event has the totals since the container started, so the latest one replaces all others. The kubelet allows a
//! Pod 25 Events and then one per five minutes. The pause between reports therefore doubles, which leaves more than
//! half of that budget to the Pod's other Events.

use std::{fmt, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::FailureReason;

/// The reason of the Events. The CLI and the dashboard select them by it.
pub(super) const REASON: &str = "RequestsFailed";
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// The failures since a container started.
#[derive(Default)]
pub(super) struct Totals {
    /// Indexed by [`FailureReason`].
    pub failures: [u64; FailureReason::ALL.len()],
    /// The 5xx responses that the guest itself returned.
    pub server_errors: u64,
    /// Empty if there were only 5xx responses.
    pub last_error: String,
}

/// Calls `report` with the message of an Event after `totals` has changed. Returns once the sender is dropped.
pub(super) async fn report_changes(mut totals: watch::Receiver<Totals>, mut report: impl FnMut(String)) {
    let mut pause = PAUSE_MIN;
    let mut reported_at = Instant::now();
    while totals.changed().await.is_ok() {
        // The budget refills over time, so a failure after a quiet period is followed up sooner again.
        let refills = (reported_at.elapsed().as_secs() / PAUSE_MAX.as_secs()).min(16);
        pause = (pause / (1_u32 << refills)).clamp(PAUSE_MIN, PAUSE_MAX);

        let message = totals.borrow_and_update().to_string();
        report(message);
        reported_at = Instant::now();
        sleep(pause).await;
        pause *= 2;
    }
}

impl Totals {
    /// Counts the failures that are faults of the app.
    pub fn sum(&self) -> u64 {
        let reasons = FailureReason::ALL.into_iter().filter(|reason| noun(*reason).is_some());
        self.server_errors + reasons.map(|reason| self.failures[reason as usize]).sum::<u64>()
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reasons = FailureReason::ALL.into_iter().zip(self.failures);
        let failures = reasons.filter_map(|(reason, count)| Some((noun(reason)?, count)));
        let counts = failures.chain([("5xx responses", self.server_errors)]).filter(|(_, count)| *count > 0);
        let counts: Vec<_> = counts.map(|(noun, count)| format!("{noun}: {count}")).collect();

        formatter.write_str(&counts.join(", "))?;
        if !self.last_error.is_empty() {
            write!(formatter, "; last error: {}", self.last_error)?;
        }
        Ok(())
    }
}

/// Returns `None` for a reason that is no fault of the app.
pub(super) fn noun(reason: FailureReason) -> Option<&'static str> {
    match reason {
        FailureReason::Trap => Some("traps"),
        FailureReason::Exit => Some("exits"),
        FailureReason::OutOfMemory => Some("out of memory"),
        FailureReason::NoResponse => Some("errors"),
        FailureReason::Timeout => Some("timeouts"),
        FailureReason::Overloaded => Some("overloaded"),
        FailureReason::Cancelled => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the time, in seconds, and the message of each Event for 5xx responses at the given seconds.
    async fn events(failures: impl IntoIterator<Item = u64>) -> Vec<(u64, String)> {
        let (sender, receiver) = watch::channel(Totals::default());
        let start = Instant::now();
        let fail = async move {
            for second in failures {
                tokio::time::sleep_until(start + Duration::from_secs(second)).await;
                sender.send_modify(|totals| totals.server_errors += 1);
                tokio::task::yield_now().await;
            }
        };

        let mut events = Vec::new();
        tokio::join!(fail, report_changes(receiver, |message| events.push((start.elapsed().as_secs(), message))));
        events
    }

    #[tokio::test(start_paused = true)]
    async fn burst_is_reported_at_once_and_then_in_full() {
        let expected = [(0, "5xx responses: 1".to_owned()), (1, "5xx responses: 20".to_owned())];
        assert_eq!(events([0; 20]).await, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_at_any_rate_use_at_most_half_of_the_event_budget() {
        const DAY: u64 = 86_400;
        for interval in [5, 70, 290, 599, 601, 1300] {
            let count = events((0..DAY).step_by(interval)).await.len() as u64;
            assert!(count <= 13 + DAY / 600, "{count} Events for a failure every {interval} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pause_is_short_again_after_a_quiet_period() {
        let events = events((0..3000).chain([20_000; 5])).await;
        assert_eq!(events.last(), Some(&(20_001, "5xx responses: 3005".to_owned())));
    }

    #[test]
    fn message_has_the_counts_and_the_last_error() {
        let mut totals = Totals { server_errors: 2, last_error: "unreachable".to_owned(), ..Totals::default() };
        totals.failures[FailureReason::Trap as usize] = 3;
        totals.failures[FailureReason::Cancelled as usize] = 4;

        assert_eq!(totals.to_string(), "traps: 3, 5xx responses: 2; last error: unreachable");
    }
}
