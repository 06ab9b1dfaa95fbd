//! Reads the status of Pods and EndpointSlices. Each failure is a verb phrase.

use std::sync::Arc;

use k8s_openapi::api::{
    core::v1::{ContainerStateTerminated, ContainerStatus, Pod},
    discovery::v1::EndpointSlice,
};

use crate::{brokers, health, workload::Kind};

/// The exit of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// 0 is success.
    pub code: i32,
    /// The code and its reason, as a verb phrase.
    pub description: String,
}

/// A ready endpoint of the app's Service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backend {
    /// The Pod's name.
    pub pod: String,
    /// The container port.
    pub port: i32,
}

/// Whether the Pod is neither terminating nor evicted.
pub fn is_active(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && !has_failed(pod)
}

/// Lists the ready endpoints.
pub fn backends(slices: &[Arc<EndpointSlice>]) -> Vec<Backend> {
    let mut backends = Vec::new();
    for slice in slices {
        let Some(port) = slice.ports.iter().flatten().find_map(|port| port.port) else { continue };
        let endpoints = slice.endpoints.iter().flatten();
        let ready = endpoints.filter(|endpoint| endpoint.conditions.as_ref().and_then(|it| it.ready) != Some(false));
        let pods = ready.filter_map(|endpoint| endpoint.target_ref.as_ref()?.name.clone());
        backends.extend(pods.map(|pod| Backend { pod, port }));
    }

    // An endpoint can be in two slices at once.
    backends.sort();
    backends.dedup();
    backends
}

/// The status of the container that keeps the Pod from being ready, or else of its first container.
pub fn container(pod: &Pod) -> Option<&ContainerStatus> {
    let status = pod.status.as_ref()?;
    let is_waiting = |container: &&ContainerStatus| container.state.as_ref().is_some_and(|it| it.waiting.is_some());
    let containers = status.container_statuses.as_ref()?;
    let unready = containers.iter().find(|container| !container.ready);
    status.init_container_statuses.iter().flatten().find(is_waiting).or(unready).or(containers.first())
}

/// Whether the Pod runs a Linux container. A Wasm container has no user.
pub fn is_linux(pod: &Pod) -> bool {
    container(pod).is_some_and(|container| container.user.is_some())
}

pub(super) fn is_running(pod: &Pod) -> bool {
    container(pod).and_then(|container| container.state.as_ref()).is_some_and(|state| state.running.is_some())
}

/// Whether all of the Pod's containers are ready.
pub fn has_ready_container(pod: &Pod) -> bool {
    container(pod).is_some_and(|container| container.ready)
}

/// Whether a Pod that is never restarted has ended.
pub(super) fn is_stopped(pod: &Pod) -> bool {
    exit(pod).is_some() || has_failed(pod)
}

fn has_failed(pod: &Pod) -> bool {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Failed")
}

pub(super) fn exit(pod: &Pod) -> Option<Exit> {
    let exit = container(pod)?.state.as_ref()?.terminated.as_ref()?;
    Some(Exit { code: exit.exit_code, description: describe_exit(exit) })
}

/// Returns how often the Pod's containers have been restarted.
pub(super) fn restarts(pod: &Pod) -> i32 {
    let containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    containers.map(|container| container.restart_count).fold(0, i32::saturating_add)
}

/// Describes the exit of a server, also if it has been restarted after its first `known_restarts`.
pub(super) fn crash(pod: &Pod, known_restarts: i32) -> Option<String> {
    let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let last_exit = containers.find_map(|container| container.last_state.as_ref()?.terminated.as_ref());
    let restart = last_exit.filter(|_| restarts(pod) > known_restarts).map(describe_exit);
    exit(pod).map(|exit| exit.description).or_else(|| start_failure(pod)).or(restart)
}

/// Whether the Pod runs a process that can exit. The runtime gives a Wasm handler a new instance instead.
pub(super) fn has_process(pod: &Pod) -> bool {
    let mut ports = pod.spec.iter().flat_map(|spec| &spec.containers).flat_map(|it| it.ports.iter().flatten());
    is_linux(pod) || ports.any(|port| port.name.as_deref() == Some(Kind::TcpServer.scheme()))
}

pub(super) fn eviction(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref().filter(|_| has_failed(pod))?;
    Some(explain("failed", &status.reason, &status.message))
}

pub(super) fn scheduling_failure(pod: &Pod) -> Option<String> {
    let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
    let condition = conditions.find(|condition| condition.reason.as_deref() == Some("Unschedulable"))?;
    Some(explain("failed to start", &condition.reason, &condition.message))
}

/// Describes why a running Pod is not ready, as a sentence.
pub(super) fn obstacle(pod: &Pod) -> Option<String> {
    let outage = brokers::warning(pod).filter(|_| brokers::is_disconnected(pod));
    outage.map(|(reason, message)| format!("{reason}: {message}")).or_else(|| health::describe_pending(pod))
}

/// Describes why the container cannot be created, or is backing off.
pub(super) fn start_failure(pod: &Pod) -> Option<String> {
    let container = container(pod)?;
    let waiting = container.state.as_ref()?.waiting.as_ref()?;
    let last_exit = container.last_state.as_ref().and_then(|state| state.terminated.as_ref());
    match (waiting.reason.as_deref()?, last_exit) {
        ("ContainerCreating" | "PodInitializing", _) => None,
        ("CrashLoopBackOff", Some(exit)) => Some(describe_exit(exit)),
        _ => Some(explain("failed to start", &waiting.reason, &waiting.message)),
    }
}

pub(super) fn describe_exit(exit: &ContainerStateTerminated) -> String {
    let reason = exit.reason.clone().filter(|reason| !matches!(reason.as_str(), "Completed" | "Error"));
    explain(&format!("exited with code {}", exit.exit_code), &reason, &exit.message)
}

fn explain(summary: &str, reason: &Option<String>, message: &Option<String>) -> String {
    let details = [reason, message].into_iter().flatten().map(|text| text.trim()).filter(|text| !text.is_empty());
    [summary].into_iter().chain(details).collect::<Vec<_>>().join(": ")
}
