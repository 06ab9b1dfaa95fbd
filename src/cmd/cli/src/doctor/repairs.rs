//! Reports the repairs that this host and the cluster's nodes have made by themselves.

use std::path::PathBuf;

use fs_utils::{
    data_dir,
    repairs::{self, Repair},
};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;

use super::{
    installation::Installation,
    report::{Report, Status},
};

const CHECK: &str = "repairs";
/// An older repair is listed, but is no reason for a warning.
const RECENT: SignedDuration = SignedDuration::from_hours(7 * 24);

/// Returns the repairs of this host, which need no server.
pub fn of_host(installation: &Installation) -> Vec<Repair> {
    let runtime = installation.node_dir().map(|dir| dir.join(data_dir::RUNTIME));
    let dirs: Vec<PathBuf> = runtime.into_iter().chain([installation.data_dir.clone()]).collect();
    repairs::read(&dirs)
}

pub fn check_host(repairs: &[Repair], now: Timestamp, report: &mut Report) {
    for repair in repairs {
        add("this host", repair, now, report);
    }
    report.otherwise_ok(CHECK, "none on this host");
}

/// Leaves out the repairs in `local`, which this host's Node also has.
pub fn check_nodes(nodes: &[Node], local: &[Repair], now: Timestamp, report: &mut Report) {
    for node in nodes {
        let Some(json) = node.annotations().get(agent::REPAIRS_ANNOTATION) else { continue };
        let repairs: Vec<Repair> = serde_json::from_str(json).unwrap_or_default();
        for repair in repairs.iter().filter(|repair| !local.contains(repair)) {
            add(&format!("node {}", node.name_any()), repair, now, report);
        }
    }
}

fn add(host: &str, Repair { time, path, cause, action }: &Repair, now: Timestamp, report: &mut Report) {
    let message = format!("{host}, {}: {path}: {cause}; {action}", time.strftime("%F %R UTC"));
    if now.duration_since(*time) < RECENT {
        report.add(CHECK, Status::Warn, message).fix("if repairs recur, replace the host's disk or power supply");
    } else {
        report.ok(CHECK, message);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_repair_is_listed_once_and_only_recent_ones_warn() {
        let repair = |time, path| json!({"time": time, "path": path, "cause": "empty", "action": "fetched it again"});
        let repairs = json!([repair("2030-01-01T00:00:00Z", "/d/old"), repair("2030-01-31T08:00:00Z", "/d/new")]);
        let local: Vec<Repair> = serde_json::from_value(json!([repairs[0]])).expect("repairs");
        let node = json!({"metadata": {"name": "n1", "annotations": {agent::REPAIRS_ANNOTATION: repairs.to_string()}}});
        let now = "2030-02-01T00:00:00Z".parse().expect("a timestamp");

        let mut report = Report::default();
        check_host(&local, now, &mut report);
        check_nodes(&[serde_json::from_value(node).expect("a Node")], &local, now, &mut report);

        let text = report.to_string();
        let findings: Vec<_> = text.lines().filter(|line| line.contains("/d/")).collect();
        let expected = [
            "ok    repairs  this host, 2030-01-01 00:00 UTC: /d/old: empty; fetched it again",
            "WARN  repairs  node n1, 2030-01-31 08:00 UTC: /d/new: empty; fetched it again",
        ];
        assert_eq!(findings, expected);
    }
}
