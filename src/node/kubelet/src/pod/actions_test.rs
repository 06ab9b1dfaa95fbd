use serde_json::{Value, json};

use super::*;
use crate::pod::observed_pod::tests::{container, sandbox};

fn pod(policy: &str, spec: Value) -> Pod {
    let mut pod = json!({"metadata": {"name": "p", "uid": "u"}, "spec": {
        "restartPolicy": policy, "containers": [{"name": "c", "image": "image:1"}]}});
    for (name, value) in spec.as_object().into_iter().flatten() {
        pod["spec"][name] = value.clone();
    }
    serde_json::from_value(pod).expect("a pod")
}

fn observed(containers: Vec<ObservedContainer>) -> ObservedPod {
    ObservedPod { sandboxes: vec![sandbox("s", 0, true)], containers }
}

fn actions(pod: &Pod, observed: &ObservedPod, restarting: &[&str]) -> PodActions {
    let records = &ContainerRecords::restarting(restarting);
    compute_pod_actions(&ActionInputs { pod, observed, probe: &|_, _| None, records })
}

#[test]
fn image_change_restarts_container_regardless_of_policy() {
    let pod = pod("Never", json!({}));
    let mut old = container("c", "s", 0, Phase::Running);
    old.hash = "of another image".to_owned();
    let planned = actions(&pod, &observed(vec![old.clone()]), &[]);
    assert_eq!(planned.to_kill[0].message, "Container c definition changed, will be restarted");
    assert_eq!((planned.kill_pod, planned.to_start), (false, vec![0]));
    old.phase = Phase::Exited;
    let observed = observed(vec![old]);
    assert_eq!(actions(&pod, &observed, &["c"]).to_start, [0], "it was stopped for a restart");
    assert!(actions(&pod, &observed, &[]).kill_pod, "it exited on its own");
}

#[test]
fn ephemeral_containers_start_once_and_do_not_wait_for_init_containers() {
    let debugged = json!({"initContainers": [{"name": "i", "image": "image:1"}],
        "ephemeralContainers": [{"name": "d", "image": "image:1"}, {"name": "e", "image": "image:1"}]});
    let pod = pod("Always", debugged);
    let running = container("i", "s", 0, Phase::Running);
    let ended = container("d", "s", 0, Phase::Exited);
    let planned = actions(&pod, &observed(vec![running, ended]), &[]);
    assert_eq!((planned.ephemeral_to_start, planned.to_start), (vec![1], vec![]));
}

#[test]
fn ephemeral_containers_do_not_keep_pod_alive() {
    let pod = pod("Never", json!({"ephemeralContainers": [{"name": "d", "image": "image:1"}]}));
    let ended = container("c", "s", 0, Phase::Exited);
    let debugger = container("d", "s", 0, Phase::Running);
    assert!(actions(&pod, &observed(vec![ended, debugger]), &[]).kill_pod);
}

#[test]
fn init_container_restart_policy_overrides_pod_policy() {
    for (pod_policy, container_policy, restarts) in
        [("Always", "Never", false), ("Never", "Always", true), ("Never", "OnFailure", true), ("OnFailure", "", true)]
    {
        let mut init = json!({"name": "i", "image": "image:1"});
        if !container_policy.is_empty() {
            init["restartPolicy"] = container_policy.into();
        }
        let pod = pod(pod_policy, json!({"initContainers": [init]}));
        let mut failed = container("i", "s", 0, Phase::Exited);
        failed.exit_code = 1;
        let planned = actions(&pod, &observed(vec![failed]), &[]);
        assert_eq!(
            (planned.kill_pod, !planned.init_to_start.is_empty()),
            (!restarts, restarts),
            "{pod_policy} {container_policy}"
        );
    }
}
