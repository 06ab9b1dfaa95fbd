//! The `rbac.authorization.k8s.io` API group.

mod role;
mod role_binding;

use crate::kind::Kind;

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "Role" => &role::ROLE,
        "ClusterRole" => &role::CLUSTER_ROLE,
        "RoleBinding" => &role_binding::ROLE_BINDING,
        "ClusterRoleBinding" => &role_binding::CLUSTER_ROLE_BINDING,
        _ => return None,
    })
}
