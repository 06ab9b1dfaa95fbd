//! Container statuses.

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{
        Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
        ContainerStatus, ContainerUser, LinuxContainerUser, Pod, ResourceRequirements, VolumeMountStatus,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use kubelet_base::pod::{PodExt, is_sidecar};
use kubelet_volumes::is_recursive_read_only;

use super::generate::StatusInputs;
use crate::{
    pod::{
        observed_pod::{ObservedContainer, Phase},
        restart, restart_rounds,
    },
    probes::{Outcome, ProbeKind},
};

/// Truncates Unix nanoseconds to the whole seconds of an API time. Zero means unset and yields `None`.
pub fn seconds(nanoseconds: i64) -> Option<Time> {
    let whole = nanoseconds.div_euclid(1_000_000_000);
    Timestamp::from_second(whole).ok().filter(|_| nanoseconds != 0).map(Time)
}

/// The list in the Pod spec that a container belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// `initContainers`.
    Init,
    /// `containers`.
    Main,
    /// `ephemeralContainers`.
    Ephemeral,
}

/// Returns the statuses of `containers` in the same order.
pub(super) fn statuses(
    pod: &Pod,
    containers: &[Container],
    inputs: &StatusInputs<'_>,
    kind: Kind,
) -> Vec<ContainerStatus> {
    containers.iter().map(|container| status(pod, container, inputs, kind)).collect()
}

fn status(pod: &Pod, container: &Container, inputs: &StatusInputs<'_>, kind: Kind) -> ContainerStatus {
    let old = old_status(pod, &container.name, kind);
    let mut instances = inputs.observed.all(&container.name);
    let waiting = |reason: &str, message: Option<&str>| ContainerState {
        waiting: Some(ContainerStateWaiting { reason: Some(reason.to_owned()), message: message.map(str::to_owned) }),
        ..Default::default()
    };

    let default_reason = default_waiting_reason(pod);
    let mut status = ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        state: Some(waiting(default_reason, None)),
        restart_count: old.map_or(0, |old| old.restart_count),
        last_state: Some(old.and_then(|old| old.last_state.clone()).unwrap_or_default()),
        started: Some(false),
        volume_mounts: volume_mounts(container, inputs.runtime_name),
        ..Default::default()
    };

    let record = inputs.records.get(&container.name);
    let is_restarting = inputs.records.is_restarting(&container.name);
    let reason = record.and_then(|record| record.waiting.as_ref());
    if let Some(newest) = instances.next() {
        status.image = newest.image.clone();
        status.image_id = newest.image_id.clone();
        status.user = newest.user.as_deref().map(user);
        status.container_id = Some(format!("{}://{}", inputs.runtime_name, newest.id));
        // While a container waits, clients take `lastState` for the run that the count refers to.
        let restart_count = newest.restart_count.saturating_sub((newest.phase == Phase::Created).into());
        status.restart_count = i32::try_from(restart_count).unwrap_or(i32::MAX);
        let state = state(pod, newest, inputs);
        let previous = instances.next().map(|previous| self::state(pod, previous, inputs));
        status.last_state = Some(previous.or(status.last_state).unwrap_or_default());

        let is_superseded = restart_rounds::is_superseded(pod, newest, inputs.round);
        // A container that will restart is reported as waiting, with its exit in `lastState`.
        let restarts = newest.phase == Phase::Exited
            && !inputs.terminated
            && kind != Kind::Ephemeral
            && (restart::should_start(pod, container, inputs.observed)
                || is_superseded
                || is_restarting
                || is_sidecar(container) && !pod.is_deleted());

        // Never report a forced restart as terminated. Under some restart policies that state is final.
        let is_replaced = restarts && is_restarting;
        let reason = reason.map(|reason| waiting(reason.reason.as_str(), Some(&reason.message)));
        let reason = reason.or_else(|| (restarts && is_superseded).then(|| waiting("RestartingAllContainers", None)));
        match reason.or_else(|| is_replaced.then(|| waiting(default_reason, None))) {
            Some(reason) if restarts || newest.phase == Phase::Created => {
                if restarts {
                    status.last_state = Some(state);
                }
                status.state = Some(reason);
            }
            _ => status.state = Some(state),
        }

        let allocated = container.resources.clone().unwrap_or_default();
        status.allocated_resources = allocated.requests.clone();
        status.resources = Some(allocated);
        if newest.phase == Phase::Running {
            let applied = record.and_then(|record| record.applied.as_ref());
            let applied = applied.map(|applied| without_inherited_limits(container, applied));
            status.resources = applied.or(status.resources);
            status.started = Some(is_started(container, newest, inputs));
            status.ready = is_ready(container, newest, inputs);
        }

        if kind == Kind::Init && !is_sidecar(container) {
            status.ready = newest.phase == Phase::Exited && newest.exit_code == 0 && !is_superseded;
        }
    } else if inputs.terminated && inputs.observed.sandboxes.is_empty() && old.is_some_and(was_terminated) {
        // The runtime no longer has the container, so keep its last reported terminated status.
        if let Some(old) = old {
            status = old.clone();
        }
    } else if let Some(reason) = reason {
        status.state = Some(waiting(reason.reason.as_str(), Some(&reason.message)));
    }

    status
}

fn user(user: &cri::v1::LinuxContainerUser) -> ContainerUser {
    let supplemental_groups = Some(user.supplemental_groups.clone()).filter(|groups| !groups.is_empty());
    ContainerUser { linux: Some(LinuxContainerUser { uid: user.uid, gid: user.gid, supplemental_groups }) }
}

/// Returns a container's applied resources without the limits that it inherits from the Pod.
fn without_inherited_limits(container: &Container, applied: &ResourceRequirements) -> ResourceRequirements {
    let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    let mut applied = applied.clone();
    applied.limits = applied.limits.and_then(|mut list| {
        list.retain(|name, _| limits.is_some_and(|limits| limits.contains_key(name)));
        Some(list).filter(|list| !list.is_empty())
    });
    applied
}

fn was_terminated(old: &ContainerStatus) -> bool {
    old.state.as_ref().is_some_and(|state| state.terminated.is_some())
}

fn old_status<'a>(pod: &'a Pod, name: &str, kind: Kind) -> Option<&'a ContainerStatus> {
    let status = pod.status.as_ref()?;
    let list = match kind {
        Kind::Init => &status.init_container_statuses,
        Kind::Main => &status.container_statuses,
        Kind::Ephemeral => &status.ephemeral_container_statuses,
    };
    list.as_ref()?.iter().find(|status| status.name == name)
}

/// Returns the reason of a container that is about to start.
fn default_waiting_reason(pod: &Pod) -> &'static str {
    if pod.init_containers().is_empty() { "ContainerCreating" } else { "PodInitializing" }
}

fn state(pod: &Pod, container: &ObservedContainer, inputs: &StatusInputs<'_>) -> ContainerState {
    match container.phase {
        Phase::Running => ContainerState {
            running: Some(ContainerStateRunning { started_at: seconds(container.started_at) }),
            ..Default::default()
        },
        Phase::Created | Phase::Unknown => ContainerState {
            waiting: Some(ContainerStateWaiting {
                reason: Some(default_waiting_reason(pod).to_owned()),
                message: None,
            }),
            ..Default::default()
        },
        Phase::Exited => ContainerState {
            terminated: Some(ContainerStateTerminated {
                exit_code: container.exit_code,
                reason: Some(container.reason.clone()).filter(|reason| !reason.is_empty()),
                message: Some(container.message.clone()).filter(|message| !message.is_empty()),
                started_at: seconds(container.started_at),
                finished_at: seconds(container.finished_at),
                container_id: Some(format!("{}://{}", inputs.runtime_name, container.id)),
                signal: None,
            }),
            ..Default::default()
        },
    }
}

fn is_started(container: &Container, running: &ObservedContainer, inputs: &StatusInputs<'_>) -> bool {
    container.startup_probe.is_none() || (inputs.probe)(&running.id, ProbeKind::Startup) == Some(Outcome::Success)
}

fn is_ready(container: &Container, running: &ObservedContainer, inputs: &StatusInputs<'_>) -> bool {
    is_started(container, running, inputs)
        && !(inputs.is_leaving)(&running.id)
        && running.health.as_ref().is_none_or(|health| health.is_ready)
        && (container.readiness_probe.is_none()
            || (inputs.probe)(&running.id, ProbeKind::Readiness) == Some(Outcome::Success))
}

fn volume_mounts(container: &Container, runtime_name: &str) -> Option<Vec<VolumeMountStatus>> {
    let mounts = container.volume_mounts.iter().flatten().map(|mount| VolumeMountStatus {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        read_only: mount.read_only,
        recursive_read_only: mount.read_only.unwrap_or(false).then(|| {
            let is_recursive = is_recursive_read_only(mount, runtime_name);
            if is_recursive { "Enabled" } else { "Disabled" }.to_owned()
        }),
        ..Default::default()
    });
    Some(mounts.collect::<Vec<_>>()).filter(|mounts| !mounts.is_empty())
}
