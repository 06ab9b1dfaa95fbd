//! Assigns each tick of a cron trigger to one replica.
//!
//! A key in the cluster's store holds the latest tick, in decimal Unix seconds. Every replica tries to swap in the next one, and
//! the one that succeeds runs it. There is no leader, so the loss of a node delays no tick.
//!
//! A claim that is ahead of a replica's clock has one of two causes. If another replica's clock is ahead, that one
//! keeps claiming, and runs every tick. If the clocks were stepped back, no further claim is made, and the schedule
//! resumes at the new time.

use std::{io, time::Duration};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::{backend::Backend, cluster::ClusterBackend};
use crate::ContainerContext;

const STORE: &str = "coracle.cron";
/// A claim that is up to this far ahead always holds, so a tick runs once also if the replica that is ahead stops.
const CLOCK_SKEW_SECONDS: i64 = 30;
/// A claim that is this far ahead came from a wrong clock, and never holds.
const CLOCK_SKEW_SECONDS_MAX: i64 = 3600;
/// The time that a replica may take to claim a tick.
const CLAIM_LATENCY: Duration = Duration::from_secs(2);

/// The claims on the ticks of one schedule.
pub struct TickClaims {
    backend: ClusterBackend,
    key: String,
    latest: Mutex<LatestClaim>,
}

impl TickClaims {
    /// `identity` is equal in all replicas, and unique in the namespace.
    pub fn new(context: &ContainerContext<'_>, identity: &str) -> Self {
        Self {
            backend: ClusterBackend::new(context),
            key: hex::encode(Sha256::digest(identity)),
            latest: Mutex::default(),
        }
    }

    /// Returns whether this replica is to run `tick`. `next_after` maps a tick to the one that follows it.
    ///
    /// # Errors
    /// Fails if the cluster's store is unavailable.
    pub async fn claim(&self, tick: i64, next_after: impl Fn(i64) -> Option<i64>) -> io::Result<bool> {
        loop {
            let stored = self.backend.get(STORE, &self.key).await.map_err(io::Error::other)?;
            let latest = stored.as_deref().and_then(|value| str::from_utf8(value).ok()?.parse().ok());
            if latest.is_some_and(|latest| self.latest.lock().covers(latest, tick, &next_after)) {
                return Ok(false);
            }

            // A swap can also lose to a late claim of the previous tick.
            let swap = self.backend.compare_and_swap(STORE, &self.key, stored.as_deref(), tick.to_string().into());
            if swap.await.map_err(io::Error::other)? {
                self.latest.lock().observe(tick);
                return Ok(true);
            }
        }
    }
}

/// The stored claim, and when this replica first saw it, on the monotonic clock.
#[derive(Default)]
struct LatestClaim(Option<(i64, Instant)>);

impl LatestClaim {
    /// Records the stored claim, and returns for how long it has been unchanged.
    fn observe(&mut self, latest: i64) -> Duration {
        self.0.take_if(|(known, _)| *known != latest);
        self.0.get_or_insert_with(|| (latest, Instant::now())).1.elapsed()
    }

    /// Returns whether the stored claim `latest` shows that `tick` has been run.
    fn covers(&mut self, latest: i64, tick: i64, next_after: impl Fn(i64) -> Option<i64>) -> bool {
        let age = self.observe(latest);
        match latest.saturating_sub(tick) {
            ..0 | CLOCK_SKEW_SECONDS_MAX.. => false,
            0..=CLOCK_SKEW_SECONDS => true,
            _ => {
                next_after(latest).is_none_or(|next| age <= Duration::from_secs(next.abs_diff(latest)) + CLAIM_LATENCY)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: i64 = 1_800_000_000;

    /// Simulates `seconds` of a schedule on two replicas, and returns the ticks that ran. `offset` maps a replica and
    /// the elapsed seconds to the error of its clock, or to `None` if it has stopped.
    async fn simulate(period: i64, seconds: i64, offset: impl Fn(usize, i64) -> Option<i64>) -> Vec<i64> {
        let mut replicas = [LatestClaim::default(), LatestClaim::default()];
        let mut claimed: Vec<i64> = Vec::new();
        for elapsed in 0..seconds {
            for (index, replica) in replicas.iter_mut().enumerate() {
                let now = offset(index, elapsed).map(|offset| START + elapsed + offset);
                let Some(tick) = now.filter(|now| now % period == 0) else { continue };
                if claimed.last().is_none_or(|latest| !replica.covers(*latest, tick, |time| Some(time + period))) {
                    replica.observe(tick);
                    claimed.push(tick);
                }
            }
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        claimed.into_iter().map(|tick| tick - START).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn ticks_resume_after_a_backward_step() {
        let ticks = simulate(2, 14, |_, elapsed| Some(if elapsed < 4 { 0 } else { -1200 })).await;
        assert_eq!(ticks, [0, 2, -1192, -1190, -1188]);
    }

    #[tokio::test(start_paused = true)]
    async fn backward_step_does_not_repeat_an_hourly_tick() {
        let ticks = simulate(3600, 5000, |_, elapsed| Some(if elapsed < 60 { 0 } else { -1200 })).await;
        assert_eq!(ticks, [0, 3600]);
    }

    #[tokio::test(start_paused = true)]
    async fn replicas_with_different_clocks_run_each_tick_once() {
        for skew in [1, 7, 31, 1200] {
            let ticks = simulate(1, 100, |replica, _| Some(if replica == 0 { skew } else { 0 })).await;
            assert_eq!(ticks, (skew..skew + 100).collect::<Vec<_>>());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_tick_is_repeated_when_the_replica_that_is_ahead_stops() {
        let offset = |replica: usize, elapsed: i64| if replica == 0 { (elapsed < 5).then_some(20) } else { Some(0) };
        assert_eq!(simulate(1, 100, offset).await, (20..100).collect::<Vec<i64>>());
    }
}
