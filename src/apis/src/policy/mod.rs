//! The `policy` API group.

mod pod_disruption_budget;

use crate::kind::Kind;

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "PodDisruptionBudget" => &pod_disruption_budget::PodDisruptionBudget,
        _ => return None,
    })
}
