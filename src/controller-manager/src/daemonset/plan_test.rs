use proptest::prelude::*;
use serde_json::{Value, from_value, json};

use super::*;

fn set(overrides: Value) -> DaemonSet {
    let mut set = json!({
        "metadata": {"name": "every", "namespace": "default", "uid": "d", "generation": 1},
        "spec": {
            "selector": {"matchLabels": {"app": "w"}},
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}},
            "template": {"metadata": {"labels": {"app": "w"}}, "spec": {"containers": []}},
        },
    });
    json_patch::merge(&mut set, &overrides);
    from_value(set).expect("a DaemonSet")
}

fn node(name: &str, taints: Value) -> Arc<Node> {
    Arc::new(from_value(json!({"metadata": {"name": name}, "spec": {"taints": taints}})).expect("a Node"))
}

/// Builds a Pod for `node` with the revision `hash`, in the named state.
fn pod(name: &str, node: &str, hash: &str, state: &str) -> Arc<Pod> {
    let set = set(json!({}));
    let mut pod = template::pod_for(&set, &template::build(&set, hash), node);
    pod.metadata.name = Some(name.to_owned());

    let (phase, ready) = match state {
        "ready" | "terminating" => ("Running", "True"),
        "failed" => ("Failed", "False"),
        "succeeded" => ("Succeeded", "False"),
        _ => ("Pending", "False"),
    };
    pod.status =
        from_value(json!({"phase": phase, "conditions": [{"type": "Ready", "status": ready}]})).expect("a status");
    if state != "unscheduled" {
        pod.spec.get_or_insert_default().node_name = Some(node.to_owned());
    }
    if state == "terminating" {
        pod.metadata.deletion_timestamp = from_value(json!("2024-01-01T00:00:00Z")).expect("a time");
    }
    Arc::new(pod)
}

fn observe<T>(set: &DaemonSet, nodes: &[Arc<Node>], pods: &[Arc<Pod>], f: impl FnOnce(&ObservedState<'_>) -> T) -> T {
    let template = template::build(set, "new");
    let now = "2024-01-01T00:00:00Z".parse().expect("a time");
    f(&ObservedState { set, template: &template, hash: "new", nodes, pods, now })
}

fn planned(set: &DaemonSet, nodes: &[Arc<Node>], pods: &[Arc<Pod>]) -> Vec<String> {
    let Plan { create, delete, finished } = observe(set, nodes, pods, plan);
    let name = |pod: &Arc<Pod>| pod.metadata.name.clone().unwrap_or_default();
    let created = create.iter().map(|node| format!("create {node}"));
    let deleted = delete.iter().map(|pod| format!("delete {}", name(pod)));
    let finished = finished.iter().map(|(_, pod)| format!("ended {}", name(pod)));
    created.chain(deleted).chain(finished).collect()
}

/// Description, DaemonSet overrides, node, its Pods and the expected actions.
type Case<'a> = (&'a str, Value, Arc<Node>, Vec<Arc<Pod>>, &'a [&'a str]);

#[test]
fn each_eligible_node_gets_one_pod() {
    let taint = |effect: &str| json!([{"key": "k", "effect": effect}]);
    let plain = node("a", json!([]));
    let cases: &[Case<'_>] = &[
        ("a new node", json!({}), plain.clone(), vec![], &["create a"]),
        ("node has a pod", json!({}), plain.clone(), vec![pod("x", "a", "new", "ready")], &[]),
        ("unscheduled pod targets the node", json!({}), plain.clone(), vec![pod("x", "a", "new", "unscheduled")], &[]),
        (
            "duplicate pod",
            json!({}),
            plain.clone(),
            vec![pod("y", "a", "new", "ready"), pod("x", "a", "new", "ready")],
            &["delete y"],
        ),
        ("waits for terminating pod", json!({}), plain.clone(), vec![pod("x", "a", "new", "terminating")], &[]),
        ("failed pod", json!({}), plain.clone(), vec![pod("x", "a", "new", "failed")], &["ended x"]),
        ("succeeded pod", json!({}), plain.clone(), vec![pod("x", "a", "new", "succeeded")], &["ended x"]),
        ("NoSchedule taint blocks creation", json!({}), node("a", taint("NoSchedule")), vec![], &[]),
        (
            "NoSchedule taint keeps running pod",
            json!({}),
            node("a", taint("NoSchedule")),
            vec![pod("x", "a", "new", "ready")],
            &[],
        ),
        (
            "NoExecute taint deletes pod",
            json!({}),
            node("a", taint("NoExecute")),
            vec![pod("x", "a", "new", "ready")],
            &["delete x"],
        ),
        (
            "node selector no longer matches",
            json!({"spec": {"template": {"spec": {"nodeSelector": {"no": "where"}}}}}),
            plain.clone(),
            vec![pod("x", "a", "new", "ready")],
            &["delete x"],
        ),
        (
            "node condition taints are tolerated",
            json!({}),
            node("a", json!([{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}])),
            vec![],
            &["create a"],
        ),
        (
            "target node was deleted",
            json!({}),
            plain,
            vec![pod("x", "a", "new", "ready"), pod("y", "gone", "new", "unscheduled")],
            &["delete y"],
        ),
    ];
    for (description, overrides, node, pods, expected) in cases {
        assert_eq!(planned(&set(overrides.clone()), std::slice::from_ref(node), pods), *expected, "{description}");
    }
}

#[test]
fn rolling_update_respects_max_unavailable_and_max_surge() {
    let nodes = ["a", "b", "c"].map(|name| node(name, json!([])));
    let old = |state: [&str; 3]| {
        let pods = ["a", "b", "c"].iter().zip(state);
        pods.map(|(node, state)| pod(node, node, "old", state)).collect::<Vec<_>>()
    };

    let strategy = |rolling: Value| json!({"spec": {"updateStrategy": {"rollingUpdate": rolling}}});
    let ready = old(["ready"; 3]);
    let with = |extra: Arc<Pod>| [ready.clone(), vec![extra]].concat();
    let cases = [
        ("one at a time", strategy(json!({})), ready.clone(), vec!["delete a"]),
        (
            "percentage rounds up",
            strategy(json!({"maxUnavailable": "50%"})),
            ready.clone(),
            vec!["delete a", "delete b"],
        ),
        (
            "unavailable pod uses up the budget",
            strategy(json!({})),
            old(["ready", "pending", "ready"]),
            vec!["delete b"],
        ),
        ("waits for terminating pod", strategy(json!({})), old(["terminating", "ready", "ready"]), vec![]),
        (
            "OnDelete strategy",
            json!({"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}}}),
            ready.clone(),
            vec![],
        ),
        (
            "surge creates pod next to old one",
            strategy(json!({"maxSurge": 1, "maxUnavailable": 0})),
            ready.clone(),
            vec!["create a"],
        ),
        (
            "surge budget is used up",
            strategy(json!({"maxSurge": 1, "maxUnavailable": 0})),
            with(pod("z", "a", "new", "pending")),
            vec![],
        ),
        (
            "old pod is deleted once new one is available",
            strategy(json!({"maxSurge": 1, "maxUnavailable": 0})),
            with(pod("z", "a", "new", "ready")),
            vec!["delete a"],
        ),
    ];
    for (description, overrides, pods, expected) in cases {
        assert_eq!(planned(&set(overrides), &nodes, &pods), expected, "{description}");
    }
}

#[test]
fn status_counts_nodes() {
    let nodes = [node("a", json!([])), node("b", json!([])), node("c", json!([{"key": "k", "effect": "NoSchedule"}]))];
    let pods = [pod("x", "a", "new", "ready"), pod("y", "b", "old", "pending"), pod("z", "c", "new", "ready")];
    let status = observe(&set(json!({})), &nodes, &pods, status);
    let expected = json!({
        "currentNumberScheduled": 2, "desiredNumberScheduled": 2, "numberAvailable": 1, "numberMisscheduled": 1,
        "numberReady": 1, "numberUnavailable": 1, "observedGeneration": 1, "updatedNumberScheduled": 1,
    });
    assert_eq!(serde_json::to_value(status).expect("encoding succeeds"), expected);
}

proptest! {
    #[test]
    fn rollout_never_exceeds_max_unavailable(
        states in prop::collection::vec((any::<bool>(), prop::sample::select(vec!["ready", "pending", "terminating"])), 1..8),
        max_unavailable in 1_usize..4,
    ) {
        let strategy = json!({"spec": {"updateStrategy": {"rollingUpdate": {"maxUnavailable": max_unavailable}}}});
        let names: Vec<String> = (0..states.len()).map(|at| format!("n{at}")).collect();
        let nodes: Vec<_> = names.iter().map(|name| node(name, json!([]))).collect();
        let pods: Vec<_> = names.iter().zip(&states)
            .map(|(name, (new, state))| pod(name, name, if *new { "new" } else { "old" }, state)).collect();
        let plan = observe(&set(strategy), &nodes, &pods, plan);
        let available = |pod: &&Arc<Pod>| pods::is_ready(pod) && !pods::is_deleting(pod);
        let missing = pods.iter().filter(|pod| !available(pod)).count();
        let deleted = plan.delete.iter().filter(available).count();
        prop_assert!(deleted == 0 || missing + deleted <= max_unavailable);
        prop_assert!(plan.delete.iter().all(|pod| !template::is_updated(pod, "new", None)));
        prop_assert!(plan.create.is_empty());
    }
}
