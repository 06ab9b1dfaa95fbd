//! Request authorization.

use apimachinery::status::Status;
use auth::{Attributes, Decision, NodeAuthorizer, RbacAuthorizer};

use crate::{core::Core, fail};

/// The authorizer chain, equivalent to `--authorization-mode=Node,RBAC`.
pub struct Authorizers {
    /// Authorizes kubelets.
    pub node: NodeAuthorizer,
    /// Authorizes by Roles and ClusterRoles.
    pub rbac: RbacAuthorizer,
}

impl Authorizers {
    /// Returns the first decision other than `NoOpinion`. Members of `system:masters` are always allowed.
    pub fn decide(&self, attributes: &Attributes) -> Decision {
        if attributes.user.groups.iter().any(|group| group == "system:masters") {
            return Decision::Allow(String::new());
        }

        let mut reasons = Vec::new();
        for authorize in
            [&(|| self.node.authorize(attributes)) as &dyn Fn() -> Decision, &|| self.rbac.authorize(attributes)]
        {
            match authorize() {
                Decision::NoOpinion(reason) if reason.is_empty() => {}
                Decision::NoOpinion(reason) => reasons.push(reason),
                decision => return decision,
            }
        }
        Decision::NoOpinion(reasons.join(", "))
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
