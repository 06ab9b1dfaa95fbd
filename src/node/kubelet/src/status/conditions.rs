//! Pod conditions.

use cri::health::BrokerState;
use k8s_openapi::{
    api::core::v1::{ContainerStatus, Pod, PodCondition},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kubelet_base::pod::{PodExt, is_sidecar};

use super::{find, generate::StatusInputs};
use crate::pod::restart_rounds;

/// Present while a running container has connections to message brokers.
pub(super) const BROKERS_CONNECTED: &str = "coracle.dev/BrokersConnected";
/// Present while a large share of a Wasm container's requests fail.
pub(super) const REQUESTS_FAILING: &str = "coracle.dev/RequestsFailing";
const SANDBOX_READY: &str = "PodReadyToStartContainers";
const NANOSECONDS_PER_SECOND: i64 = 1_000_000_000;

/// The inputs from which the conditions are computed.
pub(super) struct ConditionInputs<'a> {
    pub pod: &'a Pod,
    pub status_inputs: &'a StatusInputs<'a>,
    pub phase: &'a str,
    pub init: &'a [ContainerStatus],
    pub main: &'a [ContainerStatus],
}

/// Returns all kubelet-owned conditions. An unchanged condition keeps its `lastTransitionTime`.
pub(super) fn conditions(inputs: &ConditionInputs<'_>) -> Vec<PodCondition> {
    let containers_ready = containers_ready(inputs);
    let brokers = brokers_connected(inputs);
    let ready = ready(inputs, &containers_ready, brokers.as_ref());
    let all = [network_ready(inputs), initialized(inputs), ready, containers_ready, condition("PodScheduled", true)];
    let resizing = inputs.status_inputs.resizing.conditions();
    let disruption = inputs
        .status_inputs
        .disruption
        .map(|message| with_reason(condition("DisruptionTarget", true), "TerminationByKubelet", message.to_owned()));
    let restarting = restart_rounds::has_rule(inputs.pod).then(|| all_containers_restarting(inputs));
    all.into_iter()
        .chain(disruption)
        .chain(resizing)
        .chain(restarting)
        .chain(brokers)
        .chain(requests_failing(inputs))
        .map(|condition| with_transition_time(inputs, condition))
        .collect()
}

fn condition(name: &str, status: bool) -> PodCondition {
    PodCondition {
        type_: name.to_owned(),
        status: if status { "True" } else { "False" }.to_owned(),
        ..Default::default()
    }
}

fn with_transition_time(inputs: &ConditionInputs<'_>, mut condition: PodCondition) -> PodCondition {
    let old = inputs.pod.status.as_ref().and_then(|status| status.conditions.as_ref());
    let old = old.and_then(|old| old.iter().find(|old| old.type_ == condition.type_));
    condition.last_transition_time = match old {
        Some(old) if old.status == condition.status => old.last_transition_time.clone(),
        _ => None,
    }
    .or(Some(Time(inputs.status_inputs.now)));

    // A restart of the host replaces the sandbox without a status in between.
    if let Some(sandbox) = inputs.status_inputs.observed.sandbox().filter(|_| condition.type_ == SANDBOX_READY) {
        let created = jiff::Timestamp::from_second(sandbox.created_at / NANOSECONDS_PER_SECOND).ok().map(Time);
        condition.last_transition_time = condition.last_transition_time.max(created);
    }
    condition.observed_generation = condition.observed_generation.or(inputs.pod.metadata.generation);
    condition
}

fn network_ready(inputs: &ConditionInputs<'_>) -> PodCondition {
    let up = |sandbox: &crate::pod::observed_pod::ObservedSandbox| {
        sandbox.ready && (inputs.pod.is_host_network() || !sandbox.ips.is_empty())
    };
    condition(SANDBOX_READY, inputs.status_inputs.observed.sandbox().is_some_and(up))
}

fn all_containers_restarting(inputs: &ConditionInputs<'_>) -> PodCondition {
    let name = "AllContainersRestarting";
    match inputs.phase {
        "Succeeded" => with_reason(condition(name, false), "PodCompleted", String::new()),
        "Failed" => with_reason(condition(name, false), "PodFailed", String::new()),
        _ if restart_rounds::is_beginning(inputs.status_inputs.observed, inputs.status_inputs.round) => {
            let message = "container exited with restart policy rule".to_owned();
            with_reason(condition(name, true), "RestartAllContainersStarted", message)
        }
        _ => condition(name, false),
    }
}

fn brokers_connected(inputs: &ConditionInputs<'_>) -> Option<PodCondition> {
    let containers = inputs.status_inputs.observed.alive();
    let worst = containers.filter_map(|container| container.health.as_ref()?.brokers.as_ref()).max()?;

    let connected = |status| condition(BROKERS_CONNECTED, status);
    Some(match worst {
        BrokerState::Connected => connected(true),
        BrokerState::Limited(message) => with_reason(connected(true), "BrokerLimited", message.clone()),
        BrokerState::Connecting => {
            PodCondition { status: "Unknown".to_owned(), ..with_reason(connected(false), "Connecting", String::new()) }
        }
        BrokerState::Unavailable(error) => with_reason(connected(false), "BrokerUnavailable", error.clone()),
    })
}

fn requests_failing(inputs: &ConditionInputs<'_>) -> Option<PodCondition> {
    let mut containers = inputs.status_inputs.observed.alive();
    let message = containers.find_map(|container| container.health.as_ref()?.failing_requests.clone())?;
    Some(with_reason(condition(REQUESTS_FAILING, true), "RequestsFailed", message))
}

fn initialized(inputs: &ConditionInputs<'_>) -> PodCondition {
    let mut unknown = Vec::new();
    let mut incomplete: Vec<&str> = Vec::new();
    for container in inputs.pod.init_containers() {
        match inputs.init.iter().find(|status| status.name == container.name) {
            None => unknown.push(container.name.as_str()),
            Some(status) if is_sidecar(container) && status.started != Some(true) => incomplete.push(&container.name),
            Some(status) if !is_sidecar(container) && !status.ready => incomplete.push(&container.name),
            Some(_) => {}
        }
    }

    if inputs.phase == "Succeeded" && unknown.is_empty() {
        return with_reason(condition("Initialized", true), "PodCompleted", String::new());
    }

    let has_started = |status: &ContainerStatus| {
        let state = status.state.clone().unwrap_or_default();
        let last = status.last_state.clone().unwrap_or_default();
        state.running.is_some() || state.terminated.is_some() || last.terminated.is_some()
    };
    if inputs.main.iter().any(has_started) || unknown.is_empty() && incomplete.is_empty() {
        return condition("Initialized", true);
    }

    let message =
        lists(&[("containers with unknown status", &unknown), ("containers with incomplete status", &incomplete)]);
    with_reason(condition("Initialized", false), "ContainersNotInitialized", message)
}

fn containers_ready(inputs: &ConditionInputs<'_>) -> PodCondition {
    let name = "ContainersReady";
    match inputs.phase {
        "Succeeded" => return with_reason(condition(name, false), "PodCompleted", String::new()),
        "Failed" => return with_reason(condition(name, false), "PodFailed", String::new()),
        _ => {}
    }

    let mut unknown = Vec::new();
    let mut unready = Vec::new();
    for container in inputs.pod.init_containers().iter().filter(|container| is_sidecar(container)) {
        match inputs.init.iter().find(|status| status.name == container.name) {
            None => unknown.push(container.name.as_str()),
            Some(status) if !status.ready => unready.push(container.name.as_str()),
            Some(_) => {}
        }
    }

    for container in inputs.pod.containers() {
        match inputs.main.iter().find(|status| status.name == container.name) {
            None => unknown.push(container.name.as_str()),
            Some(status) if !status.ready => unready.push(container.name.as_str()),
            Some(_) => {}
        }
    }

    if unknown.is_empty() && unready.is_empty() {
        return condition(name, true);
    }
    let message = lists(&[("containers with unknown status", &unknown), ("containers with unready status", &unready)]);
    with_reason(condition(name, false), "ContainersNotReady", message)
}

/// A readiness gate on `brokers` sees the new condition, which the API server may not have yet.
fn ready(
    inputs: &ConditionInputs<'_>,
    containers_ready: &PodCondition,
    brokers: Option<&PodCondition>,
) -> PodCondition {
    if containers_ready.status != "True" {
        return PodCondition { type_: "Ready".to_owned(), ..containers_ready.clone() };
    }

    let present = inputs.pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let mut messages = Vec::new();
    for gate in inputs.pod.pod_spec().and_then(|spec| spec.readiness_gates.as_ref()).into_iter().flatten() {
        match brokers.into_iter().chain(present).find(|condition| condition.type_ == gate.condition_type) {
            None => messages.push(format!(
                "corresponding condition of pod readiness gate \"{}\" does not exist.",
                gate.condition_type
            )),
            Some(condition) if condition.status != "True" => messages.push(format!(
                "the status of pod readiness gate \"{}\" is not \"True\", but {}",
                gate.condition_type, condition.status
            )),
            Some(_) => {}
        }
    }

    if messages.is_empty() {
        return condition("Ready", true);
    }
    with_reason(condition("Ready", false), "ReadinessGatesNotReady", messages.join(", "))
}

fn with_reason(condition: PodCondition, reason: &str, message: String) -> PodCondition {
    PodCondition {
        reason: Some(reason.to_owned()),
        message: Some(message).filter(|text| !text.is_empty()),
        ..condition
    }
}

/// Formats labelled lists of names as `label: [a b], other label: [c]`.
fn lists(lists: &[(&str, &[&str])]) -> String {
    let inputs: Vec<String> = lists
        .iter()
        .filter(|(_, names)| !names.is_empty())
        .map(|(label, names)| format!("{label}: [{}]", names.join(" ")))
        .collect();
    inputs.join(", ")
}

/// Returns whether initialization is complete, for computing the Pod phase.
pub(super) fn has_initialized(pod: &Pod, init: &[ContainerStatus], main: &[ContainerStatus]) -> bool {
    let has_started = |status: &ContainerStatus| {
        let state = status.state.clone().unwrap_or_default();
        let last = status.last_state.clone().unwrap_or_default();
        state.running.is_some() || state.terminated.is_some() || last.terminated.is_some()
    };
    main.iter().any(has_started)
        || init.iter().all(|status| {
            find(pod.init_containers(), &status.name).is_some_and(|container| {
                if is_sidecar(container) { status.started == Some(true) } else { status.ready }
            })
        })
}
