//! Graceful node shutdown: the Pods leave their Services, and are then stopped with their preStop hooks.
//!
//! Unlike upstream, the Pods are not failed. They keep their sandboxes and restart with the node, which may then be
//! offline.

use std::{collections::BTreeMap, time::Duration};

use api_client::Reflector;
use futures::future::join_all;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kube::{Api, runtime::watcher};
use kubelet_base::pod::PodExt;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    context::Context,
    pod::{stop, worker::Snapshot},
    pods::Pods,
};

/// The limit on reporting the Pods' readiness. The API may be unavailable.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit on the update of the EndpointSlices. A leader that has just taken over must first start its controllers.
const ENDPOINTS_TIMEOUT: Duration = Duration::from_secs(5);
/// Other EndpointSlices may not follow the Pods' readiness.
const MANAGED_SLICES: &str = "endpointslice.kubernetes.io/managed-by=endpointslice-controller.k8s.io";
/// The time that the new EndpointSlices get to reach the proxies of other nodes, which do not acknowledge them.
const PROPAGATION_DELAY: Duration = Duration::from_millis(500);
/// The time beyond the grace period that the runtime gets to kill the containers.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns when all containers have exited. Critical Pods are stopped last, and get at least a third of `grace`.
pub async fn stop_pods(context: &Context, pods: &Pods, grace: Duration, has_peers: bool) {
    let was_serving = pods.all().iter().any(|snapshot| snapshot.pod.is_ready());
    context.shutting_down.send_replace(true);
    pods.wake_all();
    if has_peers && was_serving && timeout(REPORT_TIMEOUT, reported_unready(pods)).await.is_ok() {
        if timeout(ENDPOINTS_TIMEOUT, left_services(context)).await.is_err() {
            tracing::warn!("stopping pods that may still be endpoints of services");
        }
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

/// Waits until no EndpointSlice has a serving endpoint on this node.
async fn left_services(context: &Context) {
    let node = context.config.node_name.clone();
    let config = watcher::Config::default().labels(MANAGED_SLICES);
    let mut slices = Reflector::new(Api::<EndpointSlice>::all(context.config.client.clone()), config, move |slice| {
        serves_on(&slice, &node).then_some(())
    });

    let mut remaining = BTreeMap::new();
    while let Some(delta) = slices.next().await {
        delta.apply_to(&mut remaining);
        if remaining.is_empty() {
            return;
        }
    }
}

fn serves_on(slice: &EndpointSlice, node: &str) -> bool {
    let is_serving = |endpoint: &Endpoint| endpoint.conditions.as_ref().and_then(|it| it.serving) == Some(true);
    slice.endpoints.iter().flatten().any(|endpoint| endpoint.node_name.as_deref() == Some(node) && is_serving(endpoint))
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn endpoint_that_is_published_while_not_ready_does_not_delay_the_shutdown() {
        let endpoint = |node, serving| json!({"addresses": ["10.32.0.2"], "nodeName": node, "conditions": {"ready": true, "serving": serving}});
        let slice = json!({"addressType": "IPv4", "endpoints": [endpoint("n1", false), endpoint("n2", true)]});
        let slice = serde_json::from_value(slice).expect("an EndpointSlice");

        assert!(!serves_on(&slice, "n1"));
        assert!(serves_on(&slice, "n2"));
    }
}
