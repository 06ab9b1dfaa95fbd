//! Matching of RBAC rules, and the coverage checks that prevent privilege escalation.

use k8s_openapi::api::rbac::v1::PolicyRule;

use crate::Attributes;

fn items(list: &Option<Vec<String>>) -> &[String] {
    list.as_deref().unwrap_or_default()
}

fn contains_or_wildcard(list: &[String], value: &str) -> bool {
    list.iter().any(|item| item == "*" || item == value)
}

/// Returns the two rules that together allow every verb on every resource and non-resource URL.
pub fn all_permissions() -> [PolicyRule; 2] {
    let any = || vec!["*".to_owned()];
    [
        PolicyRule { verbs: any(), api_groups: Some(any()), resources: Some(any()), ..PolicyRule::default() },
        PolicyRule { verbs: any(), non_resource_urls: Some(any()), ..PolicyRule::default() },
    ]
}

/// Returns whether `rule` matches the request.
pub fn rule_allows(rule: &PolicyRule, attributes: &Attributes) -> bool {
    if !contains_or_wildcard(&rule.verbs, &attributes.verb) {
        return false;
    }
    if !attributes.resource_request {
        return items(&rule.non_resource_urls).iter().any(|url| path_matches(url, &attributes.path));
    }

    let Attributes { resource, subresource, .. } = attributes;
    let resource_matches = |pattern: &String| {
        let parent = match subresource.as_str() {
            "" => Some(pattern.as_str()),
            subresource => pattern.strip_suffix(subresource).and_then(|parent| parent.strip_suffix('/')),
        };
        pattern == "*" || parent.is_some_and(|parent| parent == "*" || parent == resource)
    };
    let names = items(&rule.resource_names);
    contains_or_wildcard(items(&rule.api_groups), &attributes.api_group)
        && items(&rule.resources).iter().any(resource_matches)
        && (names.is_empty() || names.contains(&attributes.name))
}

fn path_matches(pattern: &str, path: &str) -> bool {
    pattern == path || pattern.strip_suffix('*').is_some_and(|prefix| path.starts_with(prefix))
}

/// Splits a rule into subrules with one verb and either one non-resource URL or one group, one resource and at most one
/// name (upstream: `BreakdownRule`).
fn break_down(rule: &PolicyRule) -> Vec<PolicyRule> {
    let only = |value: &String| Some(vec![value.clone()]);
    let mut subrules = Vec::new();
    for verb in &rule.verbs {
        let base = PolicyRule { verbs: vec![verb.clone()], ..PolicyRule::default() };
        for group in items(&rule.api_groups) {
            for resource in items(&rule.resources) {
                let subrule = PolicyRule { api_groups: only(group), resources: only(resource), ..base.clone() };
                match items(&rule.resource_names) {
                    [] => subrules.push(subrule),
                    names => subrules
                        .extend(names.iter().map(|name| PolicyRule { resource_names: only(name), ..subrule.clone() })),
                }
            }
        }

        for url in items(&rule.non_resource_urls) {
            subrules.push(PolicyRule { non_resource_urls: only(url), ..base.clone() });
        }
    }

    subrules
}

/// Returns the parts of `requested` that `held` does not grant, one permission per rule. Granting any of them would be
/// a privilege escalation.
pub fn uncovered_rules(held: &[PolicyRule], requested: &[PolicyRule]) -> Vec<PolicyRule> {
    requested.iter().flat_map(break_down).filter(|subrule| !held.iter().any(|rule| covers(rule, subrule))).collect()
}

/// Returns whether `rules` together grant every permission that `requested` grants.
pub fn covers_all(rules: &[PolicyRule], requested: &PolicyRule) -> bool {
    break_down(requested).iter().all(|subrule| rules.iter().any(|rule| covers(rule, subrule)))
}

/// Returns whether `owner` grants `subrule`, which must come from [`break_down`].
fn covers(owner: &PolicyRule, subrule: &PolicyRule) -> bool {
    let verbs = subrule.verbs.iter().all(|verb| contains_or_wildcard(&owner.verbs, verb));
    if let Some(urls) = &subrule.non_resource_urls {
        let patterns = items(&owner.non_resource_urls);
        return verbs && urls.iter().all(|url| patterns.iter().any(|pattern| path_matches(pattern, url)));
    }

    let groups = items(&subrule.api_groups).iter().all(|group| contains_or_wildcard(items(&owner.api_groups), group));
    let resources = items(&subrule.resources).iter().all(|resource| {
        let subresource = resource.split_once('/').map(|(_, subresource)| subresource);
        items(&owner.resources).iter().any(|pattern| {
            pattern == "*" || pattern == resource || subresource.is_some() && pattern.strip_prefix("*/") == subresource
        })
    });
    let (owner_names, requested_names) = (items(&owner.resource_names), items(&subrule.resource_names));
    let names = owner_names.is_empty()
        || !requested_names.is_empty() && requested_names.iter().all(|name| owner_names.contains(name));
    verbs && groups && resources && names
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn request(verb: &str, resource: &str, subresource: &str, name: &str) -> Attributes {
        Attributes {
            verb: verb.into(),
            resource: resource.into(),
            subresource: subresource.into(),
            name: name.into(),
            resource_request: true,
            ..Attributes::default()
        }
    }

    fn policy_rule(rule: Value) -> PolicyRule {
        serde_json::from_value(rule).expect("valid rule")
    }

    #[test]
    fn rule_matches_verb_group_resource_subresource_and_name() {
        let rule = policy_rule(
            json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods", "*/status"], "resourceNames": ["a"]}),
        );
        assert!(rule_allows(&rule, &request("get", "pods", "", "a")));
        assert!(rule_allows(&rule, &request("get", "nodes", "status", "a")));
        assert!(!rule_allows(&rule, &request("get", "pods", "log", "a")));
        assert!(!rule_allows(&rule, &request("get", "pods", "", "b")));
        assert!(!rule_allows(&rule, &request("list", "pods", "", "")));
    }

    #[test]
    fn paths_match_by_prefix() {
        assert!(path_matches("/api/*", "/api/v1") && !path_matches("/api/*", "/apis") && path_matches("*", "/x"));
    }

    #[test]
    fn rule_covers_only_subsets_of_its_permissions() {
        let owner = policy_rule(json!({"verbs": ["get", "list"], "apiGroups": ["*"], "resources": ["pods"]}));
        let requested = policy_rule(
            json!({"verbs": ["get", "delete"], "apiGroups": ["apps"], "resources": ["pods"], "resourceNames": ["a"]}),
        );
        let missing: Vec<_> = break_down(&requested).into_iter().filter(|subrule| !covers(&owner, subrule)).collect();
        assert_eq!(
            json!(missing),
            json!([{"verbs": ["delete"], "apiGroups": ["apps"], "resources": ["pods"], "resourceNames": ["a"]}])
        );
    }
}
