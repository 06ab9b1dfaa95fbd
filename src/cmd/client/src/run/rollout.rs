//! Derives the status of a rollout from Pods, EndpointSlices and Events.

use std::sync::Arc;

use cluster_network::HOST_PORT_CONFLICT;
use component_helpers::messages;
use k8s_openapi::api::{
    core::v1::{ContainerStateTerminated, ContainerStatus, Event, Pod},
    discovery::v1::EndpointSlice,
};
use kube::ResourceExt;

pub use super::health::startup_probe;
use super::{
    manifests::{Kind, REVISION_LABEL, Workload},
    objects::Applied,
    revisions::{self, RESTARTED_AT},
};
use crate::brokers;

/// A workload that has been applied.
#[derive(Debug)]
pub struct Rollout {
    /// The desired state.
    pub workload: Workload,
    /// The values that the API server assigned.
    pub applied: Applied,
}

/// The status of a [`Rollout`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    /// Pods are starting or lack their brokers, or old ones still receive connections.
    Progressing,
    /// The Service has the desired number of endpoints, all of this revision; or the Job's container runs.
    Ready,
    /// The Job's container exited.
    Exited {
        /// The exit code.
        code: i32,
        /// The code and its reason, as a verb phrase.
        description: String,
    },
    /// A Pod cannot start, or a server exited.
    Failed(String),
}

/// A ready endpoint of the app's Service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backend {
    /// The Pod's name.
    pub pod: String,
    /// The container port.
    pub port: i32,
}

impl Rollout {
    /// Selects the Pods that belong to this rollout. A Deployment's evicted and terminating Pods do not.
    pub fn select(&self, mut pods: Vec<Arc<Pod>>) -> Vec<Arc<Pod>> {
        let template = self.applied.deployment.as_ref().and_then(revisions::template);
        let restarted_at = template.and_then(revisions::restarted_at);
        pods.retain(|pod| match &self.applied.job_uid {
            Some(uid) => pod.owner_references().iter().any(|owner| owner.uid == *uid),
            None => {
                pod.labels().get(REVISION_LABEL) == Some(&self.workload.revision)
                    && pod.annotations().get(RESTARTED_AT) == restarted_at
                    && is_active(pod)
            }
        });
        pods
    }

    /// Computes the status from the [selected](Self::select) Pods.
    pub fn status(&self, pods: &[Arc<Pod>], backends: &[Backend]) -> Status {
        if self.workload.kind == Kind::Job {
            return pods.first().map_or(Status::Progressing, |pod| job_status(pod));
        }

        if let Some(failure) = server_failure(pods, self.applied.is_unchanged) {
            return Status::Failed(failure);
        }
        if pods.iter().any(|pod| brokers::is_disconnected(pod)) {
            return Status::Progressing;
        }

        let replicas = if self.applied.is_autoscaled { 1 } else { self.workload.replicas };
        if self.workload.kind == Kind::Worker || self.workload.host_port.is_some() {
            let ready = pods.iter().filter(|pod| has_ready_container(pod)).count();
            return if ready >= replicas { Status::Ready } else { Status::Progressing };
        }

        // The watch of Pods can lag behind that of EndpointSlices, and their status has the host IP and the brokers.
        let is_current =
            |backend: &Backend| pods.iter().any(|pod| pod.name_any() == backend.pod && has_ready_container(pod));
        let is_ready = backends.len() >= replicas && backends.iter().all(is_current);
        if is_ready { Status::Ready } else { Status::Progressing }
    }
}

/// Describes why one of a Deployment's `pods` cannot start or has exited. `is_unchanged` means that they may predate
/// the command.
pub fn server_failure(pods: &[Arc<Pod>], is_unchanged: bool) -> Option<String> {
    // An earlier container may have been stopped with its node. It has failed only once it backs off.
    let crash = |pod: &Pod| {
        let exit = container(pod)?.state.as_ref()?.terminated.as_ref()?;
        (!is_unchanged).then(|| describe_exit(exit))
    };
    pods.iter().find_map(|pod| start_failure(pod).or_else(|| crash(pod)))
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

/// Returns the reason if `event` reports that a quota or an admission plugin rejected a Pod, or that another program
/// holds the node port.
pub fn creation_failure(event: &Event) -> Option<&str> {
    let is_failure = matches!(event.reason.as_deref()?, "FailedCreate" | HOST_PORT_CONFLICT);
    let message = event.message.as_deref().filter(|_| is_failure)?;
    // A new namespace gets its ServiceAccount a moment later, and the controller retries.
    (!message.contains(&messages::service_account_not_found("default"))).then_some(message)
}

/// Formats a Warning Event, or the progress of a long image pull. Other Events are not shown.
pub fn describe_event(event: &Event) -> Option<String> {
    let reason = event.reason.as_deref()?;
    let message = event.message.as_deref()?;
    match (event.type_.as_deref()?, reason) {
        ("Warning", _) => Some(format!("warning: {reason}: {message}")),
        (_, "Pulling") => message.split_once("\": ").map(|(_image, progress)| format!("Pulling the image: {progress}")),
        _ => None,
    }
}

/// The status of the container that keeps the Pod from being ready, or else of its first container.
pub fn container(pod: &Pod) -> Option<&ContainerStatus> {
    let status = pod.status.as_ref()?;
    let is_waiting = |container: &&ContainerStatus| container.state.as_ref().is_some_and(|it| it.waiting.is_some());
    let containers = status.container_statuses.as_ref()?;
    let unready = containers.iter().find(|container| !container.ready);
    status.init_container_statuses.iter().flatten().find(is_waiting).or(unready).or(containers.first())
}

fn has_ready_container(pod: &Pod) -> bool {
    container(pod).is_some_and(|container| container.ready)
}

fn has_failed(pod: &Pod) -> bool {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Failed")
}

fn job_status(pod: &Pod) -> Status {
    let state = container(pod).and_then(|container| container.state.as_ref());
    if let Some(exit) = state.and_then(|state| state.terminated.as_ref()) {
        return Status::Exited { code: exit.exit_code, description: describe_exit(exit) };
    }
    if let Some(status) = pod.status.as_ref().filter(|_| has_failed(pod)) {
        return Status::Failed(explain("failed", &status.reason, &status.message));
    }
    if pod.metadata.deletion_timestamp.is_some() {
        return Status::Failed("was deleted".to_owned());
    }

    match start_failure(pod) {
        Some(failure) => Status::Failed(failure),
        None if state.is_some_and(|state| state.running.is_some()) => Status::Ready,
        None => Status::Progressing,
    }
}

/// Describes why the Pod is unschedulable or its container is backing off.
fn start_failure(pod: &Pod) -> Option<String> {
    let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
    if let Some(condition) = conditions.find(|condition| condition.reason.as_deref() == Some("Unschedulable")) {
        return Some(explain("failed to start", &condition.reason, &condition.message));
    }

    let container = container(pod)?;
    let waiting = container.state.as_ref()?.waiting.as_ref()?;
    let last_exit = container.last_state.as_ref().and_then(|state| state.terminated.as_ref());
    match (waiting.reason.as_deref()?, last_exit) {
        ("ContainerCreating" | "PodInitializing", _) => None,
        ("CrashLoopBackOff", Some(exit)) => Some(describe_exit(exit)),
        _ => Some(explain("failed to start", &waiting.reason, &waiting.message)),
    }
}

fn describe_exit(exit: &ContainerStateTerminated) -> String {
    let reason = exit.reason.clone().filter(|reason| !matches!(reason.as_str(), "Completed" | "Error"));
    explain(&format!("exited with code {}", exit.exit_code), &reason, &exit.message)
}

fn explain(summary: &str, reason: &Option<String>, message: &Option<String>) -> String {
    let details = [reason, message].into_iter().flatten().map(|text| text.trim()).filter(|text| !text.is_empty());
    [summary].into_iter().chain(details).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn rollout(kind: Kind, replicas: usize) -> Rollout {
        let workload = Workload { kind, replicas, host_port: None, revision: "new".to_owned(), objects: Vec::new() };
        let job_uid = (kind == Kind::Job).then(|| "new".to_owned());
        Rollout { workload, applied: Applied { job_uid, ..Applied::default() } }
    }

    fn pod(name: &str, revision: &str, status: Value) -> Arc<Pod> {
        let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "app", "uid": revision});
        let metadata = json!({"name": name, "labels": {REVISION_LABEL: revision}, "ownerReferences": [owner]});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap())
    }

    fn in_state(state: Value) -> Value {
        let is_ready = state.get("running").is_some();
        let last_state = json!({"terminated": {"exitCode": 3}});
        json!({"containerStatuses": [{"ready": is_ready, "state": state, "lastState": last_state}]})
    }

    fn status(rollout: &Rollout, pods: &[Arc<Pod>], ready: &[&str]) -> Status {
        let backends: Vec<_> = ready.iter().map(|pod| Backend { pod: (*pod).to_owned(), port: 80 }).collect();
        rollout.status(&rollout.select(pods.to_vec()), &backends)
    }

    #[test]
    fn deployment_is_ready_once_only_new_pods_are_endpoints() {
        let running = || in_state(json!({"running": {}}));
        let pods = [pod("a", "new", running()), pod("b", "new", running()), pod("c", "old", running())];
        let rollout = rollout(Kind::Http, 2);

        assert_eq!(status(&rollout, &pods, &["a"]), Status::Progressing);
        assert_eq!(status(&rollout, &pods, &["a", "b", "c"]), Status::Progressing);
        assert_eq!(status(&rollout, &pods, &["a", "b"]), Status::Ready);
    }

    #[test]
    fn deployment_is_not_ready_before_the_status_of_its_endpoint_is_known() {
        let pods = [pod("a", "new", json!({"phase": "Pending"}))];
        assert_eq!(status(&rollout(Kind::Http, 1), &pods, &["a"]), Status::Progressing);
    }

    #[test]
    fn deployment_is_not_ready_without_its_brokers() {
        for (is_connected, reason, expected) in
            [("False", "BrokerUnavailable", Status::Progressing), ("True", "BrokerLimited", Status::Ready)]
        {
            let mut running = in_state(json!({"running": {}}));
            running["conditions"] =
                json!([{"type": "coracle.dev/BrokersConnected", "status": is_connected, "reason": reason}]);
            assert_eq!(status(&rollout(Kind::Http, 1), &[pod("a", "new", running)], &["a"]), expected);
        }
    }

    #[test]
    fn failures_of_earlier_revisions_are_ignored() {
        let pods = [pod("a", "old", in_state(json!({"terminated": {"exitCode": 1}})))];
        assert_eq!(status(&rollout(Kind::Http, 1), &pods, &[]), Status::Progressing);
        assert_eq!(status(&rollout(Kind::Job, 1), &pods, &[]), Status::Progressing);
    }

    #[test]
    fn unchanged_deployment_fails_only_when_a_container_backs_off() {
        let mut rollout = rollout(Kind::Http, 1);
        rollout.applied.is_unchanged = true;
        let status_in = |state| status(&rollout, &[pod("a", "new", in_state(state))], &[]);

        assert_eq!(status_in(json!({"terminated": {"exitCode": 0}})), Status::Progressing);
        let backing_off = json!({"waiting": {"reason": "CrashLoopBackOff"}});
        assert_eq!(status_in(backing_off), Status::Failed("exited with code 3".to_owned()));
    }

    #[test]
    fn failure_names_its_cause() {
        let unschedulable = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable"});
        for (pod_status, expected) in [
            (json!({"conditions": [unschedulable]}), "failed to start: Unschedulable"),
            (
                in_state(json!({"waiting": {"reason": "ErrImagePull", "message": "invalid component"}})),
                "failed to start: ErrImagePull: invalid component",
            ),
            (in_state(json!({"waiting": {"reason": "CrashLoopBackOff"}})), "exited with code 3"),
            (
                in_state(json!({"terminated": {"exitCode": 137, "reason": "OOMKilled"}})),
                "exited with code 137: OOMKilled",
            ),
        ] {
            let status = status(&rollout(Kind::Http, 1), &[pod("a", "new", pod_status)], &[]);
            assert_eq!(status, Status::Failed(expected.to_owned()));
        }
    }

    #[test]
    fn evicted_pod_fails_a_job_but_not_a_deployment() {
        let pods = [pod("a", "new", json!({"phase": "Failed", "reason": "Evicted"}))];
        assert_eq!(status(&rollout(Kind::Job, 1), &pods, &[]), Status::Failed("failed: Evicted".to_owned()));
        assert_eq!(status(&rollout(Kind::Http, 1), &pods, &[]), Status::Progressing);
    }
}
