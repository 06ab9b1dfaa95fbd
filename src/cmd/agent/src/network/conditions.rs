//! Publishes the node's network [problems](cluster_network::problems) as Warning Events and Node conditions.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use cluster_network::{HOST_PORT_CONFLICT, Problem, ProblemKind};
use component_base::SharedClock;
use event_recorder::{Recorder, Severity};
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{Node, NodeCondition, ObjectReference},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use serde_json::json;
use tokio::sync::watch;

use super::Context;

/// The type of each condition, and its reason once the last problem is resolved.
const CONDITIONS: [(ProblemKind, &str, &str); 4] = [
    (ProblemKind::NetworkUnavailable, "NetworkUnavailable", "NetworkAvailable"),
    (ProblemKind::NetworkDegraded, "NetworkDegraded", "NetworkHealthy"),
    (ProblemKind::HostPortConflict, HOST_PORT_CONFLICT, "NoHostPortConflict"),
    (ProblemKind::FirewallBypassed, "FirewallBypassed", "FirewallNotBypassed"),
];
/// A condition's message lists at most this many problems. Each still has its Event.
const LISTED_PROBLEMS: usize = 5;
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Logs each new problem and records an Event for it.
pub async fn record_events(context: Context, recorder: Recorder) {
    // The kubelet also uses the name as the UID, so `kubectl describe node` finds these Events.
    let name = Some(context.node_name);
    let node = ObjectReference { kind: Some("Node".to_owned()), name: name.clone(), uid: name, ..Default::default() };
    let mut problems = context.problems.subscribe();
    let mut recorded = BTreeMap::new();

    loop {
        let current = problems.borrow_and_update().clone();
        for (_, problem) in current.iter().filter(|(key, problem)| recorded.get(*key) != Some(*problem)) {
            tracing::warn!(reason = problem.reason, "{}", problem.message);
            let object = problem.object.as_ref().unwrap_or(&node).clone();
            recorder.record(object, Severity::Warning, problem.reason, &problem.message);
        }
        recorded = current;

        if problems.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps the Node's conditions in line with the problems.
pub async fn publish(context: Context, mut node: watch::Receiver<Option<Arc<Node>>>, clock: SharedClock) {
    let has_external_routes = context.has_external_cni || context.has_cloud_routes;
    let api = Api::<Node>::all(context.client);
    let mut problems = context.problems.subscribe();

    loop {
        let current = node.borrow_and_update().clone();
        let changed = current.map_or_else(Vec::new, |node| {
            changed_conditions(&node, &problems.borrow_and_update(), has_external_routes, clock.now())
        });

        let mut has_failed = false;
        if !changed.is_empty() {
            let patch = Patch::Strategic(json!({"status": {"conditions": changed}}));
            if let Err(error) = api.patch_status(&context.node_name, &PatchParams::default(), &patch).await {
                tracing::debug!(%error, "failed to update the Node's network conditions; retrying");
                has_failed = true;
            }
        }

        tokio::select! {
            Ok(()) = node.changed() => {}
            Ok(()) = problems.changed() => {}
            () = tokio::time::sleep(RETRY_DELAY), if has_failed => {}
            else => return,
        }
    }
}

/// The conditions that differ from the Node's. A condition is absent until its first problem.
fn changed_conditions(
    node: &Node,
    problems: &BTreeMap<String, Problem>,
    has_external_routes: bool,
    now: Timestamp,
) -> Vec<NodeCondition> {
    let existing = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();

    let changed = CONDITIONS.into_iter().filter_map(|(kind, type_, resolved)| {
        let old = existing.iter().find(|condition| condition.type_ == type_);
        let problems: Vec<_> = problems.values().filter(|problem| problem.kind == kind).collect();
        let (status, reason) = match (problems.first(), old) {
            (Some(problem), _) => ("True", problem.reason),
            // CNI plugins and cloud providers maintain this condition themselves.
            (None, _) if kind == ProblemKind::NetworkUnavailable && has_external_routes => return None,
            (None, Some(old)) if old.status == "True" => ("False", resolved),
            (None, _) => return None,
        };

        let message = summarize(&problems);
        let unchanged_status = old.filter(|old| old.status == status);
        if unchanged_status
            .is_some_and(|old| old.reason.as_deref() == Some(reason) && old.message.as_ref() == Some(&message))
        {
            return None;
        }
        Some(NodeCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_heartbeat_time: Some(Time(now)),
            last_transition_time: unchanged_status.map_or(Some(Time(now)), |old| old.last_transition_time.clone()),
        })
    });
    changed.collect()
}

fn summarize(problems: &[&Problem]) -> String {
    let mut parts: Vec<_> = problems.iter().take(LISTED_PROBLEMS).map(|problem| problem.message.clone()).collect();
    if problems.len() > LISTED_PROBLEMS {
        parts.push(format!("and {} more", problems.len() - LISTED_PROBLEMS));
    }
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::NodeStatus;

    use super::*;

    fn problems(kind: ProblemKind, count: usize) -> BTreeMap<String, Problem> {
        let problem = |index| Problem { kind, reason: "Test", message: format!("problem {index}"), object: None };
        (0..count).map(|index| (index.to_string(), problem(index))).collect()
    }

    fn node(conditions: Vec<NodeCondition>) -> Node {
        Node { status: Some(NodeStatus { conditions: Some(conditions), ..Default::default() }), ..Default::default() }
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("a timestamp")
    }

    #[test]
    fn condition_follows_its_problems() {
        let conflicts = |count| problems(ProblemKind::HostPortConflict, count);
        assert_eq!(changed_conditions(&node(Vec::new()), &conflicts(0), false, at(0)), []);

        let raised = changed_conditions(&node(Vec::new()), &conflicts(1), false, at(1));
        assert_eq!((raised[0].type_.as_str(), raised[0].status.as_str()), ("HostPortConflict", "True"));
        assert_eq!(changed_conditions(&node(raised.clone()), &conflicts(1), false, at(2)), []);

        let grown = changed_conditions(&node(raised), &conflicts(7), false, at(3));
        assert!(grown[0].message.as_ref().is_some_and(|message| message.ends_with("problem 4; and 2 more")));
        assert_eq!(grown[0].last_transition_time, Some(Time(at(1))));

        let resolved = changed_conditions(&node(grown), &conflicts(0), false, at(4));
        assert_eq!((resolved[0].status.as_str(), &resolved[0].last_transition_time), ("False", &Some(Time(at(4)))));
        assert_eq!(changed_conditions(&node(resolved), &conflicts(0), false, at(5)), []);
    }

    #[test]
    fn network_unavailable_is_left_to_an_external_cni() {
        let raised = changed_conditions(&Node::default(), &problems(ProblemKind::NetworkUnavailable, 1), true, at(0));

        assert_eq!(changed_conditions(&node(raised.clone()), &BTreeMap::new(), true, at(1)), []);
        assert_eq!(changed_conditions(&node(raised), &BTreeMap::new(), false, at(1)).len(), 1);
    }
}
