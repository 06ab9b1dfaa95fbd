//! The RBAC authorizer, and the rule coverage checks that prevent privilege escalation.

use std::sync::Arc;

use apimachinery::{
    json::{array_field, str_field},
    meta,
    typed_view::{DecodeError, decode_without_metadata},
};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding, RoleRef, Subject};
use serde_json::Value;

use crate::{Attributes, Decision, ObjectReader, UserInfo};

const GROUP: &str = "rbac.authorization.k8s.io";

/// Authorizes requests against Roles, ClusterRoles and their bindings.
pub struct RbacAuthorizer {
    reader: Arc<dyn ObjectReader>,
}

/// The reason that a role reference could not be resolved to rules.
#[derive(Debug, thiserror::Error)]
pub enum RoleError {
    /// The referenced role does not exist.
    #[error("{}.{GROUP} {name:?} not found", kind.to_ascii_lowercase())]
    NotFound {
        /// `Role` or `ClusterRole`.
        kind: String,
        /// The name in the role reference.
        name: String,
    },
    /// The role or its binding is malformed.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

/// The rules that one binding grants to a user.
struct Grant {
    rules: Vec<PolicyRule>,
    /// The reason to report if one of the rules allows the request.
    reason: String,
}

impl RbacAuthorizer {
    /// Creates an authorizer that looks up roles and bindings in `reader` on every request.
    pub fn new(reader: Arc<dyn ObjectReader>) -> Self {
        Self { reader }
    }

    /// Allows the request if any rule bound to the user matches it. RBAC never denies.
    pub fn authorize(&self, attributes: &Attributes) -> Decision {
        let namespace = if attributes.resource_request { attributes.namespace.as_str() } else { "" };

        let mut errors = Vec::new();
        for grant in self.grants(&attributes.user, namespace) {
            match grant {
                Ok(grant) if grant.rules.iter().any(|rule| rule_allows(rule, attributes)) => {
                    return Decision::Allow(grant.reason);
                }
                Ok(_) => {}
                Err(error) => errors.push(error.to_string()),
            }
        }

        Decision::NoOpinion(if errors.is_empty() { String::new() } else { format!("RBAC: {}", errors.join(", ")) })
    }

    /// Returns the rules that `user` holds cluster-wide and in `namespace`. Unresolvable bindings are skipped.
    pub fn rules_for(&self, user: &UserInfo, namespace: &str) -> Vec<PolicyRule> {
        self.grants(user, namespace).filter_map(Result::ok).flat_map(|grant| grant.rules).collect()
    }

    /// Returns the parts of `requested` that `user` does not hold in `namespace`, one permission per rule. Granting any
    /// of them would be a privilege escalation.
    pub fn uncovered_rules(&self, user: &UserInfo, namespace: &str, requested: &[PolicyRule]) -> Vec<PolicyRule> {
        let owner_rules = self.rules_for(user, namespace);
        let subrules = requested.iter().flat_map(break_down);
        subrules.filter(|subrule| !owner_rules.iter().any(|rule| covers(rule, subrule))).collect()
    }

    /// Returns the rules of the referenced role. `namespace` is ignored for a ClusterRole.
    ///
    /// # Errors
    /// Fails if the role does not exist or cannot be decoded.
    pub fn role_rules(&self, role_ref: &RoleRef, namespace: &str) -> Result<Vec<PolicyRule>, RoleError> {
        let get = |resource, namespace| {
            let not_found = || RoleError::NotFound { kind: role_ref.kind.clone(), name: role_ref.name.clone() };
            self.reader.get(GROUP, resource, namespace, &role_ref.name).ok_or_else(not_found)
        };
        let rules = match role_ref.kind.as_str() {
            "ClusterRole" => decode_without_metadata::<ClusterRole>(&*get("clusterroles", "")?)?.rules,
            _ => decode_without_metadata::<Role>(&*get("roles", namespace)?)?.rules,
        };
        Ok(rules.unwrap_or_default())
    }

    /// Lazily resolves the bindings that apply to `user`: ClusterRoleBindings first, then the RoleBindings of `namespace`.
    fn grants(&self, user: &UserInfo, namespace: &str) -> impl Iterator<Item = Result<Grant, RoleError>> {
        let mut bindings = self.reader.list(GROUP, "clusterrolebindings", None);
        let cluster_bindings = bindings.len();
        if !namespace.is_empty() {
            bindings.extend(self.reader.list(GROUP, "rolebindings", Some(namespace)));
        }

        bindings.into_iter().enumerate().filter_map(move |(index, binding)| {
            self.resolve_binding(&binding, index < cluster_bindings, user, namespace).transpose()
        })
    }

    /// Returns `None` if no subject of the binding matches `user`.
    fn resolve_binding(
        &self,
        object: &Value,
        is_cluster_binding: bool,
        user: &UserInfo,
        namespace: &str,
    ) -> Result<Option<Grant>, RoleError> {
        // Every request scans every binding, so those that cannot name the user are skipped without being decoded.
        let may_match = |name: &str| user.name.ends_with(name) || user.groups.iter().any(|group| group == name);
        if !array_field(object, "subjects").iter().any(|subject| may_match(str_field(subject, "name"))) {
            return Ok(None);
        }

        let (role_ref, subjects) = if is_cluster_binding {
            let binding: ClusterRoleBinding = decode_without_metadata(object)?;
            (binding.role_ref, binding.subjects)
        } else {
            let binding: RoleBinding = decode_without_metadata(object)?;
            (binding.role_ref, binding.subjects)
        };
        let Some(subject) = subjects.iter().flatten().find(|subject| subject_matches(subject, user, namespace)) else {
            return Ok(None);
        };
        let rules = self.role_rules(&role_ref, namespace)?;

        let name = meta::name(object);
        let binding = if is_cluster_binding {
            format!("ClusterRoleBinding {name:?}")
        } else {
            format!("RoleBinding {:?}", format!("{name}/{namespace}"))
        };
        let RoleRef { kind, name: role_name, .. } = role_ref;
        let reason = format!("RBAC: allowed by {binding} of {kind} {role_name:?} to {}", describe_subject(subject));
        Ok(Some(Grant { rules, reason }))
    }
}

fn describe_subject(subject: &Subject) -> String {
    let Subject { kind, name, namespace, .. } = subject;
    match kind.as_str() {
        "ServiceAccount" => format!("{kind} {:?}", format!("{name}/{}", namespace.as_deref().unwrap_or_default())),
        _ => format!("{kind} {name:?}"),
    }
}

/// A ServiceAccount subject without a namespace defaults to `default_namespace`.
fn subject_matches(subject: &Subject, user: &UserInfo, default_namespace: &str) -> bool {
    match subject.kind.as_str() {
        "User" => subject.name == user.name,
        "Group" => user.groups.contains(&subject.name),
        "ServiceAccount" => {
            let namespace = subject.namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or(default_namespace);
            let account = user.name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
            account == Some((namespace, subject.name.as_str()))
        }
        _ => false,
    }
}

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

    let combined = if attributes.subresource.is_empty() {
        attributes.resource.clone()
    } else {
        format!("{}/{}", attributes.resource, attributes.subresource)
    };

    let resource_matches = |resource: &String| {
        resource == "*"
            || *resource == combined
            || !attributes.subresource.is_empty()
                && resource.strip_prefix("*/") == Some(attributes.subresource.as_str())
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
    use serde_json::json;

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

    /// Binds the user `u` to each of these ClusterRoles, and to one that does not exist.
    struct BoundRoles(Vec<Value>);

    impl ObjectReader for BoundRoles {
        fn get(&self, _: &str, _: &str, _: &str, name: &str) -> Option<Arc<Value>> {
            self.0.iter().find(|role| meta::name(role) == name).cloned().map(Arc::new)
        }

        fn list(&self, _: &str, _: &str, _: Option<&str>) -> Vec<Arc<Value>> {
            let binding = |name| {
                json!({"metadata": {"name": name}, "roleRef": {"kind": "ClusterRole", "name": name},
                    "subjects": [{"kind": "User", "name": "u"}]})
            };
            self.0.iter().map(meta::name).chain(["missing"]).map(binding).map(Arc::new).collect()
        }
    }

    #[test]
    fn unresolvable_roles_grant_nothing_and_do_not_mask_other_roles() {
        let role = |name: &str, resources: Value, names: Value| {
            json!({"metadata": {"name": name},
                "rules": [{"verbs": ["get"], "apiGroups": [""], "resources": resources, "resourceNames": names}]})
        };
        let roles = vec![role("malformed", json!(["secrets"]), json!("a")), role("r", json!(["pods"]), Value::Null)];
        let authorizer = RbacAuthorizer::new(Arc::new(BoundRoles(roles)));
        let user = UserInfo { name: "u".into(), ..UserInfo::default() };
        let get =
            |resource| authorizer.authorize(&Attributes { user: user.clone(), ..request("get", resource, "", "b") });

        let reason = r#"RBAC: allowed by ClusterRoleBinding "r" of ClusterRole "r" to User "u""#;
        assert_eq!(get("pods"), Decision::Allow(reason.into()));
        let Decision::NoOpinion(reason) = get("secrets") else { panic!("a malformed role must not allow") };
        assert!(reason.starts_with("RBAC: failed to decode ClusterRole"), "{reason}");
        assert!(reason.ends_with(r#"clusterrole.rbac.authorization.k8s.io "missing" not found"#), "{reason}");
    }
}
