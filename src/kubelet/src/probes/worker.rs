//! Runs one probe of one container periodically.
//!
//! For the first period, and until its first success, a failed readiness or startup probe is retried after 5 ms, 10 ms,
//! 20 ms and so on. These fast retries neither count as failures nor record events. A Pod thus becomes ready promptly
//! instead of up to a period late.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Pod, Probe};
use tokio::time::{Instant, sleep};

use super::{
    Outcome, ProbeKind, Results,
    prober::{Prober, Target},
};
use crate::{
    events::{Recorder, Severity},
    pod::traits::PodExt,
};

const FAST_RETRY_INITIAL: Duration = Duration::from_millis(5);

/// The configuration of a probe worker.
pub struct ProbeConfig {
    /// The Pod as it was when the container started.
    pub pod: Arc<Pod>,
    /// The container name.
    pub container: String,
    /// The container ID.
    pub container_id: String,
    /// The probe type.
    pub kind: ProbeKind,
    /// The probe spec.
    pub probe: Probe,
    /// The default destination of network probes.
    pub target: Target,
    /// How long the container has been running.
    pub running_for: Duration,
    /// Whether the container was adopted and nothing waits for the first result. The first probe is then jittered over
    /// one period, so that a kubelet restart does not probe all Pods at once.
    pub jitter_start: bool,
    /// The jitter as a fraction of the period, in `0.0..1.0`.
    pub jitter: f64,
}

/// Probes until the future is dropped or the result is final. Calls `changed` when the result changes.
pub async fn run(
    config: ProbeConfig,
    prober: Arc<Prober>,
    results: Results,
    recorder: Recorder,
    changed: Arc<dyn Fn() + Send + Sync>,
) {
    let seconds = |value: Option<i32>, default: u64| {
        Duration::from_secs(value.and_then(|value| u64::try_from(value).ok()).unwrap_or(default))
    };
    let period = seconds(config.probe.period_seconds, 10).max(Duration::from_secs(1));
    let threshold =
        |value: Option<i32>, default: u32| value.and_then(|value| u32::try_from(value).ok()).unwrap_or(default).max(1);
    let (success_threshold, failure_threshold) =
        (threshold(config.probe.success_threshold, 1), threshold(config.probe.failure_threshold, 3));
    let delay = seconds(config.probe.initial_delay_seconds, 0).saturating_sub(config.running_for);
    sleep(if config.jitter_start { delay + period.mul_f64(config.jitter) } else { delay }).await;
    if config.kind != ProbeKind::Startup {
        wait_for_start(&config, &results).await;
    }

    let (mut successes, mut failures) = (0, 0);
    let mut fast_retry = (!config.jitter_start && config.kind != ProbeKind::Liveness)
        .then(|| (Instant::now() + period, FAST_RETRY_INITIAL));
    loop {
        let start = Instant::now();
        let result = prober.probe(&config).await;
        let outcome = match &result {
            Ok(Ok(())) => Outcome::Success,
            Ok(Err(_)) | Err(_) => Outcome::Failure,
        };

        if outcome == Outcome::Failure
            && let Some((deadline, retry_delay)) = &mut fast_retry
            && Instant::now() + *retry_delay < *deadline
        {
            sleep(*retry_delay).await;
            *retry_delay *= 2;
            continue;
        }

        fast_retry = None;
        match result {
            Ok(Ok(())) => {}
            Ok(Err(cause)) => {
                let message = format!("{} probe failed: {cause}", config.kind.as_str());
                recorder.container(&config.pod, &config.container, Severity::Warning, "Unhealthy", message);
            }
            Err(cause) => {
                let message = format!("{} probe errored and resulted in unknown state: {cause}", config.kind.as_str());
                recorder.container(&config.pod, &config.container, Severity::Warning, "Unhealthy", message);
            }
        }

        let threshold_reached = match outcome {
            Outcome::Success => {
                (successes, failures) = (successes + 1, 0);
                successes >= success_threshold
            }
            Outcome::Failure => {
                (successes, failures) = (0, failures + 1);
                failures >= failure_threshold
            }
        };

        if threshold_reached {
            if results.set(&config.container_id, config.kind, outcome) {
                changed();
            }
            match (config.kind, outcome) {
                // The container has either finished starting or is about to be restarted.
                (ProbeKind::Startup, _) | (ProbeKind::Liveness, Outcome::Failure) => return,
                _ => {}
            }
        }

        sleep(period.saturating_sub(start.elapsed())).await;
    }
}

/// Waits for the startup probe, if there is one, to succeed.
async fn wait_for_start(config: &ProbeConfig, results: &Results) {
    let has_startup =
        config.pod.find_container(&config.container).is_some_and(|(container, _)| container.startup_probe.is_some());
    if has_startup {
        results.wait_for(&config.container_id, ProbeKind::Startup, Outcome::Success).await;
    }
}
