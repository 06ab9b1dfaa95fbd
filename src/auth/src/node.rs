//! The Node authorizer: a kubelet may manage its own node's objects and read the objects that its Pods reference.

use std::sync::LazyLock;

use k8s_openapi::api::rbac::v1::PolicyRule;

use crate::{Attributes, Decision, bootstrap, rbac::rule_allows};

/// The namespace of the Secrets that configure the ingress proxies. Nodes watch it from before it exists, which a
/// RoleBinding could not allow.
const INGRESS_NAMESPACE: &str = "coracle-system";

/// Rules for the resources without a special case, from the `system:node` ClusterRole (which has no subjects).
static RULES: LazyLock<Vec<PolicyRule>> = LazyLock::new(bootstrap::node_rules);

/// Returns the node name if `user` is a node identity.
pub fn node_name(user: &crate::UserInfo) -> Option<&str> {
    let name = user.name.strip_prefix("system:node:")?;
    user.groups.iter().any(|group| group == "system:nodes").then_some(name)
}

/// Authorizes users named `system:node:NAME` in the group `system:nodes`. Has no opinion on other users, and never
/// denies. `is_referenced` returns whether a Pod on the given node references the requested object (see
/// [`PodGraph`](crate::PodGraph)).
pub fn authorize(attributes: &Attributes, is_referenced: impl FnOnce(&str) -> bool) -> Decision {
    let Some(node) = node_name(&attributes.user) else { return Decision::NoOpinion(String::new()) };
    if !attributes.resource_request {
        return Decision::NoOpinion(String::new());
    }

    let allowed = match (attributes.api_group.as_str(), attributes.resource.as_str()) {
        ("", "secrets") if attributes.namespace == INGRESS_NAMESPACE && attributes.name.is_empty() => {
            matches!(attributes.verb.as_str(), "list" | "watch")
        }
        ("", "secrets" | "configmaps" | "persistentvolumeclaims" | "serviceaccounts") => {
            return authorize_referenced_object(node, attributes, is_referenced);
        }
        ("", "nodes") => allows_node_access(node, attributes),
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
        | ("authorization.k8s.io", "subjectaccessreviews" | "localsubjectaccessreviews") => attributes.verb == "create",
        ("storage.k8s.io", "csinodes") => {
            let own = attributes.name == node || attributes.name.is_empty() && attributes.verb == "create";
            attributes.subresource.is_empty()
                && own
                && matches!(attributes.verb.as_str(), "get" | "create" | "update" | "patch" | "delete")
        }
        _ => RULES.iter().any(|rule| rule_allows(rule, attributes)),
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
fn authorize_referenced_object(
    node: &str,
    attributes: &Attributes,
    is_referenced: impl FnOnce(&str) -> bool,
) -> Decision {
    let no_opinion = |reason: &str| Decision::NoOpinion(reason.to_owned());
    if attributes.resource == "serviceaccounts" {
        let requests_token = attributes.verb == "create" && attributes.subresource == "token";
        return if requests_token && is_referenced(node) {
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
    if is_referenced(node) {
        return Decision::Allow(String::new());
    }
    Decision::NoOpinion(format!("no relationship found between node {node:?} and this object"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_manages_own_objects_and_reads_shared_ones() {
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
            let allowed = matches!(authorize(&attributes, |_| false), Decision::Allow(_));
            assert_eq!(allowed, expected, "{verb} {resource} {name}");
        }
    }

    #[test]
    fn node_lists_secrets_only_in_the_ingress_namespace() {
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
            assert_eq!(matches!(authorize(&attributes, |_| false), Decision::Allow(_)), expected, "{verb} {namespace}");
        }
    }
}
