//! The `coordination.k8s.io` API group.

mod lease;

use crate::kind::Kind;

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "Lease" => &lease::Lease,
        _ => return None,
    })
}
