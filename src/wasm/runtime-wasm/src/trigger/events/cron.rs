//! Calls a handler on a schedule. As in Spin, runs may overlap, and neither a failed nor a missed one is repeated.

use std::{error::Error, sync::Arc, time::Duration};

use apimachinery::cron::time_zone;
use futures::{StreamExt, stream};
use jiff::tz::TimeZone;
use pod_annotations::CRON_ON_EVERY_REPLICA;
use spin_app::{CronSchedule, DayMatch};
use wasm_capabilities::{ContainerContext, TickClaims, handlers::Event};

use super::{Declared, status::Status, target::Target};
use crate::container::spec::ContainerSpec;

/// Timers are monotonic, so this bounds the delay after a step of the wall clock.
const SLEEP_MAX: Duration = Duration::from_secs(60);
/// A tick that the clock has passed by more is skipped, as when a host without an RTC first synchronizes.
const LATE_SECONDS_MAX: i64 = 120;
const OVERLAPPING_RUNS_MAX: usize = 64;

pub(super) struct Cron {
    schedule: CronSchedule,
    zone: TimeZone,
    target: Target,
    /// `None` if every replica runs every tick.
    claims: Option<TickClaims>,
    status: Arc<Status>,
}

impl Cron {
    /// `expression` has its variables resolved.
    pub fn new(
        expression: &str,
        declared: &Declared<'_>,
        spec: &ContainerSpec,
        settings: &ContainerContext<'_>,
        target: Target,
        status: Arc<Status>,
    ) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let days = if settings.spin.is_some() { DayMatch::Both } else { DayMatch::Either };
        let schedule = CronSchedule::parse(expression, days)?;
        let name = schedule.time_zone().unwrap_or("UTC");
        let zone = time_zone(name)
            .ok_or_else(|| format!("unknown time zone {name:?}; use an IANA name such as Europe/Berlin"))?;

        let container = &target.callee.invoker.container;
        let now = container.runtime.config.clock.now().as_second();
        schedule
            .next_after(now, &zone)
            .ok_or_else(|| format!("the cron expression {expression:?} matches no future time"))?;
        if let Some(name) = ignored_time_zone(&schedule, &spec.env, now) {
            let message = format!(
                "The cron expression {expression:?} is in UTC despite TZ; prefix it with CRON_TZ={name} or CRON_TZ=UTC"
            );
            container.warn_at_start("CronTimeZoneIgnored", message);
        }

        let identity = format!("{}/{}/{}/{expression}", spec.pod.workload, spec.name, declared.component);
        let on_every_replica = CRON_ON_EVERY_REPLICA.get(&spec.pod.annotations)?;
        let claims = (on_every_replica != Some(true)).then(|| TickClaims::new(settings, &identity));
        Ok(Self { schedule, zone, target, claims, status })
    }

    pub async fn run(self: Arc<Self>) {
        let cron = &*self;
        let ticks = stream::unfold(None, move |previous| async move {
            let tick = cron.next_tick(previous).await;
            Some((tick, Some(tick)))
        });
        let ticks = ticks.take_until(self.target.callee.invoker.drain.cancelled());
        ticks.for_each_concurrent(OVERLAPPING_RUNS_MAX, |tick| self.fire(tick)).await;
    }

    /// Waits for the next tick, and returns it in Unix seconds.
    async fn next_tick(&self, previous: Option<i64>) -> i64 {
        let clock = &self.target.callee.invoker.container.runtime.config.clock;
        let mut now = clock.now();
        loop {
            let Some(tick) = self.schedule.next_after(now.as_second(), &self.zone) else {
                return std::future::pending().await;
            };
            let remaining = Duration::from_millis((tick * 1000).abs_diff(now.as_millisecond()));
            tokio::time::sleep(remaining.min(SLEEP_MAX)).await;

            now = clock.now();
            // After a backward step, the clock passes the previous tick again.
            if Some(tick) != previous && (tick..=tick + LATE_SECONDS_MAX).contains(&now.as_second()) {
                return tick;
            }
        }
    }

    async fn fire(&self, tick: i64) {
        let claimed = match &self.claims {
            Some(claims) => claims.claim(tick, |time| self.schedule.next_after(time, &self.zone)).await,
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

/// Returns the container's `TZ` if the schedule names no zone, and would have other ticks in that one.
///
/// `TZ` does not select the zone: Spin ignores it too, and an image or a log format must not move a schedule.
fn ignored_time_zone<'a>(schedule: &CronSchedule, env: &'a [(String, String)], now: i64) -> Option<&'a str> {
    let (_, name) = env.iter().rfind(|(key, _)| key == "TZ").filter(|_| schedule.time_zone().is_none())?;
    let zone = time_zone(name)?;
    let mut times = (0..24).map(|hour| now + hour * 3600);
    let differs = times.any(|time| schedule.next_after(time, &zone) != schedule.next_after(time, &TimeZone::UTC));
    differs.then_some(name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tz_is_reported_only_if_it_would_move_the_schedule() {
        for (expression, tz, is_reported) in [
            ("0 9 * * *", "Asia/Tokyo", true),
            ("0 9 * * *", "Etc/UTC", false),
            ("*/5 * * * *", "Asia/Tokyo", false),
            ("CRON_TZ=UTC 0 9 * * *", "Asia/Tokyo", false),
        ] {
            let schedule = CronSchedule::parse(expression, DayMatch::Either).unwrap();
            let env = [("TZ".to_owned(), tz.to_owned())];
            assert_eq!(ignored_time_zone(&schedule, &env, 1_700_000_000).is_some(), is_reported, "{expression} {tz}");
        }
    }
}
