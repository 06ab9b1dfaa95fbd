//! Builds a namespace's default ServiceAccount.

use k8s_openapi::{
    api::core::v1::{Namespace, ServiceAccount},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

/// The ServiceAccount of Pods that do not name one.
pub const DEFAULT: &str = "default";

/// Returns the ServiceAccount to create, or `None` if it exists or the namespace is terminating.
pub fn plan(namespace: &Namespace, exists: bool) -> Option<ServiceAccount> {
    (!exists && is_active(namespace)).then(|| ServiceAccount {
        metadata: ObjectMeta {
            name: Some(DEFAULT.to_owned()),
            namespace: namespace.metadata.name.clone(),
            ..ObjectMeta::default()
        },
        ..ServiceAccount::default()
    })
}

/// Returns whether the namespace accepts new objects.
pub fn is_active(namespace: &Namespace) -> bool {
    let phase = namespace.status.as_ref().and_then(|status| status.phase.as_deref());
    namespace.metadata.deletion_timestamp.is_none() && phase != Some("Terminating")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn default_account_is_created_only_in_active_namespace_without_one() {
        let namespace = |phase: &str| -> Namespace {
            serde_json::from_value(json!({"metadata": {"name": "n"}, "status": {"phase": phase}})).expect("a namespace")
        };
        let created = plan(&namespace("Active"), false).expect("a create");
        assert_eq!(json!(created)["metadata"], json!({"name": "default", "namespace": "n"}));
        assert_eq!(plan(&namespace("Active"), true), None);
        assert_eq!(plan(&namespace("Terminating"), false), None);
    }
}
