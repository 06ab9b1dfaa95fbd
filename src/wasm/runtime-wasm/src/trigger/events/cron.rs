//! Calls a handler on a schedule. As in Spin, runs may overlap, and neither a failed nor a missed one is repeated.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use spin_app::CronSchedule;
use wasm_capabilities::{TickClaims, handlers::Event};

use super::{status::Status, target::Target};

/// Timers are monotonic, so this bounds the delay after a step of the wall clock.
const SLEEP_MAX: Duration = Duration::from_secs(60);
/// A tick that the clock has passed by more is skipped, as when a host without an RTC first synchronizes.
const LATE_SECONDS_MAX: i64 = 120;
const OVERLAPPING_RUNS_MAX: usize = 64;

pub(super) struct Cron {
    pub schedule: CronSchedule,
    pub target: Target,
    /// `None` if every replica runs every tick.
    pub claims: Option<TickClaims>,
    pub status: Arc<Status>,
}

impl Cron {
    pub async fn run(self: Arc<Self>) {
        let ticks =
            stream::repeat(()).then(|()| self.next_tick()).take_until(self.target.callee.invoker.drain.cancelled());
        ticks.for_each_concurrent(OVERLAPPING_RUNS_MAX, |tick| self.fire(tick)).await;
    }

    /// Waits for the next tick, and returns it in Unix seconds.
    async fn next_tick(&self) -> i64 {
        let clock = &self.target.callee.invoker.container.runtime.config.clock;
        let mut now = clock.now();
        loop {
            let Some(tick) = self.schedule.next_after(now.as_second()) else { return std::future::pending().await };
            let remaining = Duration::from_millis((tick * 1000).abs_diff(now.as_millisecond()));
            tokio::time::sleep(remaining.min(SLEEP_MAX)).await;

            now = clock.now();
            if (tick..=tick + LATE_SECONDS_MAX).contains(&now.as_second()) {
                return tick;
            }
        }
    }

    async fn fire(&self, tick: i64) {
        let claimed = match &self.claims {
            Some(claims) => claims.claim(tick).await,
            None => Ok(true),
        };
        match claimed {
            Ok(true) => {
                if let Err(failure) = self.target.call(Event::Tick(tick.unsigned_abs())).await {
                    self.status.warn("CronFailed", format!("the cron handler failed: {}", failure.reason.label()));
                }
            }
            Ok(false) => {}
            Err(error) => self.status.warn(
                "CronSkipped",
                format!("skipped a cron tick: failed to claim it in the cluster's store: {error}"),
            ),
        }
    }
}
