//! The NodeUnschedulable plugin.

use component_helpers::taints::tolerates;
use k8s_openapi::api::core::v1::Taint;

use super::Rejection;
use crate::{cache::NodeInfo, framework::Cycle};

/// Rejects cordoned nodes unless the Pod tolerates the unschedulable taint.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    if !node.unschedulable {
        return Ok(());
    }

    let taint = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    if !cycle.pod.tolerations().iter().any(|toleration| tolerates(toleration, &taint)) {
        return Err(Rejection::unresolvable("node(s) were unschedulable"));
    }
    Ok(())
}
