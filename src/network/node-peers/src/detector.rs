//! The failure detector of one peer.
//!
//! Probes overlap, so that a lost packet costs one interval instead of a timeout. Silence is measured in probes sent, not in elapsed
//! time, so a pause of this process does not count against the peer.

use std::{ops::ControlFlow, pin::pin, time::Duration};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use crate::{Outage, probe::Response};

const INTERVAL: Duration = Duration::from_millis(70);
/// The silence that starts each stage, in addition to two round trips. With 5 % packet loss, six probes in a row fail once in a
/// million checks.
const UNREACHABLE_AFTER: Duration = INTERVAL.saturating_mul(6);
const LOST_AFTER: Duration = INTERVAL.saturating_mul(20);
/// The time in which an agent must return after a reload, or after a crash and systemd's `RestartSec`.
const RESTART_ALLOWANCE: Duration = Duration::from_secs(10);
/// The probes of a lost peer are further apart by its silence divided by this, up to [`BACKOFF_MAX`].
const BACKOFF_DIVISOR: u32 = 20;
const BACKOFF_MAX: Duration = Duration::from_secs(10);

pub struct Detector<P> {
    probe: P,
    round_trip: Option<Duration>,
}

impl<P: FnMut() -> F, F: Future<Output = Response>> Detector<P> {
    pub fn new(probe: P) -> Self {
        Self { probe, round_trip: None }
    }

    /// Until then, silence may only mean that a firewall or NAT drops the probes.
    pub fn has_ever_responded(&self) -> bool {
        self.round_trip.is_some()
    }

    /// Whether the last response took so long that it may have been queued during an outage.
    pub fn was_slow(&self) -> bool {
        self.round_trip > Some(INTERVAL)
    }

    /// Probes until the peer responds or `on_outage` breaks. `wake` cuts a backoff short.
    pub async fn check(&mut self, wake: &Notify, mut on_outage: impl FnMut(Outage) -> ControlFlow<()>) {
        let mut allowance = 2 * self.round_trip.unwrap_or_default();
        let mut probes = FuturesUnordered::new();
        let mut silence = Duration::ZERO;
        let mut backoff = Duration::ZERO;

        loop {
            let sent = Instant::now();
            probes.push((self.probe)().map(move |response| (response, sent.elapsed())));
            let mut next_probe = pin!(async move {
                sleep(INTERVAL).await;
                if !backoff.is_zero() {
                    let _ = timeout(backoff, wake.notified()).await;
                }
            });
            loop {
                tokio::select! {
                    biased;
                    Some((response, round_trip)) = probes.next() => match response {
                        Response::Alive => {
                            self.round_trip = Some(round_trip);
                            return;
                        }
                        // A peer that is already lost stays so until its agent is back.
                        Response::AgentDown if backoff.is_zero() => allowance = RESTART_ALLOWANCE,
                        Response::AgentDown | Response::Silent => {}
                    },
                    () = &mut next_probe => break,
                }
            }

            silence += sent.elapsed().min(INTERVAL + backoff);
            let outage = if silence >= LOST_AFTER + allowance {
                backoff = (silence / BACKOFF_DIVISOR).min(BACKOFF_MAX);
                Outage::Lost
            } else if silence >= UNREACHABLE_AFTER + allowance {
                Outage::Unreachable
            } else {
                continue;
            };
            if on_outage(outage).is_break() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;

    use super::*;

    /// Checks a peer whose round trip is known and whose first `lost` probes get `failure`. Returns the stages of its outage.
    fn stages(round_trip: Duration, lost: u32, failure: Response) -> Vec<Outage> {
        let sent = Cell::new(0);
        let probe = || {
            sent.set(sent.get() + 1);
            let response = if sent.get() > lost { Response::Alive } else { failure };
            sleep(round_trip).map(move |()| response)
        };
        let mut stages = Vec::new();
        let record = |outage| {
            stages.push(outage);
            ControlFlow::Continue(())
        };

        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let mut detector = Detector { probe, round_trip: Some(round_trip) };
        runtime.expect("build runtime").block_on(detector.check(&Notify::new(), record));
        stages.dedup();
        stages
    }

    proptest! {
        #[test]
        fn five_lost_probes_are_no_outage_at_any_latency(millis in 0..2000_u64, lost in 0..=5_u32) {
            prop_assert_eq!(stages(Duration::from_millis(millis), lost, Response::Silent), []);
        }

        #[test]
        fn silent_peer_is_unreachable_and_then_lost(millis in 0..2000_u64, lost in 80..200_u32) {
            let stages = stages(Duration::from_millis(millis), lost, Response::Silent);
            prop_assert_eq!(stages, [Outage::Unreachable, Outage::Lost]);
        }
    }

    #[test]
    fn agent_that_is_down_is_lost_only_after_the_time_for_a_restart() {
        assert_eq!(stages(Duration::ZERO, 140, Response::AgentDown), []);
        assert_eq!(stages(Duration::ZERO, 200, Response::AgentDown), [Outage::Unreachable, Outage::Lost]);
    }

    #[tokio::test(start_paused = true)]
    async fn pause_of_this_process_is_no_outage() {
        let wake = Notify::new();
        let mut detector = Detector::new(std::future::pending);
        let mut check = pin!(detector.check(&wake, |_| ControlFlow::Break(())));

        assert!(check.as_mut().now_or_never().is_none());
        sleep(Duration::from_secs(60)).await;
        assert!(check.as_mut().now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn probes_of_a_lost_peer_back_off() {
        let sent = Cell::new(0);
        let mut detector = Detector::new(|| {
            sent.set(sent.get() + 1);
            std::future::ready(Response::Silent)
        });

        let hour = Duration::from_secs(3600);
        assert!(timeout(hour, detector.check(&Notify::new(), |_| ControlFlow::Continue(()))).await.is_err());
        assert!((360..500).contains(&sent.get()), "{}", sent.get());
    }
}
