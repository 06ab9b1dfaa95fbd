//! RBAC privilege escalation prevention. Writing a role requires holding all its permissions or the `escalate` verb.
//! Writing a binding requires holding the role's permissions or the `bind` verb.

use std::collections::{BTreeSet, HashMap};

use apimachinery::typed_view::{DecodeError, decode_without_metadata};
use auth::{
    Attributes,
    rbac::{GROUP, RoleError, all_permissions, uncovered_rules},
};
use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule, RoleBinding};
use serde_json::Value;

use super::meta;
use crate::{
    core::Core,
    endpoints::{Context, Failure},
    fail,
    resources::Resource,
};

/// Rejects a role or binding that grants permissions which the requester does not hold.
///
/// # Errors
/// Returns 403 with the missing rules, or 404 if the bound role does not exist.
pub fn check(
    core: &Core,
    context: &Context,
    resource: &Resource,
    new: &Value,
    old: Option<&Value>,
) -> Result<(), Failure> {
    let is_rbac = resource.group == GROUP && context.info.subresource.is_empty();
    if !is_rbac || context.user.groups.iter().any(|group| group == "system:masters") {
        return Ok(());
    }
    let undecodable = |error: &DecodeError| -> Failure {
        fail::forbidden(&resource.group, &resource.name, meta::str_field(new, "name"), &error.to_string()).into()
    };
    let fail_closed = |error: DecodeError| undecodable(&error);

    match resource.name.as_str() {
        "roles" | "clusterroles" => {
            // A Role has a subset of a ClusterRole's fields.
            let role: ClusterRole = decode_without_metadata(new).map_err(fail_closed)?;
            let old: Option<ClusterRole> = old.map(decode_without_metadata).transpose().map_err(fail_closed)?;
            if old.as_ref() == Some(&role) || is_allowed(core, context, resource, "escalate", "") {
                return Ok(());
            }

            let mut rules = role.rules.unwrap_or_default();
            if role.aggregation_rule.is_some() && old.is_none_or(|old| old.aggregation_rule != role.aggregation_rule) {
                // An aggregated role can come to include any permission.
                rules.extend(all_permissions());
            }
            require_permissions(core, context, resource, new, &rules)
        }
        "rolebindings" | "clusterrolebindings" => {
            // Both kinds of binding have the same fields.
            let binding: RoleBinding = decode_without_metadata(new).map_err(fail_closed)?;
            let old: Option<RoleBinding> = old.map(decode_without_metadata).transpose().map_err(fail_closed)?;
            let role = &binding.role_ref;
            let roles = if role.kind == "ClusterRole" { "clusterroles" } else { "roles" };
            if old.as_ref() == Some(&binding) || can_bind(core, context, roles, &role.name) {
                return Ok(());
            }

            match core.authorizers.rbac.read(|rbac| rbac.role_rules(role, &context.info.namespace).map(<[_]>::to_vec)) {
                Ok(rules) => require_permissions(core, context, resource, new, &rules),
                Err(RoleError::NotFound { .. }) => Err(fail::not_found(GROUP, roles, &role.name).into()),
                Err(RoleError::Decode(error)) => Err(undecodable(&error)),
            }
        }
        _ => Ok(()),
    }
}

fn attributes(context: &Context, verb: &str, resource: &str, name: &str, namespace: &str) -> Attributes {
    Attributes {
        user: context.user.clone(),
        verb: verb.to_owned(),
        api_group: GROUP.to_owned(),
        api_version: "*".to_owned(),
        resource: resource.to_owned(),
        name: name.to_owned(),
        namespace: namespace.to_owned(),
        resource_request: true,
        ..Attributes::default()
    }
}

fn is_allowed(core: &Core, context: &Context, resource: &Resource, verb: &str, name: &str) -> bool {
    let name = if name.is_empty() { &context.info.name } else { name };
    let attributes = attributes(context, verb, &resource.name, name, &context.info.namespace);
    matches!(core.authorizers.decide(&attributes), auth::Decision::Allow(_))
}

fn can_bind(core: &Core, context: &Context, roles: &str, name: &str) -> bool {
    let attributes = attributes(context, "bind", roles, name, &context.info.namespace);
    matches!(core.authorizers.decide(&attributes), auth::Decision::Allow(_))
}

fn require_permissions(
    core: &Core,
    context: &Context,
    resource: &Resource,
    new: &Value,
    rules: &[PolicyRule],
) -> Result<(), Failure> {
    let held = core.authorizers.rbac.read(|rbac| rbac.rules_for(&context.user, &context.info.namespace));
    let missing = uncovered_rules(&held, rules);
    if missing.is_empty() {
        return Ok(());
    }

    let lines: BTreeSet<String> = compact(missing).iter().map(format_rule).collect();
    let lines: Vec<String> = lines.into_iter().collect();
    let user = &context.user;
    let msg = format!(
        "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
        user.name,
        quoted(&user.groups),
        lines.join("\n")
    );
    Err(fail::forbidden(&resource.group, &resource.name, meta::str_field(new, "name"), &msg).into())
}

fn quoted<T: AsRef<str>>(items: &[T]) -> String {
    let items: Vec<String> = items.iter().map(|item| format!("{:?}", item.as_ref())).collect();
    format!("[{}]", items.join(" "))
}

/// Merges rules that differ only in their verbs.
fn compact(rules: Vec<PolicyRule>) -> Vec<PolicyRule> {
    let mut compacted: Vec<PolicyRule> = Vec::new();
    let mut indexes = HashMap::new();
    for mut rule in rules {
        let verbs = std::mem::take(&mut rule.verbs);
        let index = *indexes.entry(format_rule(&rule)).or_insert(compacted.len());
        if index == compacted.len() {
            compacted.push(rule);
        }
        compacted[index].verbs.extend(verbs);
    }
    compacted
}

/// Formats a rule like Kubernetes' `CompactString`.
fn format_rule(rule: &PolicyRule) -> String {
    let mut parts = Vec::new();
    for (name, items) in [
        ("APIGroups", rule.api_groups.as_ref()),
        ("Resources", rule.resources.as_ref()),
        ("NonResourceURLs", rule.non_resource_urls.as_ref()),
        ("ResourceNames", rule.resource_names.as_ref()),
        ("Verbs", Some(&rule.verbs)),
    ] {
        if let Some(items) = items.filter(|items| !items.is_empty()) {
            parts.push(format!("{name}:{}", quoted(items)));
        }
    }

    format!("{{{}}}", parts.join(", "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rule_format_matches_upstream() {
        let rules = vec![
            json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}),
            json!({"verbs": ["list"], "apiGroups": [""], "resources": ["pods"]}),
            json!({"verbs": ["get"], "nonResourceURLs": ["/x"]}),
        ];
        let rules = serde_json::from_value(rules.into()).unwrap();
        let lines: Vec<String> = compact(rules).iter().map(format_rule).collect();
        assert_eq!(
            lines,
            [
                "{APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"get\" \"list\"]}",
                "{NonResourceURLs:[\"/x\"], Verbs:[\"get\"]}"
            ]
        );
    }
}
