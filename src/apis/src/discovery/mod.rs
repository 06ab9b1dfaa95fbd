//! The `discovery.k8s.io` API group.

mod endpoint_slice;

use crate::kind::Kind;

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "EndpointSlice" => &endpoint_slice::EndpointSlice,
        _ => return None,
    })
}
