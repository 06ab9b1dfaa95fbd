//! Matches requests against the rules and selectors of webhooks and admission policies.

use apimachinery::{json::strs_field, selectors::LabelSelector};
use serde_json::Value;

/// The request attributes that rules match on.
#[derive(Debug, Clone, Copy)]
pub struct Subject<'a> {
    /// `CREATE`, `UPDATE`, `DELETE` or `CONNECT`.
    pub operation: &'a str,
    /// API group.
    pub group: &'a str,
    /// API version.
    pub version: &'a str,
    /// Plural name.
    pub resource: &'a str,
    /// Subresource; empty for the object itself.
    pub subresource: &'a str,
    /// Namespace; empty for a cluster-scoped object.
    pub namespace: &'a str,
}

/// Returns whether any of `rules` matches the request. `name` is compared with `resourceNames`.
pub fn matches_any_rule(rules: &Value, subject: &Subject<'_>, name: &str) -> bool {
    rules.as_array().into_iter().flatten().any(|rule| matches_rule(rule, subject, name))
}

/// Returns whether `rule` matches the request.
pub fn matches_rule(rule: &Value, subject: &Subject<'_>, name: &str) -> bool {
    let has = |field, value: &str| strs_field(rule, field).any(|pattern| pattern == "*" || pattern == value);
    let scope = match rule.get("scope").and_then(Value::as_str) {
        Some("Cluster") => subject.namespace.is_empty(),
        Some("Namespaced") => !subject.namespace.is_empty(),
        _ => true,
    };

    let mut names = strs_field(rule, "resourceNames").peekable();
    let named = names.peek().is_none() || names.any(|pattern| pattern == name);
    scope
        && named
        && has("operations", subject.operation)
        && has("apiGroups", subject.group)
        && has("apiVersions", subject.version)
        && strs_field(rule, "resources").any(|pattern| {
            let (resource, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
            let subresource_matches = subresource == subject.subresource || subresource == "*";
            (resource == "*" || resource == subject.resource) && subresource_matches
        })
}

/// Returns whether the label selector in `field` matches any of `objects`. A missing or empty selector matches
/// everything.
pub fn matches_selector(webhook: &Value, field: &str, objects: &[&Value]) -> bool {
    let Some(selector) = webhook.get(field).filter(|selector| selector.is_object()) else { return true };
    let Ok(selector) = LabelSelector::from_value(selector) else { return false };
    selector.is_empty() || objects.iter().any(|object| selector.matches_object(object))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn matches_rules(webhook: &Value, subject: &Subject<'_>) -> bool {
        matches_any_rule(&webhook["rules"], subject, "")
    }

    #[test]
    fn rules_match_resources_subresources_and_scope() {
        let webhook = |resources: Value, scope: &str| json!({"rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": resources, "scope": scope}]});
        let pods = Subject {
            operation: "CREATE",
            group: "",
            version: "v1",
            resource: "pods",
            subresource: "",
            namespace: "n",
        };
        let status = Subject { subresource: "status", ..pods };
        for (resources, scope, matches_pods, matches_status) in [
            (json!(["pods"]), "*", true, false),
            (json!(["pods/*"]), "*", true, true),
            (json!(["*"]), "*", true, false),
            (json!(["*/*"]), "*", true, true),
            (json!(["*/status"]), "*", false, true),
            (json!(["pods"]), "Cluster", false, false),
            (json!(["services"]), "*", false, false),
        ] {
            let webhook = webhook(resources, scope);
            assert_eq!(
                (matches_rules(&webhook, &pods), matches_rules(&webhook, &status)),
                (matches_pods, matches_status),
                "{webhook}"
            );
        }

        assert!(!matches_rules(&webhook(json!(["pods"]), "*"), &Subject { operation: "DELETE", ..pods }));
    }

    #[test]
    fn empty_selector_matches_everything() {
        let labelled = json!({"metadata": {"labels": {"a": "b"}}});
        let none = json!({});
        for (webhook, want) in [
            (json!({}), true),
            (json!({"s": {}}), true),
            (json!({"s": {"matchLabels": {"a": "b"}}}), true),
            (json!({"s": {"matchLabels": {"a": "c"}}}), false),
        ] {
            assert_eq!(matches_selector(&webhook, "s", &[&none, &labelled]), want, "{webhook}");
        }
    }
}
