//! Matches requests against the rules of a FlowSchema.

use auth::UserInfo;
use k8s_openapi::api::flowcontrol::v1::{NonResourcePolicyRule, PolicyRulesWithSubjects, ResourcePolicyRule, Subject};

use crate::chain::RequestInfo;

/// Returns whether a subject and a rule of `policy` match the request.
pub fn matches(policy: &PolicyRulesWithSubjects, info: &RequestInfo, user: &UserInfo) -> bool {
    if !policy.subjects.iter().any(|subject| matches_subject(subject, user)) {
        return false;
    }
    if info.is_resource {
        policy.resource_rules.iter().flatten().any(|rule| matches_resource(rule, info))
    } else {
        policy.non_resource_rules.iter().flatten().any(|rule| matches_path(rule, info))
    }
}

fn matches_subject(subject: &Subject, user: &UserInfo) -> bool {
    if let Some(group) = &subject.group {
        return group.name == "*" || user.groups.contains(&group.name);
    }
    if let Some(account) = &subject.service_account {
        let actual = user.name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
        return actual.is_some_and(|(namespace, name)| namespace == account.namespace && accepts(&account.name, name));
    }
    subject.user.as_ref().is_some_and(|subject| accepts(&subject.name, &user.name))
}

fn matches_resource(rule: &ResourcePolicyRule, info: &RequestInfo) -> bool {
    let is_resource = |pattern: &String| {
        let (resource, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
        pattern == "*" || (resource == info.resource && subresource == info.subresource)
    };
    let is_in_scope = match info.namespace.as_str() {
        "" => rule.cluster_scope == Some(true),
        namespace => contains(rule.namespaces.as_deref().unwrap_or_default(), namespace),
    };

    is_in_scope
        && contains(&rule.verbs, &info.verb)
        && contains(&rule.api_groups, &info.group)
        && rule.resources.iter().any(is_resource)
}

/// As in kube-apiserver, `/a` also matches the paths below it.
fn matches_path(rule: &NonResourcePolicyRule, info: &RequestInfo) -> bool {
    let is_path = |pattern: &String| {
        let parent = pattern.trim_end_matches('*').trim_end_matches('/');
        accepts(pattern, &info.path) || info.path.strip_prefix(parent).is_some_and(|rest| rest.starts_with('/'))
    };
    contains(&rule.verbs, &info.verb) && rule.non_resource_urls.iter().any(is_path)
}

fn accepts(pattern: &str, value: &str) -> bool {
    pattern == "*" || pattern == value
}

fn contains(patterns: &[String], value: &str) -> bool {
    patterns.iter().any(|pattern| accepts(pattern, value))
}

#[cfg(test)]
mod tests {
    use http::Method;
    use serde_json::{Value, json};

    use super::*;

    fn is_match(policy: &Value, user: &str, path: &str) -> bool {
        let info = RequestInfo::parse(&Method::GET, &path.parse().unwrap());
        let user = UserInfo { name: user.into(), groups: vec!["team".into()], ..UserInfo::default() };
        matches(&serde_json::from_value(policy.clone()).unwrap(), &info, &user)
    }

    #[test]
    fn subjects_match_users_groups_and_service_accounts() {
        let account = |name| json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "a", "name": name}});
        for (subject, user, expected) in [
            (json!({"kind": "User", "user": {"name": "jane"}}), "jane", true),
            (json!({"kind": "User", "user": {"name": "jane"}}), "joe", false),
            (json!({"kind": "User", "user": {"name": "*"}}), "joe", true),
            (json!({"kind": "Group", "group": {"name": "team"}}), "joe", true),
            (json!({"kind": "Group", "group": {"name": "other"}}), "joe", false),
            (account("*"), "system:serviceaccount:a:x", true),
            (account("*"), "system:serviceaccount:ab:x", false),
            (account("y"), "system:serviceaccount:a:x", false),
        ] {
            let policy =
                json!({"subjects": [subject], "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]});
            assert_eq!(is_match(&policy, user, "/version"), expected, "{subject} {user}");
        }
    }

    #[test]
    fn rules_match_verb_group_resource_scope_and_path() {
        let policy = json!({
            "subjects": [{"kind": "Group", "group": {"name": "*"}}],
            "resourceRules": [
                {"verbs": ["get"], "apiGroups": [""], "resources": ["pods", "services/status"], "namespaces": ["a"]},
                {"verbs": ["list"], "apiGroups": ["apps"], "resources": ["*"], "clusterScope": true},
            ],
            "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/openapi/*"]}],
        });
        for (path, expected) in [
            ("/api/v1/namespaces/a/pods/x", true),
            ("/api/v1/namespaces/a/pods", false),
            ("/api/v1/namespaces/b/pods/x", false),
            ("/api/v1/namespaces/a/pods/x/status", false),
            ("/api/v1/namespaces/a/services/x/status", true),
            ("/api/v1/namespaces/a/services/x", false),
            ("/apis/apps/v1/deployments", true),
            ("/apis/apps/v1/namespaces/a/deployments", false),
            ("/apis/batch/v1/jobs", false),
            ("/healthz", true),
            ("/healthz/etcd", true),
            ("/healthzz", false),
            ("/openapi/v2", true),
            ("/openapi", false),
        ] {
            assert_eq!(is_match(&policy, "jane", path), expected, "{path}");
        }
    }
}
