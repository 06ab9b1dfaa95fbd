//! Defaulting and validation for ValidatingAdmissionPolicy and MutatingAdmissionPolicy.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    meta, names,
};
use cel::{Environment, Extension};
use serde_json::Value;

use super::{
    expressions::{self, ResultType},
    rules,
};
use crate::{
    checks, conditions,
    json::{default, field, has, list, text, with_field},
    kind::Kind,
    metadata,
};

const ANNOTATIONS_MAX: usize = 20;
const REASONS: &[&str] = &["Forbidden", "Invalid", "RequestEntityTooLarge", "Unauthorized"];

/// The strategy for ValidatingAdmissionPolicy.
pub(super) static VALIDATING: AdmissionPolicy = AdmissionPolicy { mutating: false };
/// The strategy for MutatingAdmissionPolicy.
pub(super) static MUTATING: AdmissionPolicy = AdmissionPolicy { mutating: true };

pub(super) struct AdmissionPolicy {
    mutating: bool,
}

impl Kind for AdmissionPolicy {
    fn has_generation(&self) -> bool {
        true
    }

    fn has_status(&self) -> bool {
        !self.mutating
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "spec", |spec| {
            default(spec, "failurePolicy", "Fail");
            with_field(spec, "matchConstraints", rules::match_defaults);
        });
    }

    fn allows_unqualified_finalizers(&self) -> bool {
        true
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        self.validate(object, errors);
    }

    fn validate_metadata_update(&self, _subresource: Option<&str>, new: &Value, _old: &Value, errors: &mut ErrorList) {
        metadata::validate_generic(&|name| self.check_name(name), new, errors);
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, _old: &Value, errors: &mut ErrorList) {
        if subresource == Some("status") {
            check_status(field(new, "status"), &Path::new("status"), errors);
        } else {
            self.validate(new, errors);
        }
    }
}

fn check_status(status: &Value, path: &Path, errors: &mut ErrorList) {
    let field_path = path.child("typeChecking").child("expressionWarnings");
    for (index, warning) in list(field(status, "typeChecking"), "expressionWarnings").iter().enumerate() {
        for name in ["warning", "fieldRef"] {
            checks::required(errors, &field_path.index(index).child(name), text(warning, name));
        }
    }
    conditions::check(errors, &path.child("conditions"), list(status, "conditions"));
}

impl AdmissionPolicy {
    fn validate(&self, object: &Value, errors: &mut ErrorList) {
        let path = Path::new("spec");
        let spec = field(object, "spec");
        let field_path = path.child("failurePolicy");
        if has(spec, "failurePolicy") {
            checks::one_of(errors, &field_path, text(spec, "failurePolicy"), &["Fail", "Ignore"]);
        } else {
            errors.push(FieldError::required(&field_path, ""));
        }

        if has(spec, "paramKind") {
            check_param_kind(field(spec, "paramKind"), &path.child("paramKind"), errors);
        }

        let field_path = path.child("matchConstraints");
        if has(spec, "matchConstraints") {
            let constraints = field(spec, "matchConstraints");
            rules::check_match(constraints, &field_path, errors);
            if self.mutating {
                rules::check_mutating_operations(constraints, &field_path, errors);
            }
            if list(constraints, "resourceRules").is_empty() {
                errors.push(FieldError::required(&field_path.child("resourceRules"), ""));
            }
        } else {
            errors.push(FieldError::required(&field_path, ""));
        }

        let env = expressions::environment(true, has(spec, "paramKind"));
        expressions::check_conditions(spec, &env, &path, errors);
        let variables = list(spec, "variables");
        check_variables(variables, &env, &path.child("variables"), errors);
        let env = expressions::with_variables(&env, variables);
        if self.mutating {
            check_mutations(spec, &env.extended(Extension::Mutation), &path, errors);
        } else {
            check_validations(object, spec, &env, &path, errors);
        }
    }
}

fn check_param_kind(kind: &Value, path: &Path, errors: &mut ErrorList) {
    let field_path = path.child("apiVersion");
    let api_version = text(kind, "apiVersion");
    if checks::required(errors, &field_path, api_version) {
        let parts: Vec<&str> = api_version.split('/').collect();
        let (group, version) = match parts.as_slice() {
            [version] => ("", *version),
            [group, version] => (*group, *version),
            _ => {
                errors.push(FieldError::invalid(
                    &field_path,
                    api_version,
                    format!("unexpected GroupVersion string: {api_version}"),
                ));
                ("", "v1")
            }
        };

        let mut reject = |value: &str, problems: Vec<String>| {
            if !problems.is_empty() {
                errors.push(FieldError::invalid(&field_path, value, problems.join(",")));
            }
        };
        if !group.is_empty() {
            reject(group, names::is_dns1123_subdomain(group));
        }

        if version.is_empty() {
            reject(api_version, vec!["version must be specified".into()]);
        } else {
            reject(version, names::is_dns1035_label(version));
        }
    }

    let field_path = path.child("kind");
    let kind = text(kind, "kind");
    if checks::required(errors, &field_path, kind) {
        let problems = names::is_dns1035_label(&kind.to_lowercase());
        if !problems.is_empty() {
            let detail = format!("may have mixed case, but should otherwise match: {}", problems.join(","));
            errors.push(FieldError::invalid(&field_path, kind, detail));
        }
    }
}

/// Validates the required expression in the field `name`.
fn check_expression(
    object: &Value,
    name: &str,
    env: &Environment,
    expected: ResultType,
    path: &Path,
    errors: &mut ErrorList,
) {
    let field_path = path.child(name);
    let expression = text(object, name);
    if expression.trim().is_empty() {
        errors.push(FieldError::required(&field_path, format!("{name} is not specified")));
    } else {
        expressions::check(expression, env, expected, &field_path, errors);
    }
}

fn check_variables(variables: &[Value], env: &Environment, path: &Path, errors: &mut ErrorList) {
    if variables.len() > expressions::VARIABLES_MAX {
        return errors.push(FieldError::too_many(path, variables.len(), expressions::VARIABLES_MAX));
    }

    for (index, variable) in variables.iter().enumerate() {
        let env = &expressions::with_variables(env, &variables[..index]);
        let path = path.index(index);
        let field_path = path.child("name");
        let name = text(variable, "name");
        if name.is_empty() {
            errors.push(FieldError::required(&field_path, "name is not specified"));
        } else if !cel::is_identifier(name) {
            errors.push(FieldError::invalid(&field_path, name, "must be a valid CEL identifier"));
        }
        check_expression(variable, "expression", env, ResultType::Unconstrained, &path, errors);
    }
}

fn check_validations(object: &Value, spec: &Value, env: &Environment, path: &Path, errors: &mut ErrorList) {
    let validations = list(spec, "validations");
    let annotations = list(spec, "auditAnnotations");
    if validations.is_empty() && annotations.is_empty() {
        for name in ["validations", "auditAnnotations"] {
            let detail = "validations or auditAnnotations must contain at least one item";
            errors.push(FieldError::required(&path.child(name), detail));
        }
        return;
    }

    for (index, validation) in validations.iter().enumerate() {
        check_validation(validation, env, &path.child("validations").index(index), errors);
    }

    let path = path.child("auditAnnotations");
    if annotations.len() > ANNOTATIONS_MAX {
        let detail = format!("must not have more than {ANNOTATIONS_MAX} auditAnnotations");
        errors.push(FieldError::invalid(&path, annotations.to_vec(), detail));
    }

    let mut seen = HashSet::new();
    for (index, annotation) in annotations.iter().enumerate() {
        let path = path.index(index);
        let key = text(annotation, "key");
        let qualified_key = format!("{}/{key}", meta::name(object));
        checks::invalid(errors, &path.child("key"), qualified_key.as_str(), names::is_qualified_name(&qualified_key));
        let expected = ResultType::Any(&["string", "null_type"]);
        check_expression(annotation, "valueExpression", env, expected, &path, errors);
        if !seen.insert(key) {
            errors.push(FieldError::duplicate(&path.child("key"), key));
        }
    }
}

fn check_validation(validation: &Value, env: &Environment, path: &Path, errors: &mut ErrorList) {
    check_expression(validation, "expression", env, ResultType::Exactly("bool"), path, errors);
    let field_path = path.child("message");
    let message = text(validation, "message");
    let has_line_break = |text: &str| text.contains(['\n', '\r']);
    if !message.is_empty() && message.trim().is_empty() {
        errors.push(FieldError::invalid(&field_path, message, "message must be non-empty if specified"));
    } else if has_line_break(message.trim()) {
        errors.push(FieldError::invalid(&field_path, message, "message must not contain line breaks"));
    } else if has_line_break(text(validation, "expression").trim()) && message.trim().is_empty() {
        errors.push(FieldError::required(&field_path, "message must be specified if expression contains line breaks"));
    }

    let expression = text(validation, "messageExpression");
    if !expression.is_empty() {
        let field_path = path.child("messageExpression");
        if expression.trim().is_empty() {
            errors.push(FieldError::invalid(&field_path, expression, "must be non-empty if specified"));
        } else {
            expressions::check(expression, env, ResultType::Exactly("string"), &field_path, errors);
        }
    }

    if has(validation, "reason") {
        checks::one_of(errors, &path.child("reason"), text(validation, "reason"), REASONS);
    }
}

fn check_mutations(spec: &Value, env: &Environment, path: &Path, errors: &mut ErrorList) {
    let field_path = path.child("mutations");
    let mutations = list(spec, "mutations");
    if mutations.is_empty() {
        errors.push(FieldError::required(&field_path, "mutations must contain at least one item"));
    }
    for (index, mutation) in mutations.iter().enumerate() {
        check_mutation(mutation, env, &field_path.index(index), errors);
    }
    let policy = text(spec, "reinvocationPolicy");
    checks::required_one_of(errors, &path.child("reinvocationPolicy"), policy, &["IfNeeded", "Never"]);
}

fn check_mutation(mutation: &Value, env: &Environment, path: &Path, errors: &mut ErrorList) {
    let kind = text(mutation, "patchType");
    checks::required_one_of(errors, &path.child("patchType"), kind, &["ApplyConfiguration", "JSONPatch"]);

    let (patch_field, other, expected) = match kind {
        "ApplyConfiguration" => ("applyConfiguration", "jsonPatch", ResultType::Exactly("Object")),
        "JSONPatch" => ("jsonPatch", "applyConfiguration", ResultType::Any(&["list(JSONPatch)", "list(dyn)"])),
        _ => return,
    };

    if has(mutation, patch_field) {
        let field_path = path.child(patch_field).child("expression");
        let expression = text(field(mutation, patch_field), "expression");
        if checks::required(errors, &field_path, expression.trim()) {
            expressions::check(expression, env, expected, &field_path, errors);
        }
    } else {
        let detail = format!("must be specified when patchType is {kind}");
        errors.push(FieldError::required(&path.child(patch_field), detail));
    }

    if has(mutation, other) {
        let detail = format!("must not be specified when patchType is {kind}");
        errors.push(FieldError::invalid(&path.child(other), format!("{{{other}}}"), detail));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn errors_for(kind: &str, change: impl Fn(&mut Value)) -> Vec<String> {
        let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]});
        let mut spec = json!({"matchConstraints": {"resourceRules": [rule]}});
        change(&mut spec);
        let mut object = json!({"metadata": {"name": "p"}, "spec": spec});
        crate::set_defaults("admissionregistration.k8s.io", "v1", kind, &mut object);
        let errors = crate::validate_create("admissionregistration.k8s.io", kind, &object);
        errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect()
    }

    #[test]
    fn validating_policy_expressions_are_type_checked() {
        let kind = "ValidatingAdmissionPolicy";
        assert_eq!(errors_for(kind, |_| {}).len(), 2);

        let validation = |expression: &str| {
            let validations = json!([{"expression": expression}]);
            errors_for(kind, |spec| {
                spec["validations"] = validations.clone();
                spec["variables"] = json!([{"name": "a", "expression": "1"}]);
            })
        };
        assert!(validation("object.spec.replicas < 5 && variables.a == 1").is_empty());
        assert_eq!(validation("variables.b == 1"), ["spec.validations[0].expression: Invalid value"]);
        assert_eq!(validation("variables.a == 'x'"), ["spec.validations[0].expression: Invalid value"]);
        assert_eq!(validation("object.x"), ["spec.validations[0].expression: Invalid value"]);

        assert_eq!(
            validation("params.x > 1"),
            ["spec.validations[0].expression: Invalid value"],
            "params is undeclared without a paramKind"
        );
        assert_eq!(validation("true ||\ntrue"), ["spec.validations[0].message: Required value"]);
        assert_eq!(
            errors_for(kind, |spec| spec["auditAnnotations"] = json!([{"key": "k", "valueExpression": "true"}])),
            ["spec.auditAnnotations[0].valueExpression: Invalid value"]
        );
    }

    #[test]
    fn mutating_policy_requires_mutations_matching_their_patch_type() {
        let kind = "MutatingAdmissionPolicy";
        let mutation = |mutation: Value| {
            errors_for(kind, |spec| {
                spec["mutations"] = json!([mutation]);
                spec["reinvocationPolicy"] = "Never".into();
            })
        };

        let apply = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{}"}});
        assert!(mutation(apply.clone()).is_empty());
        assert_eq!(mutation(json!({"patchType": "JSONPatch", "jsonPatch": {"expression": "[]"}})).len(), 0);
        assert_eq!(mutation(json!({"patchType": "JSONPatch"})), ["spec.mutations[0].jsonPatch: Required value"]);
        assert_eq!(
            errors_for(kind, |_| {}),
            ["spec.mutations: Required value", "spec.reinvocationPolicy: Required value"]
        );
    }
}
