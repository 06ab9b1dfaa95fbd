//! The Node authorizer: a kubelet may manage its own node's objects and read the objects that its Pods reference.
//!
//! The agent also runs the Service proxy, the Pod network and the ingress proxy, so it may read more than upstream's
//! kubelet. `docs/security/model.md` lists the differences.

use std::sync::LazyLock;

use apimachinery::selectors::FieldSelector;
use k8s_openapi::api::rbac::v1::PolicyRule;

use crate::{Attributes, Decision, bootstrap, rbac::rule_allows};

/// The namespace of the Secrets that configure the ingress proxies. Nodes watch it from before it exists, which a
/// RoleBinding could not allow.
const INGRESS_NAMESPACE: &str = "coracle-system";

/// Rules for the resources without a special case, from the `system:node` ClusterRole (which has no subjects).
static RULES: LazyLock<Vec<PolicyRule>> = LazyLock::new(bootstrap::node_rules);

/// The cluster state that the Node authorizer depends on.
pub trait NodeGraph {
    /// Returns whether the requested object is bound to `node`, or is referenced by a Pod that is.
    fn is_related(&self, node: &str, attributes: &Attributes) -> bool;

    /// Returns whether `node` is among those that serve Ingresses and Gateways, for which it reads their TLS keys.
    fn serves_ingress(&self, node: &str) -> bool;

    /// Returns whether nodes currently enforce a NetworkPolicy, for which they watch all Pods.
    fn enforces_network_policy(&self) -> bool;
}

/// Returns the node name if `user` is a node identity.
pub fn node_name(user: &crate::UserInfo) -> Option<&str> {
    let name = user.name.strip_prefix("system:node:")?;
    user.groups.iter().any(|group| group == "system:nodes").then_some(name)
}

/// Authorizes users named `system:node:NAME` in the group `system:nodes`. Has no opinion on other users, and never
/// denies.
pub fn authorize(attributes: &Attributes, graph: &dyn NodeGraph) -> Decision {
    let result = match node_name(&attributes.user) {
        Some("") => Err(format!("unknown node for user {:?}", attributes.user.name)),
        Some(node) if attributes.resource_request => NodeRequest { node, attributes, graph }.authorize(),
        _ => Err(String::new()),
    };
    result.map_or_else(Decision::NoOpinion, |()| Decision::Allow(String::new()))
}

/// The error is the reason for having no opinion.
type Verdict = Result<(), String>;

fn require(condition: bool, reason: &str) -> Verdict {
    if condition { Ok(()) } else { Err(reason.to_owned()) }
}

struct NodeRequest<'a> {
    node: &'a str,
    attributes: &'a Attributes,
    graph: &'a dyn NodeGraph,
}

impl NodeRequest<'_> {
    fn authorize(&self) -> Verdict {
        let Attributes { api_group, resource, subresource, verb, namespace, name, .. } = self.attributes;
        let subresource = subresource.as_str();
        let verb = verb.as_str();
        match (api_group.as_str(), resource.as_str()) {
            ("", "secrets") if namespace == INGRESS_NAMESPACE && name.is_empty() => {
                require(matches!(verb, "list" | "watch"), "")?;
                require(self.graph.serves_ingress(self.node), "the node does not match --ingress-node-selector")
            }
            ("", "secrets" | "configmaps") => {
                require(matches!(verb, "get" | "list" | "watch"), "can only read resources of this type")?;
                require(subresource.is_empty(), "cannot read subresource")?;
                require(!namespace.is_empty(), "can only read namespaced object of this type")?;
                self.related()
            }
            ("", "persistentvolumeclaims") if subresource == "status" => {
                require(matches!(verb, "update" | "patch"), "can only get/update/patch this type")?;
                self.related()
            }
            // Upstream's kubelet polls its PVCs for expansions. A watch of one name reveals no more than that.
            ("", "persistentvolumeclaims") if matches!(verb, "list" | "watch") && !name.is_empty() => self.related(),
            ("", "serviceaccounts") if verb != "get" => {
                require(
                    verb == "create" && !name.is_empty(),
                    "can only create tokens for individual service accounts",
                )?;
                require(subresource == "token", "can only create token subresource of serviceaccount")?;
                self.related()
            }
            ("", "persistentvolumeclaims" | "persistentvolumes" | "serviceaccounts")
            | ("resource.k8s.io", "resourceclaims")
            | ("storage.k8s.io", "volumeattachments") => {
                require(verb == "get", "can only get individual resources of this type")?;
                require(subresource.is_empty(), "cannot get subresource")?;
                self.related()
            }
            ("", "pods") if subresource.is_empty() && matches!(verb, "get" | "list" | "watch") => self.read_pods(),
            ("", "nodes") if matches!(verb, "update" | "patch") => {
                require(matches!(subresource, "" | "status") && name == self.node, "")
            }
            ("coordination.k8s.io", "leases") => {
                require(
                    namespace == "kube-node-lease",
                    "can only access leases in the \"kube-node-lease\" system namespace",
                )?;
                self.own_object("node lease")
            }
            ("storage.k8s.io", "csinodes") => self.own_object("CSINode"),
            ("resource.k8s.io", "resourceslices") => self.resource_slices(),
            ("discovery.k8s.io", "endpointslices") | ("networking.k8s.io", "servicecidrs") => {
                require(matches!(verb, "get" | "list" | "watch"), "")
            }
            _ => require(RULES.iter().any(|rule| rule_allows(rule, self.attributes)), ""),
        }
    }

    fn related(&self) -> Verdict {
        require(!self.attributes.name.is_empty(), "No Object name found")?;
        if self.graph.is_related(self.node, self.attributes) {
            return Ok(());
        }
        Err(format!("no relationship found between node '{}' and this object", self.node))
    }

    fn selects_own_node(&self) -> bool {
        let selector = FieldSelector::parse(&self.attributes.field_selector).unwrap_or_default();
        selector.requirements().any(|requirement| requirement == ("spec.nodeName", true, self.node))
    }

    fn read_pods(&self) -> Verdict {
        let is_collection = self.attributes.verb != "get";
        if is_collection && (self.selects_own_node() || self.graph.enforces_network_policy()) {
            return Ok(());
        }
        require(!self.attributes.name.is_empty(), "can only list/watch pods with spec.nodeName field selector")?;
        self.related()
    }

    /// Authorizes access to an object that is named after the node. NodeRestriction checks the name of a new one.
    fn own_object(&self, kind: &str) -> Verdict {
        let Attributes { verb, subresource, name, .. } = self.attributes;
        if !subresource.is_empty() || !matches!(verb.as_str(), "get" | "create" | "update" | "patch" | "delete") {
            return Err(format!("can only get, create, update, patch, or delete a {kind}"));
        }
        if verb != "create" && name != self.node {
            return Err(format!("can only access {kind} with the same name as the requesting node"));
        }
        Ok(())
    }

    fn resource_slices(&self) -> Verdict {
        require(self.attributes.subresource.is_empty(), "cannot authorize ResourceSlice subresources")?;
        match self.attributes.verb.as_str() {
            // NodeRestriction checks the node name.
            "create" => Ok(()),
            "get" | "update" | "patch" | "delete" => self.related(),
            "list" | "watch" | "deletecollection" => require(
                self.selects_own_node(),
                "can only list/watch/deletecollection resourceslices with nodeName field selector",
            ),
            _ => Err(String::new()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Relates the node only to objects named `own`.
    struct FakeGraph {
        enforces_network_policy: bool,
    }

    const GRAPH: FakeGraph = FakeGraph { enforces_network_policy: false };

    impl NodeGraph for FakeGraph {
        fn is_related(&self, _node: &str, attributes: &Attributes) -> bool {
            attributes.name == "own"
        }

        fn serves_ingress(&self, node: &str) -> bool {
            node == "a"
        }

        fn enforces_network_policy(&self) -> bool {
            self.enforces_network_policy
        }
    }

    #[test]
    fn node_lists_other_nodes_pods_only_to_enforce_network_policy() {
        let user = crate::UserInfo {
            name: "system:node:a".into(),
            groups: vec!["system:nodes".into()],
            ..crate::UserInfo::default()
        };

        for (selector, enforces_network_policy, expected) in [
            ("spec.nodeName=a", false, true),
            ("status.phase=Running,spec.nodeName==a", false, true),
            ("spec.nodeName=b", false, false),
            ("spec.nodeName!=a", false, false),
            ("spec.nodeName=a,invalid", false, false),
            ("", false, false),
            ("", true, true),
        ] {
            let attributes = Attributes {
                user: user.clone(),
                verb: "watch".into(),
                resource: "pods".into(),
                field_selector: selector.into(),
                resource_request: true,
                ..Attributes::default()
            };
            let decision = authorize(&attributes, &FakeGraph { enforces_network_policy });
            assert_eq!(matches!(decision, Decision::Allow(_)), expected, "{selector}");
        }
    }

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
            ("get", "", "pods", "own", true),
            ("get", "", "pods", "x", false),
            ("get", "", "persistentvolumes", "own", true),
            ("get", "", "persistentvolumes", "x", false),
            ("list", "", "persistentvolumes", "", false),
            ("get", "storage.k8s.io", "volumeattachments", "x", false),
            ("get", "resource.k8s.io", "resourceclaims", "x", false),
            ("deletecollection", "resource.k8s.io", "resourceslices", "", false),
            ("delete", "resource.k8s.io", "resourceslices", "own", true),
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
            let allowed = matches!(authorize(&attributes, &GRAPH), Decision::Allow(_));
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
            assert_eq!(matches!(authorize(&attributes, &GRAPH), Decision::Allow(_)), expected, "{verb} {namespace}");
        }
    }
}
