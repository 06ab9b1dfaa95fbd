//! Stops containers: runs the preStop hook, then calls `StopContainer` with the remaining grace period.

use std::time::Duration;

use api_client::node_liveness::MOVED_ANNOTATION;
use cri::v1;
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};
use kubelet_base::{
    events::Severity,
    pod::{PodExt, is_sidecar},
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    observed_pod::{ContainerId, ObservedContainer, ObservedPod},
    operations::ignore_not_found,
};
use crate::{
    context::Context,
    probes::{ProbeError, ProbeFailure, Target},
};

/// The minimum grace period after a preStop hook, and for a sidecar.
const GRACE_SECONDS_MIN: i64 = 2;
/// How long a moved Pod keeps serving, in addition to its grace period. Proxies do not acknowledge its deletion.
const MOVE_DELAY: Duration = Duration::from_secs(2);

/// A failed lifecycle hook. The message may contain the hook's output.
#[derive(Debug, thiserror::Error)]
pub enum HookError {
    #[error(transparent)]
    Failed(#[from] ProbeFailure),
    #[error(transparent)]
    NotRun(#[from] ProbeError),
    #[error("a tcpSocket hook is not supported")]
    TcpSocket,
}

/// Stops one container and records a `Killing` event with `cause`.
pub async fn stop_container(
    context: &Context,
    pod: &Pod,
    name: &str,
    id: &ContainerId,
    grace_seconds: i64,
    cause: &str,
) -> Result<(), tonic::Status> {
    context.recorder.container(pod, name, Severity::Normal, "Killing", cause);
    let start = Instant::now();
    let mut remaining = grace_seconds;
    if grace_seconds > 0
        && let Some((container, _)) = pod.find_container(name)
        && let Some(hook) = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref())
    {
        let limit = Duration::from_secs(u64::try_from(grace_seconds).unwrap_or(0));
        let ip = pod.status.as_ref().and_then(|status| status.pod_ip.clone()).unwrap_or_default();
        if let Err(cause) =
            Box::pin(run_hook(context, &container, hook, Target::over_network(id.as_str(), ip), limit)).await
        {
            // The hook's output may contain secrets, so it stays out of the event.
            tracing::debug!(%cause, pod = pod.display(), container = name, "preStop hook failed");
            context.recorder.container(pod, name, Severity::Warning, "FailedPreStopHook", "PreStopHook failed");
        }
        remaining -= i64::try_from(start.elapsed().as_secs()).unwrap_or(0);
        remaining = remaining.max(GRACE_SECONDS_MIN);
    }

    let request = v1::StopContainerRequest { container_id: id.to_string(), timeout: remaining };
    ignore_not_found(context.cri.runtime.clone().stop_container(request).await)
}

/// Runs a lifecycle hook.
pub async fn run_hook(
    context: &Context,
    container: &Container,
    hook: &LifecycleHandler,
    mut target: Target,
    limit: Duration,
) -> Result<(), HookError> {
    let outcome = if let Some(action) = &hook.sleep {
        let seconds = Duration::from_secs(u64::try_from(action.seconds).unwrap_or(0));
        // Reaching the timeout is not a failure of a sleep hook.
        let _ = timeout(limit, sleep(seconds)).await;
        Ok(Ok(None))
    } else if let Some(action) = &hook.http_get {
        context.prober.http_get(action, container, &mut target, limit).await
    } else if let Some(action) = &hook.exec {
        context.prober.exec(&target.container_id, action.command.clone().unwrap_or_default(), limit).await
    } else {
        return Err(HookError::TcpSocket);
    };
    // As upstream, a redirect that is not followed causes no event for a hook.
    let _warning = outcome??;
    Ok(())
}

/// Stops a Pod's regular containers in parallel, and then its sidecars in reverse order.
pub async fn stop_containers(
    context: &Context,
    pod: &Pod,
    observed: &ObservedPod,
    grace_seconds: i64,
    already_stopping: &[ContainerId],
) -> Result<(), tonic::Status> {
    let sidecar = |container: &&ObservedContainer| {
        pod.find_container(&container.name)
            .is_some_and(|(container, path)| is_sidecar(&container) && path.starts_with("spec.initContainers"))
    };

    let start = Instant::now();
    let cause = |name: &str| format!("Stopping container {name}");
    let stop = async |container: &ObservedContainer, grace: i64| {
        if already_stopping.contains(&container.id) {
            let request = v1::StopContainerRequest { container_id: container.id.to_string(), timeout: grace };
            return ignore_not_found(context.cri.runtime.clone().stop_container(request).await);
        }
        stop_container(context, pod, &container.name, &container.id, grace, &cause(&container.name)).await
    };

    let main = observed.alive().filter(|container| !sidecar(container));
    for outcome in join_all(main.map(|container| stop(container, grace_seconds))).await {
        outcome?;
    }

    let order = |container: &ObservedContainer| {
        pod.init_containers().iter().position(|init| init.name == container.name).unwrap_or(usize::MAX)
    };
    let mut sidecars: Vec<&ObservedContainer> = observed.alive().filter(sidecar).collect();
    sidecars.sort_by_key(|container| std::cmp::Reverse(order(container)));
    for container in sidecars {
        let elapsed = i64::try_from(start.elapsed().as_secs()).unwrap_or(i64::MAX);
        stop(container, grace_seconds.saturating_sub(elapsed).max(GRACE_SECONDS_MIN)).await?;
    }
    Ok(())
}

/// Stops a Pod's containers, and then every sandbox that the runtime lists for it. Returns the resulting state.
pub async fn kill_pod(
    context: &Context,
    pod: &Pod,
    observed: &ObservedPod,
    grace_seconds: i64,
    already_stopping: &[ContainerId],
) -> Result<ObservedPod, tonic::Status> {
    let is_moved =
        pod.is_deleted() && pod.metadata.annotations.as_ref().is_some_and(|it| it.contains_key(MOVED_ANNOTATION));
    if is_moved && grace_seconds > 0 && observed.alive().next().is_some() {
        sleep(MOVE_DELAY).await;
    }
    stop_containers(context, pod, observed, grace_seconds, already_stopping).await?;

    let uid = pod.uid();
    let mut after = crate::runtime_state::observe(&context.cri, Some(uid)).await?.remove(uid).unwrap_or_default();
    let ready: Vec<String> =
        after.sandboxes.iter().filter(|sandbox| sandbox.ready).map(|sandbox| sandbox.id.clone()).collect();
    let alive = after.alive().next().is_some();
    for id in &ready {
        let request = v1::StopPodSandboxRequest { pod_sandbox_id: id.clone() };
        ignore_not_found(context.cri.runtime.clone().stop_pod_sandbox(request).await)?;
        after.mark_stopped(id);
    }

    if alive {
        // Stopping the sandbox also killed containers that had started in the meantime.
        after = crate::runtime_state::observe(&context.cri, Some(uid)).await?.remove(uid).unwrap_or_default();
    }
    Ok(after)
}
