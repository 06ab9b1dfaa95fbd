//! The `resource.k8s.io` API group.

mod claim;
mod device_class;
mod request;
mod slice;

use crate::kind::Kind;

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "ResourceClaim" => &claim::ResourceClaim,
        "ResourceClaimTemplate" => &claim::ResourceClaimTemplate,
        "DeviceClass" => &device_class::DeviceClass,
        "ResourceSlice" => &slice::ResourceSlice,
        _ => return None,
    })
}
