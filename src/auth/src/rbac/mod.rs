//! The RBAC authorizer: decoded roles, and bindings indexed by subject.

mod rules;

use std::{collections::HashMap, sync::Arc};

use apimachinery::typed_view::{DecodeError, decode_without_metadata};
use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule, RoleBinding, RoleRef, Subject};
use serde_json::Value;

pub use self::rules::{all_permissions, covers_all, rule_allows, uncovered_rules};
use crate::{Attributes, Decision, UserInfo};

/// The API group of roles and bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";

/// Authorizes requests against the roles and bindings that were inserted into it. A request visits only the bindings
/// that name its user or one of its groups.
///
/// In all methods, an empty namespace stands for a ClusterRole or ClusterRoleBinding.
#[derive(Debug, Default)]
pub struct RbacAuthorizer {
    namespaces: HashMap<String, Policy>,
}

/// The roles and bindings of one namespace, or the cluster-wide ones.
#[derive(Debug, Default)]
struct Policy {
    roles: HashMap<String, Result<Vec<PolicyRule>, Arc<DecodeError>>>,
    /// The subjects of each binding, for removing its grants.
    bindings: HashMap<String, Vec<(SubjectKind, String)>>,
    /// Grants by user name. A ServiceAccount appears under the name that it authenticates as.
    users: HashMap<String, Vec<Grant>>,
    groups: HashMap<String, Vec<Grant>>,
}

#[derive(Debug, Clone, Copy)]
enum SubjectKind {
    User,
    Group,
}

/// The grant of a role to one subject of a binding.
#[derive(Debug)]
struct Grant {
    binding: Arc<Binding>,
    /// The position of the subject in the binding.
    position: usize,
    /// The reason to report if the role allows a request.
    reason: String,
}

#[derive(Debug)]
struct Binding {
    name: String,
    role: RoleRef,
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
    /// The role is malformed.
    #[error(transparent)]
    Decode(Arc<DecodeError>),
}

impl RbacAuthorizer {
    /// Adds or replaces a role. If it fails to decode, it grants nothing and denials report why.
    pub fn insert_role(&mut self, namespace: &str, name: &str, object: &Value) {
        // A Role has a subset of a ClusterRole's fields.
        let rules = decode_without_metadata(object).map(|role: ClusterRole| role.rules.unwrap_or_default());
        self.namespaces.entry(namespace.to_owned()).or_default().roles.insert(name.to_owned(), rules.map_err(Arc::new));
    }

    /// Removes a role, if it is present.
    pub fn remove_role(&mut self, namespace: &str, name: &str) {
        self.remove(namespace, |policy| drop(policy.roles.remove(name)));
    }

    /// Adds or replaces a binding.
    ///
    /// # Errors
    /// Fails if it does not decode. It then grants nothing.
    pub fn insert_binding(&mut self, namespace: &str, name: &str, object: &Value) -> Result<(), DecodeError> {
        self.remove_binding(namespace, name);
        // A ClusterRoleBinding has the same fields.
        let RoleBinding { role_ref, subjects, .. } = decode_without_metadata(object)?;
        let binding = Arc::new(Binding { name: name.to_owned(), role: role_ref });

        let policy = self.namespaces.entry(namespace.to_owned()).or_default();
        let mut keys = Vec::new();
        for (position, subject) in subjects.iter().flatten().enumerate() {
            let Some((kind, key)) = subject_key(subject, namespace) else { continue };
            let grant = Grant { binding: binding.clone(), position, reason: reason(&binding, namespace, subject) };
            policy.grants_mut(kind).entry(key.clone()).or_default().push(grant);
            keys.push((kind, key));
        }
        policy.bindings.insert(name.to_owned(), keys);
        Ok(())
    }

    /// Removes a binding, if it is present.
    pub fn remove_binding(&mut self, namespace: &str, name: &str) {
        self.remove(namespace, |policy| {
            for (kind, key) in policy.bindings.remove(name).unwrap_or_default() {
                let by_subject = policy.grants_mut(kind);
                let Some(grants) = by_subject.get_mut(&key) else { continue };
                grants.retain(|grant| grant.binding.name != name);
                if grants.is_empty() {
                    by_subject.remove(&key);
                }
            }
        });
    }

    fn remove(&mut self, namespace: &str, remove: impl FnOnce(&mut Policy)) {
        let Some(policy) = self.namespaces.get_mut(namespace) else { return };
        remove(policy);
        if policy.roles.is_empty() && policy.bindings.is_empty() {
            self.namespaces.remove(namespace);
        }
    }

    /// Allows the request if any rule bound to the user matches it. RBAC never denies.
    pub fn authorize(&self, attributes: &Attributes) -> Decision {
        let namespace = if attributes.resource_request { attributes.namespace.as_str() } else { "" };

        let mut errors = Vec::new();
        for grant in self.grants(&attributes.user, namespace) {
            match self.role_rules(&grant.binding.role, namespace) {
                Ok(rules) if rules.iter().any(|rule| rule_allows(rule, attributes)) => {
                    return Decision::Allow(grant.reason.clone());
                }
                Ok(_) => {}
                Err(error) => errors.push(error.to_string()),
            }
        }

        Decision::NoOpinion(if errors.is_empty() { String::new() } else { format!("RBAC: {}", errors.join(", ")) })
    }

    /// Returns the rules that `user` holds cluster-wide and in `namespace`. Unresolvable bindings are skipped.
    pub fn rules_for(&self, user: &UserInfo, namespace: &str) -> Vec<PolicyRule> {
        let roles = self.grants(user, namespace).flat_map(|grant| self.role_rules(&grant.binding.role, namespace));
        roles.flatten().cloned().collect()
    }

    /// Returns the rules of the referenced role. `namespace` is ignored for a ClusterRole.
    ///
    /// # Errors
    /// Fails if the role does not exist or cannot be decoded.
    pub fn role_rules(&self, role: &RoleRef, namespace: &str) -> Result<&[PolicyRule], RoleError> {
        let policy = match (role.kind.as_str(), namespace) {
            ("ClusterRole", _) => self.namespaces.get(""),
            (_, "") => None,
            _ => self.namespaces.get(namespace),
        };
        match policy.and_then(|policy| policy.roles.get(&role.name)) {
            Some(Ok(rules)) => Ok(rules),
            Some(Err(error)) => Err(RoleError::Decode(error.clone())),
            None => Err(RoleError::NotFound { kind: role.kind.clone(), name: role.name.clone() }),
        }
    }

    /// Iterates over the grants to `user`: those of ClusterRoleBindings, then those of the RoleBindings in `namespace`.
    fn grants<'a>(&'a self, user: &'a UserInfo, namespace: &'a str) -> impl Iterator<Item = &'a Grant> {
        let namespaces = [""].into_iter().chain(Some(namespace).filter(|namespace| !namespace.is_empty()));
        namespaces.filter_map(|namespace| self.namespaces.get(namespace)).flat_map(|policy| policy.grants(user))
    }
}

impl Policy {
    fn grants_mut(&mut self, kind: SubjectKind) -> &mut HashMap<String, Vec<Grant>> {
        match kind {
            SubjectKind::User => &mut self.users,
            SubjectKind::Group => &mut self.groups,
        }
    }

    /// Returns, for each binding in name order, the grant to its first subject that matches `user`.
    fn grants(&self, user: &UserInfo) -> Vec<&Grant> {
        let groups = user.groups.iter().filter_map(|group| self.groups.get(group));
        let mut grants: Vec<&Grant> = self.users.get(&user.name).into_iter().chain(groups).flatten().collect();
        grants.sort_unstable_by_key(|&grant| (&grant.binding.name, grant.position));
        grants.dedup_by(|later, earlier| Arc::ptr_eq(&later.binding, &earlier.binding));
        grants
    }
}

/// Returns the user or group name that a subject matches. A ServiceAccount defaults to the binding's `namespace`.
fn subject_key(subject: &Subject, namespace: &str) -> Option<(SubjectKind, String)> {
    match subject.kind.as_str() {
        "User" => Some((SubjectKind::User, subject.name.clone())),
        "Group" => Some((SubjectKind::Group, subject.name.clone())),
        "ServiceAccount" => {
            let namespace = [subject.namespace.as_deref().unwrap_or_default(), namespace];
            let namespace = namespace.into_iter().find(|namespace| !namespace.is_empty())?;
            Some((SubjectKind::User, format!("system:serviceaccount:{namespace}:{}", subject.name)))
        }
        _ => None,
    }
}

fn reason(binding: &Binding, namespace: &str, subject: &Subject) -> String {
    let Binding { name, role } = binding;
    let binding = match namespace {
        "" => format!("ClusterRoleBinding {name:?}"),
        _ => format!("RoleBinding {:?}", format!("{name}/{namespace}")),
    };
    let subject_name = match subject.kind.as_str() {
        "ServiceAccount" => format!("{}/{}", subject.name, subject.namespace.as_deref().unwrap_or_default()),
        _ => subject.name.clone(),
    };
    format!("RBAC: allowed by {binding} of {} {:?} to {} {subject_name:?}", role.kind, role.name, subject.kind)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn role(resource: &str, names: Value) -> Value {
        json!({"rules": [{"verbs": ["get"], "apiGroups": [""], "resources": [resource], "resourceNames": names}]})
    }

    fn binding(kind: &str, role: &str, subjects: Value) -> Value {
        json!({"roleRef": {"kind": kind, "name": role}, "subjects": subjects})
    }

    fn get(rbac: &RbacAuthorizer, user: &str, groups: &[&str], namespace: &str, resource: &str) -> Decision {
        let groups = groups.iter().map(|group| (*group).to_owned()).collect();
        rbac.authorize(&Attributes {
            user: UserInfo { name: user.into(), groups, ..UserInfo::default() },
            verb: "get".into(),
            namespace: namespace.into(),
            resource: resource.into(),
            resource_request: true,
            ..Attributes::default()
        })
    }

    #[test]
    fn unresolvable_roles_grant_nothing_and_do_not_mask_other_roles() {
        let mut rbac = RbacAuthorizer::default();
        rbac.insert_role("", "malformed", &role("secrets", json!("a")));
        rbac.insert_role("", "r", &role("pods", Value::Null));
        for name in ["r", "missing", "malformed"] {
            let subjects = json!([{"kind": "User", "name": "u"}, {"kind": "Group", "name": "g"}]);
            rbac.insert_binding("", name, &binding("ClusterRole", name, subjects)).unwrap();
        }

        let reason = r#"RBAC: allowed by ClusterRoleBinding "r" of ClusterRole "r" to User "u""#;
        assert_eq!(get(&rbac, "u", &["g"], "", "pods"), Decision::Allow(reason.into()));
        let Decision::NoOpinion(reason) = get(&rbac, "u", &["g"], "", "secrets") else {
            panic!("a malformed role must not allow")
        };
        assert!(reason.starts_with("RBAC: failed to decode ClusterRole"), "{reason}");
        assert!(reason.ends_with(r#"clusterrole.rbac.authorization.k8s.io "missing" not found"#), "{reason}");
        assert_eq!(reason.matches("missing").count(), 1, "{reason}");
    }

    #[test]
    fn role_binding_applies_to_its_current_subjects_in_its_namespace() {
        const ACCOUNT: &str = "system:serviceaccount:ns:a";
        let allows = |rbac: &RbacAuthorizer, user, groups: &[&str], namespace| {
            matches!(get(rbac, user, groups, namespace, "pods"), Decision::Allow(_))
        };
        let mut rbac = RbacAuthorizer::default();
        rbac.insert_role("ns", "r", &role("pods", Value::Null));
        rbac.insert_binding("ns", "b", &binding("Role", "r", json!([{"kind": "ServiceAccount", "name": "a"}])))
            .unwrap();
        assert!(allows(&rbac, ACCOUNT, &[], "ns"));
        assert!(!allows(&rbac, ACCOUNT, &[], "other") && !allows(&rbac, ACCOUNT, &[], ""));
        assert!(!allows(&rbac, "system:serviceaccount:other:a", &[ACCOUNT], "ns"));

        rbac.insert_binding("ns", "b", &binding("Role", "r", json!([{"kind": "Group", "name": "g"}]))).unwrap();
        assert!(allows(&rbac, "u", &["g"], "ns"));
        assert!(!allows(&rbac, ACCOUNT, &[], "ns") && !allows(&rbac, "g", &[], "ns"));

        rbac.remove_role("ns", "r");
        assert!(!allows(&rbac, "u", &["g"], "ns"));
        rbac.remove_binding("ns", "b");
        assert!(rbac.namespaces.is_empty());
    }
}
