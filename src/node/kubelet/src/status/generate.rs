//! Computes a Pod's complete status.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{Container, HostIP, Pod, PodIP, PodStatus, ResourceRequirements},
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::Time},
};
use kubelet_base::{
    pod::{PodExt, as_container},
    resources::qos_class,
};

use super::{
    conditions,
    containers::{self, Kind},
    phase,
    resize::ResizeStatus,
};
use crate::{
    pod::{
        observed_pod::{ContainerId, ObservedPod},
        records::ContainerRecords,
        restart_rounds,
    },
    probes::{Outcome, ProbeKind},
};

/// The inputs to [`generate`] besides the Pod.
pub struct StatusInputs<'a> {
    /// The state in the runtime.
    pub observed: &'a ObservedPod,
    /// Returns the latest probe result for a container ID.
    pub probe: &'a dyn Fn(&ContainerId, ProbeKind) -> Option<Outcome>,
    /// The worker's state of each container.
    pub records: &'a ContainerRecords,
    /// Returns whether the container with this ID is about to be restarted, or to stop with the node.
    pub is_leaving: &'a dyn Fn(&ContainerId) -> bool,
    /// The Pod's [round](restart_rounds).
    pub round: u32,
    /// The Pod's allocated requests.
    pub allocated: Option<&'a BTreeMap<String, Quantity>>,
    /// The resources applied to the Pod cgroup.
    pub pod_resources: &'a ResourceRequirements,
    /// The state of an in-place resize.
    pub resizing: &'a ResizeStatus,
    /// Whether all containers have stopped for good.
    pub terminated: bool,
    /// Whether the Pod failed admission and so never had containers.
    pub rejected: bool,
    /// The reason and message if the kubelet itself failed the Pod.
    pub failure: Option<(&'a str, &'a str)>,
    /// The message of the `DisruptionTarget` condition, if the Pod is evicted or preempted.
    pub disruption: Option<&'a str>,
    /// The runtime name, which prefixes container IDs.
    pub runtime_name: &'a str,
    /// The node's IPs, primary first.
    pub node_ips: &'a [String],
    /// When the kubelet first saw the Pod.
    pub first_seen: Timestamp,
    /// The current time.
    pub now: Timestamp,
}

/// Computes the status of `pod`. A pure function.
pub fn generate(pod: &Pod, inputs: &StatusInputs<'_>) -> PodStatus {
    let old = pod.status.clone().unwrap_or_default();
    let never_admitted = pod.is_terminal() && old.container_statuses.is_none() && inputs.observed.is_empty();
    if inputs.rejected || never_admitted {
        return without_containers(pod, old, inputs);
    }

    let init = containers::statuses(pod, pod.init_containers(), inputs, Kind::Init);
    let main = containers::statuses(pod, pod.containers(), inputs, Kind::Main);
    let ephemeral: Vec<Container> = pod.ephemeral_containers().iter().map(as_container).collect();
    let ephemeral = containers::statuses(pod, &ephemeral, inputs, Kind::Ephemeral);
    let initialized = conditions::has_initialized(pod, &init, &main);

    // Report a terminal phase only after all containers have exited, because controllers then replace the Pod.
    let may_run = !inputs.terminated && inputs.observed.alive().next().is_some();
    let failure = inputs.failure.filter(|_| !may_run);
    let phase = match (failure, old.phase.as_deref()) {
        // A terminal phase never changes.
        (_, Some(last @ ("Succeeded" | "Failed"))) => last,
        (Some(_), _) => "Failed",
        // A container that was stopped for a restart does not end the Pod, whatever the restart policy.
        (None, Some("Running")) if inputs.records.any_restarting() && !inputs.terminated => "Running",
        (None, last) if restart_rounds::is_incomplete(pod, inputs.observed, inputs.round) => last.unwrap_or("Pending"),
        (None, last) => match phase::phase(pod, &init, &main, inputs.terminated, initialized) {
            "Succeeded" | "Failed" if may_run => last.unwrap_or("Pending"),
            phase => phase,
        },
    };
    let parts = conditions::ConditionInputs { pod, status_inputs: inputs, phase, init: &init, main: &main };
    let conditions = conditions::conditions(&parts);

    let ips: Vec<String> = match inputs.observed.sandbox() {
        _ if pod.is_host_network() => inputs.node_ips.to_vec(),
        Some(sandbox) if sandbox.ready || inputs.terminated => sandbox.ips.clone(),
        _ => Vec::new(),
    };

    let old_ips = || old.pod_ips.clone().filter(|_| inputs.terminated || pod.is_terminal());
    let pod_ips = Some(ips.into_iter().map(|ip| PodIP { ip }).collect::<Vec<_>>()).filter(|ips| !ips.is_empty());
    let pod_ips = pod_ips.or_else(old_ips);
    PodStatus {
        phase: Some(phase.to_owned()),
        reason: failure.map(|(reason, _)| reason.to_owned()).or(old.reason),
        message: failure.map(|(_, message)| message.to_owned()).or(old.message),
        conditions: Some(conditions),
        host_ip: inputs.node_ips.first().cloned(),
        host_ips: Some(inputs.node_ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        pod_ip: pod_ips.as_ref().and_then(|ips| ips.first()).map(|ip| ip.ip.clone()),
        pod_ips,
        start_time: old.start_time.or(Some(Time(inputs.first_seen))),
        init_container_statuses: Some(init).filter(|list| !list.is_empty()),
        container_statuses: Some(main),
        ephemeral_container_statuses: Some(ephemeral).filter(|list| !list.is_empty()),
        qos_class: old.qos_class.or_else(|| Some(qos_class(pod).to_owned())),
        observed_generation: pod.metadata.generation,
        allocated_resources: inputs.allocated.cloned(),
        resources: Some(inputs.pod_resources.clone())
            .filter(|pod_resources| *pod_resources != ResourceRequirements::default()),
        ..Default::default()
    }
}

/// Returns the status of a rejected Pod. It omits container statuses, which kubectl would show instead of the reason.
fn without_containers(pod: &Pod, old: PodStatus, inputs: &StatusInputs<'_>) -> PodStatus {
    PodStatus {
        phase: old.phase.filter(|_| pod.is_terminal()).or_else(|| Some("Failed".to_owned())),
        reason: inputs.failure.map(|(reason, _)| reason.to_owned()).or(old.reason),
        message: inputs.failure.map(|(_, message)| message.to_owned()).or(old.message),
        start_time: old.start_time.or(Some(Time(inputs.first_seen))),
        qos_class: old.qos_class.or_else(|| Some(qos_class(pod).to_owned())),
        observed_generation: pod.metadata.generation,
        ..Default::default()
    }
}

#[cfg(test)]
#[path = "generate_test.rs"]
mod tests;
