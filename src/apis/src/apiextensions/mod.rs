//! The `apiextensions.k8s.io` API group.

pub(crate) mod approval;
mod crd;
mod defaults;
pub(crate) mod embedded_resource;
pub(crate) mod expressions;
pub(crate) mod paths;
mod schema;
mod structural;
mod versions;

use crate::kind::Kind;

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "CustomResourceDefinition" => &crd::CustomResourceDefinition,
        _ => return None,
    })
}
