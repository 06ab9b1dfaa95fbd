//! Request authorization.

use std::{cell::RefCell, sync::Arc};

use apimachinery::status::Status;
use auth::{Attributes, Decision, RbacAuthorizer, node, rbac};
use auth_plugins::{Authorizer, AuthorizerChain, Plugins, WebhookAuthorizer};

use super::node_graph::CachedNodeGraph;
use crate::{
    Config,
    cacher::{Cacher, Entry},
    core::Core,
    fail,
    indexed::{Index, Indexed},
};

/// The authorizer chain.
pub struct Authorizers {
    plugins: Arc<Plugins>,
    /// The state of the Node authorizer.
    pub nodes: CachedNodeGraph,
    /// Authorizes by Roles and ClusterRoles.
    pub rbac: Indexed<RbacAuthorizer>,
}

/// The state of one authorization check.
pub struct Evaluation {
    /// The chain at the start of the check, which a reload must not change under `responses`.
    chain: Arc<AuthorizerChain>,
    /// The decisions of the webhooks so far, so that a repeated check does not call them again.
    responses: Vec<Decision>,
}

impl Authorizers {
    /// Creates authorizers that follow the objects in `cacher`.
    pub fn new(cacher: &Arc<Cacher>, config: &Config) -> Self {
        Self {
            plugins: config.plugins.clone(),
            nodes: CachedNodeGraph::new(cacher, config),
            rbac: Indexed::new(cacher),
        }
    }

    /// Starts a check with the current chain.
    pub fn start(&self) -> Evaluation {
        Evaluation { chain: self.plugins.authorizers(), responses: Vec::new() }
    }

    /// Returns the first decision other than `NoOpinion`. Members of `system:masters` are always allowed.
    pub async fn decide_async(&self, attributes: &Attributes, evaluation: &mut Evaluation) -> Decision {
        let Evaluation { chain, responses } = evaluation;
        loop {
            match self.evaluate(chain, attributes, responses) {
                Ok(decision) => return decision,
                // Boxed, so that it does not enlarge the future of every request.
                Err(webhook) => responses.push(Box::pin(webhook.authorize(attributes)).await),
            }
        }
    }

    /// Like [`Self::decide_async`], for synchronous checks within an authorized request. While a webhook is called, the
    /// thread blocks and another takes over its tasks.
    pub fn decide(&self, attributes: &Attributes) -> Decision {
        self.evaluate(&self.plugins.authorizers(), attributes, &[]).unwrap_or_else(|_| {
            let runtime = tokio::runtime::Handle::current();
            tokio::task::block_in_place(|| runtime.block_on(self.decide_async(attributes, &mut self.start())))
        })
    }

    /// Runs the chain with the webhooks' `responses` so far. The error is the webhook whose response is needed next.
    fn evaluate<'a>(
        &self,
        chain: &'a AuthorizerChain,
        attributes: &Attributes,
        responses: &[Decision],
    ) -> Result<Decision, &'a WebhookAuthorizer> {
        if attributes.user.groups.iter().any(|group| group == "system:masters") {
            return Ok(Decision::Allow(String::new()));
        }

        let mut responses = responses.iter();
        let mut reasons = Vec::new();
        for authorizer in chain.as_slice() {
            let decision = match authorizer {
                Authorizer::Node => node::authorize(attributes, &self.nodes),
                Authorizer::Rbac => self.rbac.read(|rbac| rbac.authorize(attributes)),
                Authorizer::Webhook(webhook) => responses.next().ok_or(&**webhook)?.clone(),
            };
            match decision {
                Decision::NoOpinion(reason) if reason.is_empty() => {}
                Decision::NoOpinion(reason) => reasons.push(reason),
                decision => return Ok(decision),
            }
        }
        Ok(Decision::NoOpinion(reasons.join(", ")))
    }
}

impl Index for RbacAuthorizer {
    const GROUP: &str = rbac::GROUP;
    const RESOURCES: &[&str] = &["clusterroles", "roles", "clusterrolebindings", "rolebindings"];

    fn put(&mut self, resource: &str, entry: &Entry) {
        let namespace = entry.namespace();
        let name = entry.name();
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
    into_result(attributes, core.authorizers.decide(attributes))
}

/// Runs `check`, which makes a series of synchronous authorization checks, without blocking on a webhook. It is run again
/// after each check that was not decided yet, so it must have no side effects.
pub async fn without_blocking<T>(core: &Core, check: impl Fn(super::impersonate::Require<'_>) -> T) -> T {
    let mut decided: Vec<(Attributes, Decision)> = Vec::new();
    loop {
        let attributes = {
            let undecided = RefCell::new(None);
            let result = check(&|attributes| {
                let decision =
                    decided.iter().find(|(known, _)| known == attributes).map(|(_, decision)| decision.clone());
                let decision = decision.unwrap_or_else(|| {
                    undecided.borrow_mut().get_or_insert_with(|| attributes.clone());
                    Decision::Deny(String::new())
                });
                into_result(attributes, decision)
            });
            let Some(attributes) = undecided.into_inner() else { return result };
            attributes
        };

        let decision = core.authorizers.decide_async(&attributes, &mut core.authorizers.start()).await;
        decided.push((attributes, decision));
    }
}

/// Converts a decision other than `Allow` to kube-apiserver's 403.
pub(super) fn into_result(attributes: &Attributes, decision: Decision) -> Result<(), Box<Status>> {
    match decision {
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
