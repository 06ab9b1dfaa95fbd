//! The `node.k8s.io` API group.

mod runtime_class;

use crate::kind::Kind;

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "RuntimeClass" => &runtime_class::RuntimeClass,
        _ => return None,
    })
}
