//! CEL admission: ValidatingAdmissionPolicy, MutatingAdmissionPolicy, and the `matchConditions` that they share with
//! webhooks.
//!
//! A policy takes effect only through its bindings, which select resources and parameters. Expressions are compiled
//! once per `resourceVersion`. Without policies, the cost per request is one emptiness check.

mod cache;
mod cel_types;
mod context;
mod mutating_policy;
pub(crate) mod type_checking;
mod validating_policy;

use std::sync::Arc;

use apimachinery::{json::array_field, kinds};
use serde_json::Value;

pub use self::{
    cache::ExpressionCache,
    context::{EvalContext, MatchResult, evaluate_conditions},
    mutating_policy::mutate,
    validating_policy::validate,
};
use crate::{
    cacher::{Entry, Scope},
    webhooks::{AdmissionAttributes, MatchedVersion, matcher},
};

const GROUP: &str = "admissionregistration.k8s.io";

/// Returns (policy, binding) pairs in name order; none for resources that are exempt from admission policies.
fn bound_policies(attrs: &AdmissionAttributes<'_>, policies: &str, bindings: &str) -> Vec<(Arc<Entry>, Arc<Value>)> {
    let Some(cache) = attrs.core.cacher.resource(GROUP, policies).filter(|cache| !cache.is_empty()) else {
        return Vec::new();
    };
    let resource = attrs.resource;
    // Admission configuration is exempt, or a broken policy could never be repaired.
    if resource.group == GROUP || matches!(resource.group.as_str(), "authentication.k8s.io" | "authorization.k8s.io") {
        return Vec::new();
    }

    let Some(bindings) = attrs.core.cacher.resource(GROUP, bindings).filter(|cache| !cache.is_empty()) else {
        return Vec::new();
    };
    let bindings: Vec<Arc<Value>> =
        bindings.list(&Scope::All, None, |_| true).0.iter().map(|entry| entry.object()).collect();
    let policies = cache.list(&Scope::All, None, |_| true).0;

    let with_bindings = |policy: Arc<Entry>| {
        let name = policy.name().to_owned();
        let matching_bindings: Vec<_> =
            bindings.iter().filter(|binding| binding["spec"]["policyName"] == name.as_str()).cloned().collect();
        matching_bindings.into_iter().map(move |binding| (policy.clone(), binding))
    };
    policies.into_iter().flat_map(with_bindings).collect()
}

/// Returns the version of the resource in which a policy sees the request, if both it and its binding match.
fn matched_version(
    attrs: &AdmissionAttributes<'_>,
    policy: &Value,
    binding: &Value,
    object: Option<&Value>,
    old: Option<&Value>,
) -> Option<MatchedVersion> {
    let version = match_resources(attrs, &policy["spec"]["matchConstraints"], object, old)?;
    match_resources(attrs, &binding["spec"]["matchResources"], object, old).map(|_| version)
}

/// Matches the request against a `MatchResources`. Absent constraints match everything.
fn match_resources(
    attrs: &AdmissionAttributes<'_>,
    constraints: &Value,
    object: Option<&Value>,
    old: Option<&Value>,
) -> Option<MatchedVersion> {
    let match_rules = |field: &str| attrs.match_rules(&constraints[field], &constraints["matchPolicy"]);
    let has_rules = |field: &str| !array_field(constraints, field).is_empty();
    let version = if has_rules("resourceRules") { match_rules("resourceRules")? } else { MatchedVersion::Requested };
    if has_rules("excludeResourceRules") && match_rules("excludeResourceRules").is_some() {
        return None;
    }

    let objects: Vec<&Value> = object.into_iter().chain(old).collect();
    let selects_namespace = namespace(attrs, object, old)
        .is_none_or(|namespace| matcher::matches_selector(constraints, "namespaceSelector", &[&namespace]));
    (selects_namespace && matcher::matches_selector(constraints, "objectSelector", &objects)).then_some(version)
}

/// Returns the request's Namespace, which is the object itself in a request for a Namespace.
fn namespace(attrs: &AdmissionAttributes<'_>, object: Option<&Value>, old: Option<&Value>) -> Option<Arc<Value>> {
    if attrs.resource.group.is_empty() && attrs.resource.name == "namespaces" {
        return object.or(old).map(|namespace| Arc::new(namespace.clone()));
    }
    let name = attrs.resource.namespace_of(&attrs.context.info);
    attrs.core.cacher.resource("", "namespaces")?.get(name).map(|entry| entry.object())
}

/// Resolves a binding's `paramRef`. Yields a single `None` if the policy takes no parameters.
///
/// # Errors
/// Fails if the reference cannot be resolved, or nothing matches and `parameterNotFoundAction` is `Deny`.
fn params(attrs: &AdmissionAttributes<'_>, policy: &Value, binding: &Value) -> Result<Vec<Option<Arc<Value>>>, String> {
    let kind = &policy["spec"]["paramKind"];
    let param_ref = &binding["spec"]["paramRef"];
    if !kind.is_object() || !param_ref.is_object() {
        return Ok(vec![None]);
    }

    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (api_version, kind) = (text(&kind["apiVersion"]), text(&kind["kind"]));
    let (group, version) = kinds::split_api_version(&api_version);
    let table = attrs.core.table();
    let resource = table.resources(group, version).iter().find(|resource| resource.kind == kind).cloned();
    let Some(resource) = resource else {
        return Err(format!("failed to find resource referenced by paramKind: '{api_version}, Kind={kind}'"));
    };
    let scope = if resource.namespaced {
        let request_namespace = attrs.resource.namespace_of(&attrs.context.info);
        match text(&param_ref["namespace"]) {
            explicit if !explicit.is_empty() => Scope::Namespace(explicit),
            _ if request_namespace.is_empty() => {
                return Err(
                    "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".into()
                );
            }
            _ => Scope::Namespace(request_namespace.to_owned()),
        }
    } else {
        Scope::All
    };

    let name = text(&param_ref["name"]);
    let selector = Some(&param_ref["selector"]).filter(|selector| selector.is_object());
    let selector = selector
        .map(apimachinery::selectors::LabelSelector::from_value)
        .transpose()
        .map_err(|error| error.to_string())?;

    let list = resource.cache(&attrs.core.cacher).list(&scope, None, |_| true).0;
    let params: Vec<Option<Arc<Value>>> = list
        .iter()
        .filter(|entry| name.is_empty() || entry.name() == name)
        .map(|entry| entry.object())
        .filter(|object| selector.as_ref().is_none_or(|selector| selector.matches_object(object)))
        .map(Some)
        .collect();
    if params.is_empty() && param_ref["parameterNotFoundAction"] == "Deny" {
        return Err("no params found for policy binding with `Deny` parameterNotFoundAction".into());
    }
    Ok(params)
}
