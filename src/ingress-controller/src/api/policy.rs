//! The policies with which other Gateway API implementations restrict access to a Gateway or a route.

use std::collections::BTreeMap;

use kube::api::ObjectMeta;
use serde::Deserialize;

use super::{Object, Spec, gateway::Reference};

/// The resource of one kind of policy.
#[derive(Debug)]
pub struct PolicyKind {
    pub group: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
}

/// The ClusterRole `coracle:ingress-controller` must allow watching each of these.
pub const ACCESS_POLICY_KINDS: &[PolicyKind] = &[
    PolicyKind { group: "gateway.envoyproxy.io", kind: "SecurityPolicy", plural: "securitypolicies" },
    PolicyKind { group: "gateway.nginx.org", kind: "SnippetsPolicy", plural: "snippetspolicies" },
    PolicyKind { group: "kuadrant.io", kind: "AuthPolicy", plural: "authpolicies" },
    PolicyKind { group: "security.istio.io", kind: "AuthorizationPolicy", plural: "authorizationpolicies" },
];

pub type Policy = Object<PolicySpec>;

/// The targets of a policy of any kind.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PolicySpec {
    target_ref: Option<Reference>,
    target_refs: Vec<Reference>,
    target_selectors: Vec<TargetSelector>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TargetSelector {
    kind: String,
    match_labels: BTreeMap<String, String>,
}

/// These names appear only in log messages. A [`PolicyKind`] selects the resource.
impl Spec for PolicySpec {
    const KIND: &str = "Policy";
    const PLURAL: &str = "policies";
}

impl Policy {
    /// Whether the policy may apply to an object of its namespace. `sectionName` and `matchExpressions`, which could only
    /// narrow that, are not evaluated.
    pub fn targets(&self, kind: &str, object: &ObjectMeta) -> bool {
        let is_named = |target: &Reference| {
            target.kind.as_deref() == Some(kind) && object.name.as_deref() == Some(target.name.as_str())
        };
        let has_label = |(key, value): (&String, &String)| {
            object.labels.as_ref().is_some_and(|labels| labels.get(key) == Some(value))
        };
        let is_selected =
            |selector: &TargetSelector| selector.kind == kind && selector.match_labels.iter().all(has_label);

        self.spec.target_ref.iter().chain(&self.spec.target_refs).any(is_named)
            || self.spec.target_selectors.iter().any(is_selected)
    }
}
