//! BackendTLSPolicy, and the policies with which other Gateway API implementations restrict access to a Gateway or a route.

use std::collections::BTreeMap;

use kube::api::ObjectMeta;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{Object, Spec, Unsupported, gateway::Reference};

/// The names of a custom resource.
#[derive(Debug, Clone, Copy)]
pub struct ResourceKind {
    pub group: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
}

/// The ClusterRole `coracle:ingress-controller` must allow watching each of these.
pub const ACCESS_POLICY_KINDS: &[ResourceKind] = &[
    ResourceKind { group: "gateway.envoyproxy.io", kind: "SecurityPolicy", plural: "securitypolicies" },
    ResourceKind { group: "gateway.nginx.org", kind: "SnippetsPolicy", plural: "snippetspolicies" },
    ResourceKind { group: "kuadrant.io", kind: "AuthPolicy", plural: "authpolicies" },
    ResourceKind { group: "security.istio.io", kind: "AuthorizationPolicy", plural: "authorizationpolicies" },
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

/// These names appear only in log messages. A [`ResourceKind`] selects the resource.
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

pub type BackendTlsPolicy = Object<BackendTlsPolicySpec>;

/// `target_ref` and the aliases are the field names of `v1alpha2`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendTlsPolicySpec {
    target_ref: Option<PolicyTarget>,
    target_refs: Vec<PolicyTarget>,
    #[serde(alias = "tls")]
    pub validation: BackendValidation,
    pub options: Map<String, Value>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

impl Spec for BackendTlsPolicySpec {
    const KIND: &str = "BackendTLSPolicy";
    const PLURAL: &str = "backendtlspolicies";
}

impl BackendTlsPolicySpec {
    pub fn targets(&self) -> impl Iterator<Item = &PolicyTarget> {
        self.target_ref.iter().chain(&self.target_refs)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PolicyTarget {
    #[serde(flatten)]
    pub object: Reference,
    /// For a Service, the name of a port.
    pub section_name: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendValidation {
    #[serde(alias = "caCertRefs")]
    pub ca_certificate_refs: Vec<Reference>,
    #[serde(rename = "wellKnownCACertificates", alias = "wellKnownCACerts")]
    pub well_known_ca_certificates: String,
    pub hostname: String,
    pub subject_alt_names: Vec<SubjectAltName>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

/// A union, in which `type` names the field that is set.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct SubjectAltName {
    pub r#type: String,
    pub hostname: String,
    pub uri: String,
}
