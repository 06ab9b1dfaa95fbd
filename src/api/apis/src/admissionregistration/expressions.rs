//! CEL environments and expression validation for admission webhooks and policies.

use std::{collections::BTreeMap, collections::HashSet, sync::Arc};

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    names,
};
use cel::{Environment, Program, Struct, Type};
use serde_json::Value;

use crate::{
    checks,
    json::{list, text},
};

const CONDITIONS_MAX: usize = 64;

/// Each variable of a policy is compiled in an environment of all earlier ones.
pub(super) const VARIABLES_MAX: usize = 128;

/// Builds the CEL environment of an admission webhook or policy. Policies also get `namespaceObject`, and `params` if
/// they have a `paramKind`.
pub fn environment(is_policy: bool, has_params: bool) -> Environment {
    let resource = |name: &str| {
        Type::object(name, [("group", Type::String), ("version", Type::String), ("resource", Type::String)])
    };
    let kind = Type::object(
        "kubernetes.GroupVersionKind",
        [("group", Type::String), ("version", Type::String), ("kind", Type::String)],
    );

    let user = Type::object(
        "kubernetes.UserInfo",
        [
            ("username", Type::String),
            ("uid", Type::String),
            ("groups", Type::list(Type::String)),
            ("extra", Type::map(Type::String, Type::list(Type::String))),
        ],
    );

    let request = Type::object(
        "kubernetes.AdmissionRequest",
        [
            ("kind", kind.clone()),
            ("resource", resource("kubernetes.GroupVersionResource")),
            ("subResource", Type::String),
            ("requestKind", kind),
            ("requestResource", resource("kubernetes.GroupVersionResource")),
            ("requestSubResource", Type::String),
            ("name", Type::String),
            ("namespace", Type::String),
            ("operation", Type::String),
            ("userInfo", user),
            ("dryRun", Type::Bool),
            ("options", Type::Dyn),
        ],
    );

    let opaque = |name: &str| Type::Opaque(name.into(), Arc::new([]));
    let mut env = Environment::new([
        ("object", Type::Dyn),
        ("oldObject", Type::Dyn),
        ("request", request),
        ("authorizer", opaque("kubernetes.authorization.Authorizer")),
        ("authorizer.requestResource", opaque("kubernetes.authorization.ResourceCheck")),
    ]);
    if is_policy {
        env = env.with("namespaceObject", Type::Dyn);
    }
    if has_params {
        env = env.with("params", Type::Dyn);
    }
    env
}

/// Extends `env` with a policy's `variables`. Each variable may refer to the earlier ones.
pub fn with_variables(env: &Environment, variables: &[Value]) -> Environment {
    let mut fields = BTreeMap::new();
    let with_fields = |fields: &BTreeMap<String, Type>| {
        let ty = Struct { name: "kubernetes.variables".into(), fields: fields.clone(), open: false };
        env.clone().with("variables", Type::Struct(Arc::new(ty)))
    };
    for variable in variables.iter().take(VARIABLES_MAX) {
        let ty = Program::compile(text(variable, "expression").trim(), &with_fields(&fields))
            .map_or(Type::Dyn, |program| program.result_type().clone());
        fields.insert(text(variable, "name").to_owned(), ty);
    }
    with_fields(&fields)
}

/// The result type that an expression must have.
#[derive(Debug, Clone, Copy)]
pub(super) enum ResultType {
    /// Exactly this type.
    Exactly(&'static str),
    /// Any of these types.
    Any(&'static [&'static str]),
    /// No constraint.
    Unconstrained,
}

/// Compiles and type-checks an expression. Errors quote it untrimmed.
pub(super) fn check(expression: &str, env: &Environment, expected: ResultType, path: &Path, errors: &mut ErrorList) {
    let problem = match Program::compile(expression.trim(), env) {
        Err(error) => Some(format!("compilation failed: {error}")),
        Ok(program) => type_mismatch(program.result_type(), expected),
    };
    if let Some(detail) = problem {
        errors.push(FieldError::invalid(path, expression, detail));
    }
}

fn type_mismatch(ty: &Type, expected: ResultType) -> Option<String> {
    let name = if matches!(ty, Type::List(_)) { ty.to_string() } else { ty.name().to_owned() };
    match expected {
        ResultType::Exactly(expected) if name != expected => {
            Some(format!("must evaluate to {expected} but got {name}"))
        }
        ResultType::Any(expected) if !expected.contains(&name.as_str()) => {
            Some(format!("must evaluate to one of [{}] but got {name}", expected.join(" ")))
        }
        _ => None,
    }
}

/// Validates `matchConditions`.
pub(super) fn check_conditions(object: &Value, env: &Environment, path: &Path, errors: &mut ErrorList) {
    let path = path.child("matchConditions");
    let conditions = list(object, "matchConditions");
    if conditions.len() > CONDITIONS_MAX {
        errors.push(FieldError::too_many(&path, conditions.len(), CONDITIONS_MAX));
    }

    let mut seen = HashSet::new();
    for (index, condition) in conditions.iter().enumerate() {
        let path = path.index(index);
        let field_path = path.child("expression");
        let expression = text(condition, "expression");
        if checks::required(errors, &field_path, expression.trim()) {
            check(expression, env, ResultType::Exactly("bool"), &field_path, errors);
        }

        let field_path = path.child("name");
        let name = text(condition, "name");
        if checks::required(errors, &field_path, name) {
            checks::invalid(errors, &field_path, name, names::is_qualified_name(name));
            if !seen.insert(name) {
                errors.push(FieldError::duplicate(&field_path, name));
            }
        }
    }
}
