//! Decides whether a container's requests are failing. The kubelet publishes that as a Pod condition.

use std::time::Duration;

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::failure_events::Totals;

/// Requests are failing if at least one in this many has failed since the last sample.
const FAILING_ONE_IN: u64 = 10;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Without further failures, the verdict ends after this time, also if there are no requests.
const VERDICT_LIFETIME: Duration = Duration::from_secs(600);

/// Calls `report` with a description when requests start to fail, and with `None` when they stop. `requests` returns their total.
/// Returns once the sender is dropped.
pub(super) async fn follow(
    mut totals: watch::Receiver<Totals>,
    requests: impl Fn() -> u64,
    mut report: impl FnMut(Option<String>),
) {
    let mut requests_before = 0;
    let mut failures_before = 0;
    let mut last_failing: Option<Instant> = None;
    loop {
        // A healthy container runs no timer.
        let is_open =
            if last_failing.is_some() { totals.has_changed().is_ok() } else { totals.changed().await.is_ok() };
        if !is_open {
            return;
        }

        let new_requests = requests() - requests_before;
        let new_failures = totals.borrow_and_update().sum() - failures_before;
        requests_before += new_requests;
        failures_before += new_failures;

        if new_requests > 0 && new_failures.saturating_mul(FAILING_ONE_IN) >= new_requests {
            if last_failing.replace(Instant::now()).is_none() {
                report(Some(totals.borrow().to_string()));
            }
        } else if last_failing.take_if(|time| new_requests > 0 || time.elapsed() >= VERDICT_LIFETIME).is_some() {
            report(None);
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Takes the second, the number of requests and the number of failures of each burst. Returns the time of each verdict.
    async fn verdicts(bursts: &[(u64, u64, u64)]) -> Vec<(u64, bool)> {
        let (sender, receiver) = watch::channel(Totals::default());
        let requests = &Cell::new(0);
        let start = Instant::now();
        let traffic = async move {
            for (second, count, failures) in bursts {
                tokio::time::sleep_until(start + Duration::from_secs(*second)).await;
                requests.set(requests.get() + count);
                sender.send_if_modified(|totals| {
                    totals.server_errors += failures;
                    *failures > 0
                });
            }
            sleep(VERDICT_LIFETIME * 2).await;
        };

        let mut verdicts = Vec::new();
        let report = |failing: Option<String>| verdicts.push((start.elapsed().as_secs(), failing.is_some()));
        tokio::join!(traffic, follow(receiver, || requests.get(), report));
        verdicts
    }

    #[tokio::test(start_paused = true)]
    async fn one_failure_among_many_requests_is_no_verdict() {
        assert_eq!(verdicts(&[(1, 200, 1), (20, 200, 1)]).await, []);
    }

    #[tokio::test(start_paused = true)]
    async fn successful_requests_end_the_verdict() {
        assert_eq!(verdicts(&[(1, 1, 1), (2, 200, 0)]).await, [(1, true), (6, false)]);
    }

    #[tokio::test(start_paused = true)]
    async fn earlier_successes_do_not_hide_an_outage() {
        assert_eq!(verdicts(&[(1, 1_000_000, 1), (2, 20, 20)]).await, [(6, true), (606, false)]);
    }
}
