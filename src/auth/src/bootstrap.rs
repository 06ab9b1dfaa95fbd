//! The objects that every new cluster starts with: RBAC roles and bindings, PriorityClasses and flow control.

use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use serde::Deserialize;
use serde_json::{Value, value::RawValue};

/// The objects that kube-apiserver creates.
const UPSTREAM_OBJECTS: &str = include_str!("../data/bootstrap-objects.json");
/// Coracle's additions, all named `coracle…`. They cover joining hosts, data that every node may read, Coracle's own
/// controllers, Pod metrics for users who can view Pods, and the priority of guests' key-value requests.
const CORACLE_OBJECTS: &str = include_str!("../data/own-objects.json");

/// The top-level keys of both documents, each with the `apiVersion` and `kind` of its items. Namespaces and the
/// `kubernetes` Service are absent because the API server creates them itself, with its own IPs.
const KINDS: &[(&str, &str, &str)] = &[
    ("clusterroles", "rbac.authorization.k8s.io/v1", "ClusterRole"),
    ("clusterrolebindings", "rbac.authorization.k8s.io/v1", "ClusterRoleBinding"),
    ("roles", "rbac.authorization.k8s.io/v1", "Role"),
    ("rolebindings", "rbac.authorization.k8s.io/v1", "RoleBinding"),
    ("priorityclasses", "scheduling.k8s.io/v1", "PriorityClass"),
    ("prioritylevelconfigurations", "flowcontrol.apiserver.k8s.io/v1", "PriorityLevelConfiguration"),
    ("flowschemas", "flowcontrol.apiserver.k8s.io/v1", "FlowSchema"),
];

/// Returns all bootstrap objects, with `apiVersion` and `kind` filled in.
pub fn objects() -> Vec<Value> {
    let mut objects = Vec::new();
    for document in [UPSTREAM_OBJECTS, CORACLE_OBJECTS] {
        let mut document: Value = serde_json::from_str(document).expect("embedded document is valid JSON");
        for (resource, api_version, kind) in KINDS {
            let Value::Array(items) = document[*resource].take() else { continue };
            objects.extend(items.into_iter().map(|mut object| {
                object["apiVersion"] = (*api_version).into();
                object["kind"] = (*kind).into();
                object
            }));
        }
    }

    objects
}

/// Returns the rules of the `system:node` ClusterRole, without decoding the other objects at the same time.
pub(crate) fn node_rules() -> Vec<PolicyRule> {
    #[derive(Deserialize)]
    struct Document<'a> {
        #[serde(borrow)]
        clusterroles: Vec<&'a RawValue>,
    }

    let document: Document<'_> = serde_json::from_str(UPSTREAM_OBJECTS).expect("embedded document is valid JSON");
    let mut roles = document.clusterroles.iter().filter_map(|role| serde_json::from_str(role.get()).ok());
    let role = roles.find(|role: &ClusterRole| role.metadata.name.as_deref() == Some("system:node"));
    role.and_then(|role| role.rules).expect("bootstrap policy has system:node")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_roles_and_priority_classes_exist() {
        let objects = objects();
        let has = |kind: &str, name: &str| {
            objects.iter().any(|object| object["kind"] == kind && object["metadata"]["name"] == name)
        };
        assert!(has("ClusterRole", "cluster-admin") && has("ClusterRoleBinding", "system:node-proxier"));
        assert!(has("PriorityClass", "system-node-critical"));
    }

    #[test]
    fn coracle_objects_are_prefixed_and_bind_existing_roles() {
        let document: Value = serde_json::from_str(CORACLE_OBJECTS).expect("JSON");
        let all = objects();
        for (resource, _, _) in KINDS {
            for object in document[*resource].as_array().into_iter().flatten() {
                let name = object["metadata"]["name"].as_str().expect("object has a name");
                // A FlowSchema's name must be a DNS subdomain.
                let prefix = if *resource == "flowschemas" { "coracle-" } else { "coracle:" };
                assert!(name.starts_with(prefix), "{name}");
                let role = &object["roleRef"];
                let bound = |other: &Value| {
                    other["kind"] == role["kind"]
                        && other["metadata"]["name"] == role["name"]
                        && (role["kind"] == "ClusterRole"
                            || other["metadata"]["namespace"] == object["metadata"]["namespace"])
                };
                assert!(role.is_null() || all.iter().any(bound), "{name} binds {role}");
            }
        }
    }
}
