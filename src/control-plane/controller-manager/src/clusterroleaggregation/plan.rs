//! Computes the rules of an aggregated ClusterRole.

use std::{collections::HashSet, sync::Arc};

use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use serde_json::json;

use crate::framework::{SyncError, labels_of, parse_selector};

/// Returns the union of the selected roles' rules, or `None` if `role` is up to date or not aggregated.
///
/// # Errors
/// Fails if a selector is invalid.
pub fn plan(role: &ClusterRole, all: &[Arc<ClusterRole>]) -> Result<Option<Vec<PolicyRule>>, SyncError> {
    let Some(aggregation) = &role.aggregation_rule else { return Ok(None) };
    let mut rules: Vec<PolicyRule> = Vec::new();
    let mut by_name: Vec<&ClusterRole> =
        all.iter().map(|other| &**other).filter(|other| other.metadata.name != role.metadata.name).collect();
    by_name.sort_by_key(|role| role.metadata.name.clone());

    let mut seen = HashSet::new();
    for selector in aggregation.cluster_role_selectors.iter().flatten() {
        let selector = parse_selector(Some(selector))?;
        for other in by_name.extract_if(.., |other| selector.matches(labels_of(*other))) {
            let is_new = |rule: &&PolicyRule| seen.insert(json!(rule));
            rules.extend(other.rules.iter().flatten().filter(is_new).cloned());
        }
    }

    Ok((role.rules.as_deref().unwrap_or_default() != rules).then_some(rules))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn role(name: &str, labels: &Value, aggregated: bool, verbs: &[&str]) -> Arc<ClusterRole> {
        let mut role =
            json!({"metadata": {"name": name, "labels": labels}, "rules": [{"verbs": verbs, "resources": ["x"]}]});
        if aggregated {
            role["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {"to": "sum"}}]});
        }
        Arc::new(serde_json::from_value(role).expect("a role"))
    }

    #[test]
    fn aggregated_rules_are_deduplicated_and_exclude_own_rules() {
        let aggregate = role("sum", &json!({"to": "sum"}), true, &["old"]);
        let labels = json!({"to": "sum"});
        let all = [
            aggregate.clone(),
            role("b", &labels, false, &["get"]),
            role("a", &labels, false, &["list"]),
            role("c", &labels, false, &["get"]),
            role("d", &json!({}), false, &["x"]),
        ];
        let rules = plan(&aggregate, &all).expect("selectors").expect("changed");
        let verbs: Vec<_> = rules.iter().map(|rule| rule.verbs[0].as_str()).collect();
        assert_eq!(verbs, ["list", "get"]);

        let mut synced = ClusterRole::clone(&aggregate);
        synced.rules = Some(rules);
        assert_eq!(plan(&synced, &all).expect("selectors"), None);
        assert_eq!(plan(&all[1], &all).expect("selectors"), None);
    }
}
