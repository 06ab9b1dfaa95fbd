//! Defaulting and validation for RoleBinding and ClusterRoleBinding.

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    names,
};
use serde_json::Value;

use crate::{
    checks,
    golang::{Shape, Struct},
    json::{default_string, field, for_each_item, list, text, with_field},
    kind::Kind,
    metadata,
};

const GROUP: &str = "rbac.authorization.k8s.io";

static ROLE_REF: Struct =
    Struct(&[("APIGroup", "apiGroup", Shape::Str), ("Kind", "kind", Shape::Str), ("Name", "name", Shape::Str)]);

/// The strategy for RoleBinding.
pub(crate) static ROLE_BINDING: RoleBinding = RoleBinding { namespaced: true };
/// The strategy for ClusterRoleBinding.
pub(crate) static CLUSTER_ROLE_BINDING: RoleBinding = RoleBinding { namespaced: false };

pub(crate) struct RoleBinding {
    namespaced: bool,
}

impl Kind for RoleBinding {
    fn check_name(&self, name: &str) -> Vec<String> {
        names::is_path_segment_name(name)
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "roleRef", |role| default_string(role, "apiGroup", GROUP));
        for_each_item(object, "subjects", |subject| {
            if matches!(text(subject, "kind"), "User" | "Group") {
                default_string(subject, "apiGroup", GROUP);
            }
        });
    }

    fn validate_metadata_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        metadata::validate(&|name| self.check_name(name), new, errors);
        metadata::validate_change(new, old, errors);
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        self.validate(object, errors);
    }

    fn validate_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        self.validate(new, errors);
        let (new_ref, old_ref) = (ROLE_REF.render(field(new, "roleRef")), ROLE_REF.render(field(old, "roleRef")));
        if new_ref != old_ref {
            errors.push(checks::rendered_error(
                ErrorKind::Invalid,
                &Path::new("roleRef"),
                &new_ref,
                "cannot change roleRef",
            ));
        }
    }
}

impl RoleBinding {
    fn validate(&self, binding: &Value, errors: &mut ErrorList) {
        let (path, role) = (Path::new("roleRef"), field(binding, "roleRef"));
        checks::one_of(errors, &path.child("apiGroup"), text(role, "apiGroup"), &[GROUP]);
        let kinds: &[&str] = if self.namespaced { &["Role", "ClusterRole"] } else { &["ClusterRole"] };
        checks::one_of(errors, &path.child("kind"), text(role, "kind"), kinds);
        let name = text(role, "name");
        if checks::required(errors, &path.child("name"), name) {
            checks::invalid(errors, &path.child("name"), name, names::is_path_segment_name(name));
        }
        for (index, subject) in list(binding, "subjects").iter().enumerate() {
            self.check_subject(subject, &Path::new("subjects").index(index), errors);
        }
    }

    fn check_subject(&self, subject: &Value, path: &Path, errors: &mut ErrorList) {
        let name = text(subject, "name");
        checks::required(errors, &path.child("name"), name);

        let (group, field_path) = (text(subject, "apiGroup"), path.child("apiGroup"));
        match text(subject, "kind") {
            "ServiceAccount" => {
                if !name.is_empty() {
                    checks::dns_subdomain(errors, &path.child("name"), name);
                }
                if !group.is_empty() {
                    errors.push(FieldError::not_supported(&field_path, group, &[""]));
                }
                if !self.namespaced {
                    checks::required(errors, &path.child("namespace"), text(subject, "namespace"));
                }
            }
            "User" | "Group" => checks::one_of(errors, &field_path, group, &[GROUP]),
            other => {
                let kinds = ["ServiceAccount", "User", "Group"];
                errors.push(FieldError::not_supported(&path.child("kind"), other, &kinds));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn binding(subject: &Value) -> Value {
        let mut object = json!({
            "metadata": {"name": "b", "resourceVersion": "1"}, "roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [subject],
        });
        crate::set_defaults(GROUP, "v1", "ClusterRoleBinding", &mut object);
        object
    }

    #[test]
    fn subject_must_be_user_group_or_service_account() {
        let count = |subject: Value| crate::validate_create(GROUP, "ClusterRoleBinding", &binding(&subject)).len();
        assert_eq!(count(json!({"kind": "User", "name": "u"})), 0);
        assert_eq!(count(json!({"kind": "ServiceAccount", "name": "u", "namespace": "n"})), 0);
        assert_eq!(count(json!({"kind": "ServiceAccount", "name": "A b"})), 2);
        assert_eq!(count(json!({"kind": "Robot"})), 2);
    }

    #[test]
    fn role_ref_is_immutable() {
        let old = binding(&json!({"kind": "User", "name": "u"}));
        let mut new = old.clone();
        new["roleRef"]["name"] = "other".into();
        let errors = crate::validate_update(GROUP, "ClusterRoleBinding", None, &new, &old);
        assert!(errors.to_string().ends_with("cannot change roleRef"), "{errors}");
    }
}
