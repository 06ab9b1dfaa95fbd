//! The `scheduling.k8s.io` API group.

mod priority_class;

use crate::kind::Kind;

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "PriorityClass" => &priority_class::PriorityClass,
        _ => return None,
    })
}
