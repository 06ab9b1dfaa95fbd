//! Checks of Nodes and Pods.

use std::collections::BTreeMap;

use apimachinery::VERSION;
use cluster_network::HOST_PORT_CONFLICT;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod};
use kube::ResourceExt;

use super::report::{Report, Status};

/// Each check names at most this many objects.
pub const LISTED_MAX: usize = 10;
/// A Pod that takes longer than this to start or to terminate is stuck.
const STUCK_AFTER: SignedDuration = SignedDuration::from_mins(5);
/// The reasons of a waiting container that is not in trouble.
const STARTING: [&str; 2] = ["ContainerCreating", "PodInitializing"];
/// The conditions that report a problem when they are true, with their fixes.
const PROBLEMS: [(&str, &str); 9] = [
    ("MemoryPressure", "remove Pods or add memory"),
    ("DiskPressure", "free space on the node's disk"),
    ("ReadonlyFilesystem", "see `dmesg` on the node, and check or replace its disk"),
    ("PIDPressure", "set --pod-max-pids, or raise kernel.pid_max"),
    ("OutOfCapacity", "remove Pods, or raise that limit"),
    ("NetworkUnavailable", "run `coracle doctor` on the node"),
    ("NetworkDegraded", "run `coracle doctor` on the node"),
    (HOST_PORT_CONFLICT, "stop the process that holds the port"),
    (
        "FirewallBypassed",
        "set loadBalancerSourceRanges and allocateLoadBalancerNodePorts: false, or use a ClusterIP Service",
    ),
];

pub fn check_nodes(nodes: &[Node], report: &mut Report) {
    if nodes.is_empty() {
        report.add("nodes", Status::Warn, "the cluster has no nodes").fix("join one with `coracle agent`");
    }

    let mut problems: Vec<_> = nodes.iter().flat_map(node_problems).collect();
    problems.sort_by_key(|(status, ..)| std::cmp::Reverse(*status));
    for (status, message, fix) in problems.iter().take(LISTED_MAX) {
        report.add("nodes", *status, message).fix(*fix);
    }
    report_unlisted("nodes", problems.len(), "kubectl describe nodes", report);
    report.otherwise_ok("nodes", format!("{} ready", nodes.len()));
}

pub fn ready_nodes(nodes: &[Node]) -> Vec<String> {
    let is_ready = |node: &&Node| node_problems(node).iter().all(|(status, ..)| *status != Status::Fail);
    nodes.iter().filter(is_ready).map(ResourceExt::name_any).collect()
}

fn node_problems(node: &Node) -> Vec<(Status, String, &'static str)> {
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let find = |kind: &str| conditions.iter().find(|condition| condition.type_ == kind);
    let describe = |state: &str, condition: Option<&NodeCondition>| {
        let message = condition.and_then(|condition| condition.message.as_deref()).unwrap_or("no status reported");
        format!("node {} {state}: {message}", node.name_any())
    };

    let ready = find("Ready");
    if ready.is_none_or(|ready| ready.status != "True") {
        let fix = "run `coracle doctor` on the node, or `kubectl delete node` if it is permanently lost";
        return vec![(Status::Fail, describe("is not ready", ready), fix)];
    }

    let problem = |(kind, fix): (&str, &'static str)| {
        let condition = find(kind).filter(|condition| condition.status == "True")?;
        Some((Status::Warn, describe(&format!("has {kind}"), Some(condition)), fix))
    };
    PROBLEMS.into_iter().filter_map(problem).collect()
}

pub fn check_versions(server: &str, nodes: &[Node], report: &mut Report) {
    let mut others: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for node in nodes {
        let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
        if let Some(info) = info.filter(|info| info.kubelet_version != server) {
            others.entry(&info.kubelet_version).or_default().push(node.name_any());
        }
    }

    for (version, names) in others {
        let listed = names[..names.len().min(LISTED_MAX)].join(", ");
        report
            .add(
                "versions",
                Status::Warn,
                format!("the server runs {server}, but {} nodes run {version}: {listed}", names.len()),
            )
            .fix("upgrade the servers first, then the nodes");
    }
    if server != VERSION {
        report
            .add("versions", Status::Warn, format!("the server runs {server}, but this binary is {VERSION}"))
            .fix("install the same version on all hosts, and restart their services");
    }
    report.otherwise_ok("versions", server);
}

/// A Pod that needs an operator.
pub struct StuckPod {
    namespace: String,
    name: String,
    cause: String,
}

/// Returns `None` for a Pod that runs, has finished, or may still start or terminate by itself.
pub fn stuck_pod(pod: &Pod, now: Timestamp) -> Option<StuckPod> {
    let cause = stuck_cause(pod, now)?;
    Some(StuckPod { namespace: pod.namespace().unwrap_or_default(), name: pod.name_any(), cause })
}

fn stuck_cause(pod: &Pod, now: Timestamp) -> Option<String> {
    let is_overdue = |time: Timestamp| now.duration_since(time) > STUCK_AFTER;
    if let Some(deadline) = &pod.metadata.deletion_timestamp {
        return is_overdue(deadline.0).then(|| format!("terminating since {:.0}", deadline.0));
    }

    let status =
        pod.status.as_ref().filter(|status| !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")))?;
    let explain = |reason: &str, message: Option<&String>| {
        message.map_or_else(|| reason.to_owned(), |text| format!("{reason}: {text}"))
    };
    let containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let failing = containers.filter_map(|container| container.state.as_ref()?.waiting.as_ref()).find_map(|waiting| {
        let reason = waiting.reason.as_deref().filter(|reason| !STARTING.contains(reason))?;
        Some(explain(reason, waiting.message.as_ref()))
    });
    if failing.is_some() {
        return failing;
    }

    let unmet = |kind: &str| status.conditions.iter().flatten().find(|it| it.type_ == kind && it.status == "False");
    let condition = unmet("PodScheduled").or_else(|| unmet("Ready"))?;
    let reason = condition.reason.as_deref().unwrap_or("not ready");
    let since = condition.last_transition_time.as_ref();
    let is_stuck =
        reason == "Unschedulable" || reason != "SchedulingGated" && since.is_some_and(|time| is_overdue(time.0));
    is_stuck.then(|| explain(reason, condition.message.as_ref()))
}

pub fn report_stuck_pods(stuck: &[StuckPod], report: &mut Report) {
    for StuckPod { namespace, name, cause } in stuck.iter().take(LISTED_MAX) {
        report
            .add("pods", Status::Warn, format!("{namespace}/{name}: {cause}"))
            .fix(format!("see `kubectl describe pod -n {namespace} {name}`"));
    }
    report_unlisted("pods", stuck.len(), "kubectl get pods -A", report);
    report.otherwise_ok("pods", "none is stuck");
}

pub fn report_unlisted(check: &'static str, total: usize, command: &str, report: &mut Report) {
    if total > LISTED_MAX {
        report.add(check, Status::Warn, format!("and {} more", total - LISTED_MAX)).fix(format!("see `{command}`"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const OLD: &str = "2030-01-01T11:00:00Z";
    const RECENT: &str = "2030-01-01T11:59:00Z";

    fn cause(pod: Value) -> Option<String> {
        stuck_cause(&serde_json::from_value(pod).expect("a Pod"), "2030-01-01T12:00:00Z".parse().expect("a timestamp"))
    }

    #[test]
    fn pod_is_stuck_on_an_error_or_after_five_minutes() {
        let waiting = |phase, reason| {
            let container = json!({"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                "state": {"waiting": {"reason": reason, "message": "why"}}});
            cause(json!({"status": {"phase": phase, "initContainerStatuses": [container]}}))
        };
        assert_eq!(waiting("Pending", "ImagePullBackOff").as_deref(), Some("ImagePullBackOff: why"));
        assert_eq!([waiting("Pending", "PodInitializing"), waiting("Failed", "ImagePullBackOff")], [None, None]);

        let unmet = |kind, reason, since| {
            let condition = json!({"type": kind, "status": "False", "reason": reason, "lastTransitionTime": since});
            cause(json!({"status": {"conditions": [condition]}})).is_some()
        };
        assert!(unmet("PodScheduled", "Unschedulable", RECENT) && !unmet("PodScheduled", "SchedulingGated", OLD));
        assert!(unmet("Ready", "ContainersNotReady", OLD) && !unmet("Ready", "ContainersNotReady", RECENT));

        let deleted = |at| cause(json!({"metadata": {"deletionTimestamp": at}})).is_some();
        assert!(deleted(OLD) && !deleted(RECENT));
    }

    #[test]
    fn failures_are_listed_before_warnings_and_the_rest_is_counted() {
        let node = |conditions: Value| -> Node {
            serde_json::from_value(json!({"metadata": {"name": "n"}, "status": {"conditions": conditions}}))
                .expect("a Node")
        };
        let mut nodes =
            vec![node(json!([{"type": "Ready", "status": "True"}, {"type": "DiskPressure", "status": "True"}])); 11];
        nodes.push(node(json!([{"type": "Ready", "status": "Unknown", "message": "offline"}])));

        let mut report = Report::default();
        check_nodes(&nodes, &mut report);

        let text = report.to_string();
        assert!(text.starts_with("FAIL  nodes  node n is not ready: offline") && text.contains("and 2 more"), "{text}");
    }
}
