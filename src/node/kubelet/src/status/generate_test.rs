use cri::health::{BrokerState, Health};
use k8s_openapi::api::core::v1::ContainerState;
use serde_json::json;

use super::*;
use crate::pod::observed_pod::{
    Phase,
    tests::{container, sandbox},
};

fn pod(policy: &str) -> Pod {
    let pod = json!({"metadata": {"name": "p", "uid": "u"}, "status": {"phase": "Running"}, "spec": {
        "restartPolicy": policy, "containers": [{"name": "c", "image": "image:1"}],
        "ephemeralContainers": [{"name": "d", "image": "image:1"}]}});
    serde_json::from_value(pod).expect("a pod")
}

fn status(pod: &Pod, observed: &ObservedPod, restarting: &[&str]) -> PodStatus {
    status_after(pod, observed, restarting, None)
}

fn status_after(pod: &Pod, observed: &ObservedPod, restarting: &[&str], failure: Option<(&str, &str)>) -> PodStatus {
    let inputs = StatusInputs {
        observed,
        probe: &|_, _| None,
        records: &ContainerRecords::restarting(restarting),
        is_leaving: &|_| false,
        round: 0,
        allocated: None,
        pod_resources: &ResourceRequirements::default(),
        resizing: &ResizeStatus::default(),
        terminated: false,
        rejected: failure.is_some_and(|(reason, _)| reason == "OutOfcpu"),
        failure,
        disruption: None,
        runtime_name: "coracle",
        node_ips: &["10.0.0.1".to_owned()],
        first_seen: Timestamp::UNIX_EPOCH,
        now: Timestamp::UNIX_EPOCH,
    };
    generate(pod, &inputs)
}

#[test]
fn broker_condition_reports_the_worst_container() {
    let reported = |states: &[BrokerState]| {
        let mut observed = ObservedPod { sandboxes: vec![sandbox("s", 0, true)], containers: Vec::new() };
        for (name, state) in ["c", "d"].into_iter().zip(states) {
            let mut health = Health::ready();
            health.brokers = Some(state.clone());
            let mut running = container(name, "s", 0, Phase::Running);
            running.health = Some(Box::new(health));
            observed.containers.push(running);
        }

        let all = status(&pod("Always"), &observed, &[]).conditions.expect("is set");
        let found = all.into_iter().find(|condition| condition.type_ == "coracle.dev/BrokersConnected");
        found.map(|it| json!([it.status, it.reason, it.message]))
    };
    let limited = BrokerState::Limited("only QoS 0".to_owned());
    let unavailable = BrokerState::Unavailable("timeout".to_owned());

    assert_eq!(reported(&[]), None);
    assert_eq!(reported(&[BrokerState::Connected]), Some(json!(["True", null, null])));
    assert_eq!(reported(&[BrokerState::Connecting]), Some(json!(["Unknown", "Connecting", null])));
    assert_eq!(
        reported(&[limited.clone(), BrokerState::Connected]),
        Some(json!(["True", "BrokerLimited", "only QoS 0"]))
    );
    assert_eq!(reported(&[limited, unavailable]), Some(json!(["False", "BrokerUnavailable", "timeout"])));
}

#[test]
fn forced_restart_keeps_pod_running() {
    let observed =
        ObservedPod { sandboxes: vec![sandbox("s", 0, true)], containers: vec![container("c", "s", 0, Phase::Exited)] };
    let reported = |restarting: &[&str]| {
        let status = status(&pod("Never"), &observed, restarting);
        let state = status.container_statuses.and_then(|all| all[0].state.clone()).expect("a state");
        (status.phase.expect("a phase"), state.terminated.is_some())
    };
    assert_eq!(reported(&["c"]), ("Running".to_owned(), false));
    assert_eq!(reported(&[]), ("Succeeded".to_owned(), true));
}

#[test]
fn restart_is_counted_once_the_container_has_started() {
    let restart_count = |phase| {
        let containers = vec![container("c", "s", 1, phase), container("c", "s", 0, Phase::Exited)];
        let observed = ObservedPod { sandboxes: vec![sandbox("s", 0, true)], containers };
        status(&pod("Always"), &observed, &[]).container_statuses.expect("is set")[0].restart_count
    };
    assert_eq!([Phase::Created, Phase::Running, Phase::Exited].map(restart_count), [0, 1, 1]);
}

#[test]
fn exited_ephemeral_container_stays_terminated() {
    let containers = vec![container("c", "s", 0, Phase::Running), container("d", "s", 0, Phase::Exited)];
    let observed = ObservedPod { sandboxes: vec![sandbox("s", 0, true)], containers };
    let status = status(&pod("Always"), &observed, &[]);
    let reported = status.ephemeral_container_statuses.expect("is set");
    let state = reported[0].state.clone().expect("a state");
    assert!(matches!(state, ContainerState { terminated: Some(_), waiting: None, .. }), "{state:?}");
    assert_eq!((reported[0].ready, status.phase.as_deref()), (false, Some("Running")));
}

#[test]
fn rejected_pod_status_is_stable_and_has_no_containers() {
    let mut pod = pod("Always");
    let first = status_after(&pod, &ObservedPod::default(), &[], Some(("OutOfcpu", "too much")));
    assert_eq!((first.phase.as_deref(), first.reason.as_deref()), (Some("Failed"), Some("OutOfcpu")));
    assert_eq!(first.container_statuses, None);
    pod.status = Some(first.clone());
    assert_eq!(status(&pod, &ObservedPod::default(), &[]), first);
}

#[test]
fn pod_fails_only_after_last_container_exits() {
    let reported = |phase: Phase| {
        let observed =
            ObservedPod { sandboxes: vec![sandbox("s", 0, true)], containers: vec![container("c", "s", 0, phase)] };
        let status = status_after(&pod("Always"), &observed, &[], Some(("DeadlineExceeded", "too long")));
        (status.phase.expect("a phase"), status.reason)
    };
    assert_eq!(reported(Phase::Running), ("Running".to_owned(), None));
    assert_eq!(reported(Phase::Exited), ("Failed".to_owned(), Some("DeadlineExceeded".to_owned())));
}
