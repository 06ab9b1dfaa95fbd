//! Reports which storage the guests of a node can use while it has no server.

use component_helpers::taints::AUTONOMOUS;
use daemon::Role;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;

use super::{installation::Installation, objects::LISTED_MAX, report::Report};

const STORAGE: &str = "replicated key-value and SQLite calls fail and shared cron ticks are skipped; volumes work, \
    also with coracle.dev/key-value=file:DIR and coracle.dev/sqlite=DIR";

/// Needs no server, so it also works during an outage.
pub fn check_host(installation: &Installation, report: &mut Report) {
    let Some(node) = &installation.node else { return };
    if node.autonomous {
        report.ok("offline", format!("this node is autonomous; while it is offline, {STORAGE}"));
    } else if installation.role == Role::Agent {
        report.ok("offline", format!("while this node is offline, {STORAGE}"));
    } else {
        report.ok("offline", format!("while the servers have no quorum, {STORAGE}"));
    }
}

pub fn check_nodes(nodes: &[Node], report: &mut Report) {
    let is_autonomous = |node: &&Node| node.annotations().get(AUTONOMOUS).is_some_and(|value| value == "true");
    let names: Vec<_> = nodes.iter().filter(is_autonomous).map(ResourceExt::name_any).collect();
    if !names.is_empty() {
        let listed = names[..names.len().min(LISTED_MAX)].join(", ");
        let more = if names.len() > LISTED_MAX { ", ..." } else { "" };
        report.ok("offline", format!("while an autonomous node ({listed}{more}) is offline, {STORAGE}"));
    }
}
