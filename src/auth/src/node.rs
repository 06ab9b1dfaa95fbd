//! The Node authorizer: a kubelet may manage its own node's objects and read the objects that its Pods reference.

use std::sync::Arc;

use apimachinery::{meta, pod_spec, typed_view};
use k8s_openapi::api::{
    core::v1::{Pod, PodSpec},
    rbac::v1::{ClusterRole, PolicyRule},
};

use crate::{Attributes, Decision, ObjectReader, rbac::rule_allows};

/// The namespace of the Secrets that configure the ingress proxies. Nodes watch it from before it exists, which a
/// RoleBinding could not allow.
const INGRESS_NAMESPACE: &str = "coracle-system";

/// Authorizes users named `system:node:NAME` in the group `system:nodes`.
pub struct NodeAuthorizer {
    reader: Arc<dyn ObjectReader>,
    /// Rules for the resources without a special case, from the `system:node` ClusterRole (which has no subjects).
    rules: Vec<PolicyRule>,
}

/// Returns the node name if `user` is a node identity.
pub fn node_name(user: &crate::UserInfo) -> Option<&str> {
    let name = user.name.strip_prefix("system:node:")?;
    user.groups.iter().any(|group| group == "system:nodes").then_some(name)
}

impl NodeAuthorizer {
    /// Creates an authorizer that looks up Pods in `reader`.
    pub fn new(reader: Arc<dyn ObjectReader>) -> Self {
        let roles = crate::bootstrap::objects();
        let role = roles.iter().find(|role| role["kind"] == "ClusterRole" && meta::name(role) == "system:node");
        let role: ClusterRole =
            typed_view::decode(role.expect("bootstrap policy has system:node")).expect("valid ClusterRole");
        let rules = role.rules.unwrap_or_default();
        Self { reader, rules }
    }

    /// Authorizes a node's request. Has no opinion on other users, and never denies.
    pub fn authorize(&self, attributes: &Attributes) -> Decision {
        let Some(node) = node_name(&attributes.user) else { return Decision::NoOpinion(String::new()) };
        if !attributes.resource_request {
            return Decision::NoOpinion(String::new());
        }

        let allowed = match (attributes.api_group.as_str(), attributes.resource.as_str()) {
            ("", "secrets") if attributes.namespace == INGRESS_NAMESPACE && attributes.name.is_empty() => {
                matches!(attributes.verb.as_str(), "list" | "watch")
            }
            ("", "secrets" | "configmaps" | "persistentvolumeclaims" | "serviceaccounts") => {
                return self.authorize_referenced_object(node, attributes);
            }
            ("", "nodes") => Self::allows_node_access(node, attributes),
            ("", "pods") => match attributes.subresource.as_str() {
                "" => matches!(attributes.verb.as_str(), "get" | "list" | "watch" | "create" | "delete"),
                "status" => matches!(attributes.verb.as_str(), "update" | "patch"),
                "eviction" => attributes.verb == "create",
                _ => false,
            },
            ("coordination.k8s.io", "leases") => {
                attributes.namespace == "kube-node-lease"
                    && (attributes.verb == "create"
                        || attributes.name == node
                            && matches!(attributes.verb.as_str(), "get" | "update" | "patch" | "delete"))
            }
            ("", "events") | ("events.k8s.io", "events") => {
                matches!(attributes.verb.as_str(), "create" | "patch" | "update")
            }
            ("", "services")
            | ("discovery.k8s.io", "endpointslices")
            | ("node.k8s.io", "runtimeclasses")
            | ("", "persistentvolumes") => {
                matches!(attributes.verb.as_str(), "get" | "list" | "watch")
            }
            ("certificates.k8s.io", "certificatesigningrequests") => {
                matches!(attributes.verb.as_str(), "create" | "get" | "list" | "watch")
            }
            ("authentication.k8s.io", "tokenreviews")
            | ("authorization.k8s.io", "subjectaccessreviews" | "localsubjectaccessreviews") => {
                attributes.verb == "create"
            }
            ("storage.k8s.io", "csinodes") => {
                let own = attributes.name == node || attributes.name.is_empty() && attributes.verb == "create";
                attributes.subresource.is_empty()
                    && own
                    && matches!(attributes.verb.as_str(), "get" | "create" | "update" | "patch" | "delete")
            }
            _ => self.rules.iter().any(|rule| rule_allows(rule, attributes)),
        };
        if allowed { Decision::Allow(String::new()) } else { Decision::NoOpinion(String::new()) }
    }

    fn allows_node_access(node: &str, attributes: &Attributes) -> bool {
        match (attributes.subresource.as_str(), attributes.verb.as_str()) {
            ("", "create" | "get" | "list" | "watch") => true,
            ("" | "status", "update" | "patch") => attributes.name == node,
            _ => false,
        }
    }

    /// Authorizes access to an object that a Pod on the node must reference.
    fn authorize_referenced_object(&self, node: &str, attributes: &Attributes) -> Decision {
        let no_opinion = |reason: &str| Decision::NoOpinion(reason.to_owned());
        if attributes.resource == "serviceaccounts" {
            let requests_token = attributes.verb == "create" && attributes.subresource == "token";
            return if requests_token && self.is_referenced(node, attributes) {
                Decision::Allow(String::new())
            } else {
                no_opinion("can only create tokens for individual service accounts")
            };
        }

        if !matches!(attributes.verb.as_str(), "get" | "list" | "watch") || !attributes.subresource.is_empty() {
            return no_opinion("can only read resources of this type");
        }
        if attributes.name.is_empty() {
            return no_opinion("No Object name found");
        }
        if self.is_referenced(node, attributes) {
            return Decision::Allow(String::new());
        }
        Decision::NoOpinion(format!("no relationship found between node {node:?} and this object"))
    }

    /// Returns whether a Pod on the node references the requested object. A Pod that fails to decode references nothing.
    fn is_referenced(&self, node: &str, attributes: &Attributes) -> bool {
        let pods = self.reader.pods_on_node(node, &attributes.namespace);
        let mut pods = pods.iter().filter_map(|pod| typed_view::decode::<Pod>(pod).ok());
        pods.any(|pod| references(&pod, &attributes.resource, &attributes.name))
    }
}

fn references(pod: &Pod, resource: &str, name: &str) -> bool {
    let Some(spec) = &pod.spec else { return false };
    match resource {
        "secrets" => pod_spec::secret_names(spec).any(|secret| secret == name),
        "configmaps" => {
            name == "kube-root-ca.crt" || pod_spec::config_map_names(spec).any(|config_map| config_map == name)
        }
        "persistentvolumeclaims" => uses_claim(pod.metadata.name.as_deref().unwrap_or_default(), spec, name),
        "serviceaccounts" => {
            name == spec.service_account_name.as_deref().filter(|account| !account.is_empty()).unwrap_or("default")
        }
        _ => false,
    }
}

/// Returns whether the Pod mounts the PVC, either directly or through a generic ephemeral volume.
fn uses_claim(pod_name: &str, spec: &PodSpec, claim: &str) -> bool {
    spec.volumes.iter().flatten().any(|volume| {
        volume.persistent_volume_claim.as_ref().is_some_and(|source| source.claim_name == claim)
            || volume.ephemeral.is_some() && claim == format!("{pod_name}-{}", volume.name)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn pod_references_its_secrets_config_maps_and_claims() {
        let pod = json!({"metadata": {"name": "p"}, "spec": {
            "imagePullSecrets": [{"name": "pull"}],
            "volumes": [{"name": "own", "ephemeral": {}}, {"secret": {"secretName": "keys"}}, {"projected": {"sources": [{"configMap": {"name": "settings"}}]}}],
            "containers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": "word", "key": "k"}}}]}]}});
        let pod: Pod = typed_view::decode(&pod).unwrap();
        for (resource, name) in [
            ("secrets", "pull"),
            ("secrets", "keys"),
            ("secrets", "word"),
            ("configmaps", "settings"),
            ("persistentvolumeclaims", "p-own"),
        ] {
            assert!(references(&pod, resource, name), "{resource} {name}");
        }

        assert!(!references(&pod, "secrets", "settings") && !references(&pod, "configmaps", "keys"));
    }

    struct EmptyReader;

    impl ObjectReader for EmptyReader {
        fn get(&self, _: &str, _: &str, _: &str, _: &str) -> Option<Arc<Value>> {
            None
        }
        fn list(&self, _: &str, _: &str, _: Option<&str>) -> Vec<Arc<Value>> {
            Vec::new()
        }
    }

    #[test]
    fn node_manages_own_objects_and_reads_shared_ones() {
        let authorizer = NodeAuthorizer::new(Arc::new(EmptyReader));
        let user = crate::UserInfo {
            name: "system:node:a".into(),
            groups: vec!["system:nodes".into()],
            ..crate::UserInfo::default()
        };

        for (verb, group, resource, name, expected) in [
            ("patch", "", "nodes", "a", true),
            ("patch", "", "nodes", "b", false),
            ("update", "storage.k8s.io", "csinodes", "a", true),
            ("update", "storage.k8s.io", "csinodes", "b", false),
            ("create", "storage.k8s.io", "csinodes", "", true),
            ("list", "storage.k8s.io", "csidrivers", "", true),
            ("list", "", "services", "", true),
            ("get", "", "secrets", "x", false),
            ("list", "", "secrets", "", false),
            ("get", "apps", "deployments", "x", false),
            ("create", "certificates.k8s.io", "certificatesigningrequests", "", true),
        ] {
            let attributes = Attributes {
                user: user.clone(),
                verb: verb.into(),
                api_group: group.into(),
                api_version: "v1".into(),
                resource: resource.into(),
                name: name.into(),
                resource_request: true,
                ..Attributes::default()
            };
            let allowed = matches!(authorizer.authorize(&attributes), Decision::Allow(_));
            assert_eq!(allowed, expected, "{verb} {resource} {name}");
        }
    }

    #[test]
    fn node_lists_secrets_only_in_the_ingress_namespace() {
        let authorizer = NodeAuthorizer::new(Arc::new(EmptyReader));
        let user = crate::UserInfo {
            name: "system:node:a".into(),
            groups: vec!["system:nodes".into()],
            ..crate::UserInfo::default()
        };

        for (verb, namespace, expected) in [
            ("list", "coracle-system", true),
            ("watch", "coracle-system", true),
            ("create", "coracle-system", false),
            ("deletecollection", "coracle-system", false),
            ("list", "kube-system", false),
            ("watch", "", false),
        ] {
            let attributes = Attributes {
                user: user.clone(),
                verb: verb.into(),
                namespace: namespace.into(),
                resource: "secrets".into(),
                resource_request: true,
                ..Attributes::default()
            };
            assert_eq!(matches!(authorizer.authorize(&attributes), Decision::Allow(_)), expected, "{verb} {namespace}");
        }
    }
}
