//! Request authorization.

use std::sync::Arc;

use apimachinery::status::Status;
use auth::{Attributes, Decision, RbacAuthorizer, node, rbac};
use cluster_network::Datapath;

use super::node_graph::CachedNodeGraph;
use crate::{
    cacher::{Cacher, Entry},
    core::Core,
    fail,
    indexed::{Index, Indexed},
};

/// The authorizer chain, equivalent to `--authorization-mode=Node,RBAC`.
pub struct Authorizers {
    /// The state of the Node authorizer.
    pub nodes: CachedNodeGraph,
    /// Authorizes by Roles and ClusterRoles.
    pub rbac: Indexed<RbacAuthorizer>,
}

impl Authorizers {
    /// Creates authorizers that follow the objects in `cacher`.
    pub fn new(cacher: &Arc<Cacher>, datapath: Datapath) -> Self {
        Self { nodes: CachedNodeGraph::new(cacher, datapath), rbac: Indexed::new(cacher) }
    }

    /// Returns the first decision other than `NoOpinion`. Members of `system:masters` are always allowed.
    pub fn decide(&self, attributes: &Attributes) -> Decision {
        if attributes.user.groups.iter().any(|group| group == "system:masters") {
            return Decision::Allow(String::new());
        }

        let node_reason = match node::authorize(attributes, &self.nodes) {
            Decision::NoOpinion(reason) => reason,
            decision => return decision,
        };
        match self.rbac.read(|rbac| rbac.authorize(attributes)) {
            Decision::NoOpinion(rbac_reason) => {
                let reasons: Vec<_> = [node_reason, rbac_reason].into_iter().filter(|text| !text.is_empty()).collect();
                Decision::NoOpinion(reasons.join(", "))
            }
            decision => decision,
        }
    }
}

impl Index for RbacAuthorizer {
    const GROUP: &str = rbac::GROUP;
    const RESOURCES: &[&str] = &["clusterroles", "roles", "clusterrolebindings", "rolebindings"];

    fn put(&mut self, resource: &str, entry: &Entry) {
        let (namespace, name) = (entry.namespace(), entry.name());
        if resource.ends_with("roles") {
            self.insert_role(namespace, name, &entry.decode());
        } else if let Err(error) = self.insert_binding(namespace, name, &entry.decode()) {
            tracing::warn!(resource, namespace, name, %error, "ignoring malformed RBAC binding");
        }
    }

    fn delete(&mut self, resource: &str, entry: &Entry) {
        if resource.ends_with("roles") {
            self.remove_role(entry.namespace(), entry.name());
        } else {
            self.remove_binding(entry.namespace(), entry.name());
        }
    }
}

impl admission::Authorizer for Authorizers {
    fn allows(&self, attributes: &Attributes) -> bool {
        matches!(self.decide(attributes), Decision::Allow(_))
    }
}

/// Checks that the request is allowed.
///
/// # Errors
/// Returns kube-apiserver's 403 otherwise.
pub fn require(core: &Core, attributes: &Attributes) -> Result<(), Box<Status>> {
    match core.authorizers.decide(attributes) {
        Decision::Allow(_) => Ok(()),
        Decision::Deny(reason) | Decision::NoOpinion(reason) => Err(forbidden_status(attributes, &reason).into()),
    }
}

/// Builds the 403 status for a denied request.
pub fn forbidden_status(attributes: &Attributes, reason: &str) -> Status {
    let user = &attributes.user.name;
    let suffix = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    let verb = &attributes.verb;
    if !attributes.resource_request {
        return fail::forbidden_path(format!(
            "forbidden: User {user:?} cannot {verb} path {:?}{suffix}",
            attributes.path
        ));
    }

    let resource = if attributes.subresource.is_empty() {
        attributes.resource.clone()
    } else {
        format!("{}/{}", attributes.resource, attributes.subresource)
    };

    let scope = if attributes.namespace.is_empty() {
        "at the cluster scope".to_owned()
    } else {
        format!("in the namespace {:?}", attributes.namespace)
    };
    let msg = format!(
        "User {user:?} cannot {verb} resource {resource:?} in API group {:?} {scope}{suffix}",
        attributes.api_group
    );
    fail::forbidden(&attributes.api_group, &attributes.resource, &attributes.name, &msg)
}
