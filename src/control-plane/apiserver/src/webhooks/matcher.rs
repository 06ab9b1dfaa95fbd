//! Matches requests against the rules and selectors of webhooks and admission policies.

use apimachinery::selectors::LabelSelector;
use serde::Deserialize;
use serde_json::Value;

use crate::lenient;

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

/// Whether a rule also matches requests for other versions of its resources.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub enum MatchPolicy {
    /// Only the listed groups and versions match.
    Exact,
    /// Any group and version with the same storage matches, and the object is converted.
    #[default]
    Equivalent,
}

/// A webhook's `RuleWithOperations` or a policy's `NamedRuleWithOperations`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Rule {
    #[serde(deserialize_with = "lenient::list")]
    operations: Vec<String>,
    #[serde(deserialize_with = "lenient::list")]
    api_groups: Vec<String>,
    #[serde(deserialize_with = "lenient::list")]
    api_versions: Vec<String>,
    #[serde(deserialize_with = "lenient::list")]
    resources: Vec<String>,
    /// Empty matches every name.
    #[serde(deserialize_with = "lenient::list")]
    resource_names: Vec<String>,
    #[serde(deserialize_with = "lenient::field")]
    scope: RuleScope,
}

#[derive(Debug, Default, Deserialize)]
enum RuleScope {
    #[default]
    #[serde(rename = "*")]
    All,
    Cluster,
    Namespaced,
}

impl Rule {
    /// Returns whether the rule matches a request for the object `name`.
    pub fn matches(&self, subject: &Subject<'_>, name: &str) -> bool {
        let has = |patterns: &[String], value: &str| patterns.iter().any(|pattern| pattern == "*" || pattern == value);
        let is_in_scope = match self.scope {
            RuleScope::All => true,
            RuleScope::Cluster => subject.namespace.is_empty(),
            RuleScope::Namespaced => !subject.namespace.is_empty(),
        };

        is_in_scope
            && (self.resource_names.is_empty() || self.resource_names.iter().any(|listed| listed == name))
            && has(&self.operations, subject.operation)
            && has(&self.api_groups, subject.group)
            && has(&self.api_versions, subject.version)
            && self.resources.iter().any(|pattern| {
                let (resource, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
                let subresource_matches = subresource == subject.subresource || subresource == "*";
                (resource == "*" || resource == subject.resource) && subresource_matches
            })
    }
}

/// A `namespaceSelector` or `objectSelector`.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Value")]
pub enum Selector {
    /// A missing or empty selector, which also matches a request without objects.
    #[default]
    Everything,
    /// A selector with at least one requirement.
    Labels(LabelSelector),
    /// A selector with an invalid key, value or operator, which validation rejects. If one is stored anyway, it matches
    /// everything, so that no request escapes admission.
    Invalid,
}

impl From<Value> for Selector {
    fn from(selector: Value) -> Self {
        if !selector.is_object() {
            return Self::Everything;
        }

        match LabelSelector::from_value(&selector) {
            Ok(selector) if selector.is_empty() => Self::Everything,
            Ok(selector) => Self::Labels(selector),
            Err(_) => Self::Invalid,
        }
    }
}

impl Selector {
    /// Returns whether the labels of any of `objects` match.
    pub fn matches_any(&self, objects: &[&Value]) -> bool {
        match self {
            Self::Everything | Self::Invalid => true,
            Self::Labels(selector) => objects.iter().any(|object| selector.matches_object(object)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn matches_rules(webhook: &Value, subject: &Subject<'_>) -> bool {
        Rule::deserialize(&webhook["rules"][0]).unwrap().matches(subject, "")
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
    fn invalid_selector_exempts_nothing() {
        let selector = Selector::from(json!({"matchExpressions": [{"key": "a", "operator": "Near"}]}));
        assert!(selector.matches_any(&[&json!({})]));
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
            assert_eq!(Selector::from(webhook["s"].clone()).matches_any(&[&none, &labelled]), want, "{webhook}");
        }
    }
}
