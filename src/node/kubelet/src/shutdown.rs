//! Graceful node shutdown: the Pods leave their Services, and are then stopped with their preStop hooks.
//!
//! Unlike upstream, the Pods are not failed. They keep their sandboxes and restart with the node, which may then be
//! offline.

use std::time::Duration;

use futures::future::join_all;
use kubelet_base::pod::PodExt;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    context::Context,
    pod::{stop, worker::Snapshot},
    pods::Pods,
};

/// The limit on reporting the Pods' readiness. The API may be unavailable.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that the new statuses get to reach the proxies of other nodes, which do not acknowledge them.
const PROPAGATION_DELAY: Duration = Duration::from_millis(500);
/// The time beyond the grace period that the runtime gets to kill the containers.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns when all containers have exited. Critical Pods are stopped last, and get at least a third of `grace`.
pub async fn stop_pods(context: &Context, pods: &Pods, grace: Duration, has_peers: bool) {
    let was_serving = pods.all().iter().any(|snapshot| snapshot.pod.is_ready());
    context.shutting_down.send_replace(true);
    pods.wake_all();
    if has_peers && was_serving && timeout(REPORT_TIMEOUT, reported_unready(pods)).await.is_ok() {
        sleep(PROPAGATION_DELAY).await;
    }

    let started = Instant::now();
    let running = pods.all().into_iter().filter(|snapshot| snapshot.observed.alive().next().is_some());
    let (critical, regular): (Vec<_>, Vec<_>) = running.partition(|snapshot| snapshot.pod.is_critical());
    stop_within(context, &regular, if critical.is_empty() { grace } else { grace / 3 * 2 }).await;
    stop_within(context, &critical, grace.saturating_sub(started.elapsed()).max(grace / 3)).await;
}

async fn reported_unready(pods: &Pods) {
    for mut snapshots in pods.subscribe_all() {
        // A closed channel means that the Pod has been removed.
        let _ = snapshots.wait_for(|snapshot| !snapshot.pod.is_ready()).await;
    }
}

async fn stop_within(context: &Context, pods: &[Snapshot], limit: Duration) {
    let stops = pods.iter().map(|Snapshot { pod, observed, .. }| async move {
        let grace = pod.termination_grace_seconds().min(limit.as_secs().try_into().unwrap_or(i64::MAX));
        // The worker of a deleted Pod has already run its hooks.
        let already_stopping: Vec<_> = observed.alive().filter(|_| pod.is_deleted()).map(|it| it.id.clone()).collect();
        if let Err(status) = stop::stop_containers(context, pod, observed, grace, &already_stopping).await {
            tracing::warn!(%status, pod = pod.display(), "failed to stop pod for shutdown");
        }
    });

    if timeout(limit.saturating_add(KILL_TIMEOUT), join_all(stops)).await.is_err() {
        tracing::warn!("the runtime did not stop all pods in time");
    }
}
