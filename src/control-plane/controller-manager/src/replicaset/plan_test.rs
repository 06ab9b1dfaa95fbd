use k8s_openapi::api::apps::v1::ReplicaSet;
use proptest::prelude::*;
use serde_json::{Value, from_value, json};

use super::*;

const NOW: &str = "2024-01-01T12:00:00Z";

fn now() -> Time {
    Time(NOW.parse().expect("a time"))
}

fn pod(name: &str, overrides: Value) -> Arc<Pod> {
    let mut pod = json!({
        "metadata": {"name": name, "uid": name, "labels": {"app": "w"}, "creationTimestamp": "2024-01-01T00:00:00Z"},
        "spec": {"nodeName": format!("n-{name}"), "containers": []},
        "status": {"phase": "Running", "conditions": [
            {"type": "Ready", "status": "True", "lastTransitionTime": "2024-01-01T00:00:00Z"}]},
    });
    json_patch::merge(&mut pod, &overrides);
    Arc::new(from_value(pod).expect("a Pod"))
}

fn names(scale: &Scale) -> Vec<&str> {
    let Scale::Delete(pods) = scale else { panic!("expected a deletion: {scale:?}") };
    pods.iter().filter_map(|pod| pod.metadata.name.as_deref()).collect()
}

#[test]
fn scale_down_deletes_pods_in_rank_order() {
    let not_ready = json!([{"type": "Ready", "status": "False"}]);
    let since = |time: &str| json!([{"type": "Ready", "status": "True", "lastTransitionTime": time}]);
    let in_order = [
        pod(
            "unscheduled",
            json!({"spec": {"nodeName": null}, "status": {"phase": "Pending", "conditions": not_ready}}),
        ),
        pod("pending", json!({"status": {"phase": "Pending", "conditions": not_ready}})),
        pod("unready", json!({"status": {"conditions": not_ready}})),
        pod("cheap", json!({"metadata": {"annotations": {DELETION_COST: "-5"}}})),
        pod("crowded", json!({"spec": {"nodeName": "busy"}})),
        pod("fresh", json!({"status": {"conditions": since("2024-01-01T11:59:50Z")}})),
        pod(
            "restarting",
            json!({"status": {"containerStatuses": [
            {"name": "c", "image": "i", "imageID": "", "ready": true, "restartCount": 4}]}}),
        ),
        pod("young", json!({"metadata": {"creationTimestamp": "2024-01-01T11:00:00Z"}})),
        pod("old", json!({})),
        pod("expensive", json!({"metadata": {"annotations": {DELETION_COST: "7"}}})),
    ];

    let neighbour = pod("beside", json!({"spec": {"nodeName": "busy"}}));
    let mut active = in_order.to_vec();
    active.reverse();
    let related = || Order::ScaleDown(active.iter().cloned().chain([neighbour.clone()]).collect());
    let planned = scale(1, &active, related, now().0);
    let expected: Vec<_> = in_order[..9].iter().filter_map(|pod| pod.metadata.name.as_deref()).collect();
    assert_eq!(names(&planned), expected);
}

#[test]
fn status_counts_pods_and_keeps_first_failure() {
    let set: ReplicaSet = from_value(json!({
        "metadata": {"name": "web", "generation": 3},
        "spec": {"replicas": 3, "minReadySeconds": 60, "selector": {"matchLabels": {"app": "w"}},
                 "template": {"metadata": {"labels": {"app": "w", "more": "yes"}}}},
    }))
    .expect("a ReplicaSet");

    let just_ready =
        json!({"status": {"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": NOW}]}});
    let active = [pod("a", json!({"metadata": {"labels": {"more": "yes"}}})), pod("b", just_ready)];
    let failure = |text: &str| Some(("FailedCreate", text.to_owned()));
    let result = ScaleResult { active: &active, terminating: 1, failure: failure("quota") };
    let first = status(&set, &result, &now());

    let expected = json!({
        "replicas": 2, "fullyLabeledReplicas": 1, "readyReplicas": 2, "availableReplicas": 1, "terminatingReplicas": 1,
        "observedGeneration": 3,
        "conditions": [{"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": "quota",
                        "lastTransitionTime": NOW}],
    });
    assert_eq!(serde_json::to_value(&first).expect("encoding succeeds"), expected);

    let set = set.with_status(first.clone());
    let again = status(&set, &ScaleResult { failure: failure("another name"), ..result }, &now());
    assert_eq!(again, first, "a new failure message does not update the condition");
    let none = ScaleResult { active: &[], terminating: 0, failure: None };
    let recovered = serde_json::to_value(status(&set, &none, &now())).expect("encoding succeeds");
    assert_eq!(recovered, json!({"replicas": 0, "terminatingReplicas": 0, "observedGeneration": 3}));
}

const OUTAGE: &str = "2024-01-01T11:00:00Z";

fn recovery() -> Order {
    Order::Recovery(OUTAGE.parse().expect("a time"))
}

fn placed(name: &str, node: u8, created: &str) -> Arc<Pod> {
    pod(name, json!({"metadata": {"creationTimestamp": created}, "spec": {"nodeName": format!("n{node}")}}))
}

proptest! {
    #[test]
    fn scaling_reaches_desired_count(desired in 0_usize..20, current in 0_usize..20) {
        let active: Vec<_> = (0..current).map(|n| pod(&n.to_string(), json!({}))).collect();
        let after = match scale(desired, &active, || Order::ScaleDown(active.clone()), now().0) {
            Scale::Nothing => current,
            Scale::Create(count) => current + count,
            Scale::Delete(victims) => {
                let distinct: std::collections::HashSet<_> = victims.iter().map(|pod| pod.metadata.uid.clone()).collect();
                current - distinct.len()
            }
        };
        prop_assert_eq!(after, desired);
    }

    #[test]
    fn recovery_restores_the_earlier_placement(
        originals in prop::collection::vec(0_u8..4, 2..12),
        replacements in prop::collection::vec(0_u8..4, 1..6),
    ) {
        let original = |(index, node)| placed(&format!("original-{index}"), node, "2024-01-01T00:00:00Z");
        let replacement = |(index, node)| placed(&format!("replacement-{index}"), node, OUTAGE);
        let mut active: Vec<_> = replacements.iter().copied().enumerate().map(replacement).collect();
        active.extend(originals.iter().copied().enumerate().map(original));

        let planned = scale(originals.len(), &active, recovery, now().0);
        prop_assert_eq!(names(&planned).len(), replacements.len());
        prop_assert!(names(&planned).iter().all(|name| name.starts_with("replacement")));
    }

    #[test]
    fn recovery_deletes_from_the_fullest_nodes(nodes in prop::collection::vec(0_u8..4, 3..20), surplus in 0_usize..20) {
        let desired = nodes.len() - 1 - surplus % (nodes.len() - 2);
        let active: Vec<_> = nodes.iter().enumerate().map(|(index, node)| placed(&index.to_string(), *node, OUTAGE)).collect();

        let planned = scale(desired, &active, recovery, now().0);
        let victims: Vec<usize> = names(&planned).iter().map(|name| name.parse().expect("an index")).collect();
        let left_on = |node| (0..nodes.len()).filter(|index| nodes[*index] == node && !victims.contains(index)).count();
        let fullest = (0..4).map(left_on).max().expect("nodes");
        prop_assert!(victims.iter().all(|victim| left_on(nodes[*victim]) + 1 >= fullest));
    }
}
