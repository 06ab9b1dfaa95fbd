//! Runs one probe of one container periodically.
//!
//! For the first period, and until its first success, a failed readiness or startup probe is retried after 5 ms, 10 ms,
//! 20 ms and so on. These fast retries neither count as failures nor record events. A Pod thus becomes ready promptly
//! instead of up to a period late. While its port refuses connections, which costs the app nothing, the retries are
//! closer together, and continue beyond a short first period.
//!
//! Later probes are aligned to the node's ticks, so that 10,000 of them cause only ten wake-ups per second.

use std::{sync::Arc, time::Duration};

use component_base::{Backoff, failpoint, panics};
use component_helpers::event_annotations::HTTP_STATUS;
use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use kubelet_base::{events::Severity, pod::PodExt, retry::OPERATION_BACKOFF};
use pod_annotations::STARTUP_REQUEST;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use super::{
    Outcome, ProbeError, ProbeKind, Results,
    error::ProbeFailure,
    http::HttpError,
    prober::{ProbeResult, Target},
};
use crate::{
    context::Context,
    pod::worker::{Mailbox, Snapshot},
};

/// The label under which panics are counted.
const TASK_NAME: &str = "probe";
const FIRST_RETRY: Duration = Duration::from_millis(5);
/// The probe's period ends these retries, so they need no maximum.
const FAST_RETRIES: Backoff = Backoff::new(FIRST_RETRY, Duration::MAX).without_jitter();

/// For this long, a refused connection keeps the fast retries going. One failure still counts in each period.
const LISTEN_TIME: Duration = Duration::from_secs(10);

/// The task of one probe.
pub struct ProbeWorker {
    /// The node's prober and event recorder.
    pub context: Arc<Context>,
    /// The source of the probe's spec, which is immutable. Holding the Pod itself would keep an outdated version alive.
    pub snapshots: watch::Receiver<Snapshot>,
    /// Woken when the result changes, and after the first attempt.
    pub mailbox: Arc<Mailbox>,
    /// The Pod's probe results.
    pub results: Results,
    /// The container name.
    pub container: String,
    /// The probe type.
    pub kind: ProbeKind,
    /// The container and its IP.
    pub target: Target,
    /// The probe's timing and thresholds.
    pub schedule: Schedule,
    /// Dropped after the first attempt, which the Pod worker observes through a weak reference.
    pub first_attempt: Option<Arc<()>>,
}

/// When a probe runs, and how many equal results in a row count.
pub struct Schedule {
    delay: Duration,
    period: Duration,
    success_threshold: u32,
    failure_threshold: u32,
    is_jittered: bool,
}

impl Schedule {
    /// `jitter` delays the first probe by that fraction of the period, so that a restarted kubelet does not probe all
    /// Pods at once.
    pub fn new(probe: &Probe, running_for: Duration, jitter: Option<f64>) -> Self {
        let number = |value: Option<i32>, default| value.and_then(|value| u32::try_from(value).ok()).unwrap_or(default);
        let period = Duration::from_secs(number(probe.period_seconds, 10).max(1).into());
        let delay = Duration::from_secs(number(probe.initial_delay_seconds, 0).into()).saturating_sub(running_for);
        Self {
            delay: delay + period.mul_f64(jitter.unwrap_or(0.0)),
            period,
            success_threshold: number(probe.success_threshold, 1).max(1),
            failure_threshold: number(probe.failure_threshold, 3).max(1),
            is_jittered: jitter.is_some(),
        }
    }

    /// Returns whether the first attempt runs at once.
    pub fn is_immediate(&self) -> bool {
        self.delay.is_zero()
    }

    fn threshold(&self, outcome: Outcome) -> u32 {
        match outcome {
            Outcome::Success => self.success_threshold,
            Outcome::Failure => self.failure_threshold,
        }
    }
}

/// The time in which a failed probe is retried instead of counted.
#[derive(Clone, Copy)]
struct FastRetries {
    /// The time of the container's first probe.
    started: Instant,
    until: Instant,
}

impl FastRetries {
    /// Returns the time of the next retry. A port that opens is noticed within a tenth of the time that it took.
    fn next(self, now: Instant, is_refused: bool, backoff: &mut Backoff) -> Option<Instant> {
        let delay = if is_refused { FIRST_RETRY.max((now - self.started) / 10) } else { backoff.next_delay() };
        Some(now + delay).filter(|retry_at| *retry_at < self.until)
    }
}

impl ProbeWorker {
    /// Probes until the future is dropped or the result is final.
    pub async fn run(mut self: Box<Self>) {
        if !self.schedule.is_immediate() {
            sleep(self.schedule.delay).await;
        }
        if self.kind != ProbeKind::Startup && self.has_startup_probe() {
            self.results.wait_for(&self.target.container_id, ProbeKind::Startup, Outcome::Success).await;
        }

        let started = Instant::now();
        let mut due = started;
        let mut has_fast_retries = !self.schedule.is_jittered && self.kind != ProbeKind::Liveness;
        let mut streak = (Outcome::Success, 0_u32);
        loop {
            let retries = has_fast_retries.then(|| FastRetries { started, until: due + self.schedule.period });
            // Boxed, so that the task is small while it sleeps.
            let (outcome, is_refused) = Box::pin(self.supervised_probe(retries)).await;
            streak = (outcome, if streak.0 == outcome { streak.1.saturating_add(1) } else { 1 });
            let is_settled = streak.1 >= self.schedule.threshold(outcome);
            let has_changed = is_settled && self.results.set(&self.target.container_id, self.kind, outcome);
            self.finish_attempt(has_changed);

            // The container has either finished starting or is about to be restarted.
            let is_final =
                matches!((self.kind, outcome), (ProbeKind::Startup, _) | (ProbeKind::Liveness, Outcome::Failure));
            if is_settled && is_final {
                return;
            }

            if has_fast_retries && is_refused && started.elapsed() < LISTEN_TIME {
                // The next period's retries begin where these have ended.
                due = (due + self.schedule.period).max(Instant::now());
            } else {
                if std::mem::take(&mut has_fast_retries) {
                    due = Instant::now();
                }
                due = self.context.prober.next_tick((due + self.schedule.period).max(Instant::now()));
            }
            sleep_until(due).await;
        }
    }

    /// Repeats [`Self::probe`] with backoff while it panics. A panic is no probe failure, so that a bug in the kubelet
    /// does not restart a healthy container.
    async fn supervised_probe(&mut self, retries: Option<FastRetries>) -> (Outcome, bool) {
        let mut backoff = OPERATION_BACKOFF;
        loop {
            let error = match panics::catch(TASK_NAME, self.probe(retries)).await {
                Ok(outcome) => return outcome,
                Err(error) => error,
            };
            let kind = self.kind.as_str();
            tracing::error!(%error, pod = self.pod().display(), container = self.container, kind, "retrying probe");

            self.finish_attempt(false);
            backoff.wait().await;
        }
    }

    /// Runs the probe and records its result, after any `retries`. Also returns whether the connection was refused.
    async fn probe(&mut self, retries: Option<FastRetries>) -> (Outcome, bool) {
        let mut backoff = FAST_RETRIES;
        loop {
            // Boxed, so that its memory is free between the retries.
            let result = Box::pin(self.attempt()).await;
            let outcome = if matches!(result, Ok(Ok(_))) { Outcome::Success } else { Outcome::Failure };
            let is_refused = matches!(&result, Ok(Err(failure)) if failure.is_refused());

            let retry_at = retries.and_then(|retries| retries.next(Instant::now(), is_refused, &mut backoff));
            let Some(retry_at) = retry_at.filter(|_| outcome == Outcome::Failure) else {
                self.results.count(&self.container, self.kind, &result);
                self.record_event(result);
                return (outcome, is_refused);
            };

            self.finish_attempt(false);
            sleep_until(retry_at).await;
        }
    }

    async fn attempt(&mut self) -> ProbeResult {
        failpoint::check(TASK_NAME);
        let pod = self.pod();
        let container = find_container(&pod, &self.container);
        let spec = container.and_then(|container| Some((container, self.kind.spec(container)?)));
        let (container, probe) = spec.ok_or_else(|| ProbeError::NoContainer(self.container.clone()))?;

        let request = pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(STARTUP_REQUEST.key));
        if self.kind == ProbeKind::Startup && request.is_some_and(|value| value == "true") {
            return Box::pin(self.context.prober.request_root(probe, container, &mut self.target)).await;
        }
        self.context.prober.probe(probe, container, &mut self.target).await
    }

    fn finish_attempt(&mut self, has_changed: bool) {
        if self.first_attempt.take().is_some() || has_changed {
            self.mailbox.wake();
        }
    }

    fn record_event(&self, result: ProbeResult) {
        let kind = self.kind.as_str();
        let status = match &result {
            Ok(Err(ProbeFailure::Http(HttpError::Status(code)))) => Some((HTTP_STATUS, u64::from(*code))),
            _ => None,
        };
        let (reason, message) = match result {
            Ok(Ok(None)) => return,
            Ok(Ok(Some(warning))) => ("ProbeWarning", format!("{kind} probe warning: {warning}")),
            Ok(Err(cause)) => ("Unhealthy", format!("{kind} probe failed: {cause}")),
            Err(cause) => ("Unhealthy", format!("{kind} probe errored and resulted in unknown state: {cause}")),
        };
        self.context.recorder.container_annotated(
            &self.pod(),
            &self.container,
            Severity::Warning,
            reason,
            message,
            status,
        );
    }

    fn has_startup_probe(&self) -> bool {
        find_container(&self.pod(), &self.container).is_some_and(|container| container.startup_probe.is_some())
    }

    fn pod(&self) -> Arc<Pod> {
        self.snapshots.borrow().pod.clone()
    }
}

fn find_container<'p>(pod: &'p Pod, name: &str) -> Option<&'p Container> {
    pod.containers().iter().chain(pod.init_containers()).find(|container| container.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the milliseconds at which a probe that keeps failing is attempted in its first second.
    fn attempts(is_refused: bool) -> Vec<u128> {
        let started = Instant::now();
        let retries = FastRetries { started, until: started + Duration::from_secs(1) };
        let mut backoff = FAST_RETRIES;
        let times = std::iter::successors(Some(started), |now| retries.next(*now, is_refused, &mut backoff));
        times.map(|time| (time - started).as_millis()).collect()
    }

    #[test]
    fn only_a_refused_connection_is_retried_closely() {
        assert_eq!(attempts(false), [0, 5, 15, 35, 75, 155, 315, 635]);

        let refused = attempts(true);
        assert!(refused.len() < 50 && refused.last() > Some(&900), "{refused:?}");
        assert!(refused.windows(2).all(|pair| pair[1] - pair[0] <= 100), "{refused:?}");
    }
}
