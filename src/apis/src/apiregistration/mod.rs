//! The `apiregistration.k8s.io` API group.

mod api_service;

use crate::kind::Kind;

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "APIService" => &api_service::ApiService,
        _ => return None,
    })
}
