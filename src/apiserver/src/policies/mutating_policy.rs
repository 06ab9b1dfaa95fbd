//! MutatingAdmissionPolicy evaluation.

use apimachinery::status::{GroupResource, Status};
use cel::{Key, Value as CelValue};
use serde_json::{Value, json};

use super::{
    EvalContext, MatchResult, bound_policies, cache::Expression, evaluate_conditions, matches, namespace, params,
};
use crate::{
    endpoints::{Failure, body::Target},
    managed_fields,
    registry::meta,
    schemas,
    webhooks::AdmissionAttributes,
};

/// Applies all bound policies in name order. A policy with `reinvocationPolicy: IfNeeded` runs once more if the object
/// changed after it.
///
/// # Errors
/// Fails if a policy fails and its `failurePolicy` is not `Ignore`.
pub fn mutate(attrs: &AdmissionAttributes<'_>, object: &mut Value, old: Option<&Value>) -> Result<(), Failure> {
    let bound = bound_policies(attrs, "mutatingadmissionpolicies", "mutatingadmissionpolicybindings");
    let mut invoked: Vec<(usize, Value)> = Vec::new();
    for (index, (policy, binding)) in bound.iter().enumerate() {
        if invoke(attrs, &policy.object(), binding, object, old)? {
            invoked.push((index, object.clone()));
        }
    }

    for (index, after_invocation) in invoked {
        let (policy, binding) = &bound[index];
        let policy = policy.object();
        if policy["spec"]["reinvocationPolicy"] == "IfNeeded" && after_invocation != *object {
            invoke(attrs, &policy, binding, object, old)?;
        }
    }
    Ok(())
}

/// Applies one policy. Returns whether it matched the request.
fn invoke(
    attrs: &AdmissionAttributes<'_>,
    policy: &Value,
    binding: &Value,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<bool, Failure> {
    let matched = matches(attrs, policy["spec"].get("matchConstraints"), Some(object), old)
        && matches(attrs, binding["spec"].get("matchResources"), Some(object), old);
    if !matched {
        return Ok(false);
    }

    let name = |object: &Value| object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    let reject = |msg: String| -> Result<bool, Failure> {
        if policy["spec"]["failurePolicy"] == "Ignore" {
            return Ok(true);
        }
        let resource = GroupResource::new(&attrs.resource.group, &attrs.resource.name);
        let msg = format!(
            "MutatingAdmissionPolicy '{}' with binding '{}' denied request: {msg}",
            name(policy),
            name(binding)
        );
        Err(Box::new(Status::forbidden(&resource, attrs.name, &msg)))
    };
    let param_objects = match params(attrs, policy, binding) {
        Ok(param_objects) => param_objects,
        Err(msg) => return reject(format!("failed to configure binding: {msg}")),
    };

    let compiled = attrs.core.policies.policy(policy);
    for params in param_objects {
        for (index, (is_patch, expression)) in compiled.mutations.iter().enumerate() {
            let namespace_object = namespace(attrs, Some(object), old);
            let mut eval = EvalContext::new(attrs, Some(object), old, namespace_object.as_deref(), &compiled);
            eval.set_params(params.as_deref());
            if index == 0 {
                match evaluate_conditions(&eval) {
                    MatchResult::Match => {}
                    MatchResult::NoMatch => break,
                    MatchResult::Error(msg) => return reject(msg),
                }
            }

            let changed = if *is_patch {
                apply_json_patch(&eval, expression, object)
            } else {
                apply_configuration(attrs, &eval, expression, object)
            };
            match changed {
                Ok(changed) => *object = changed,
                Err(msg) => return reject(msg),
            }
        }
    }

    let target = Target::for_resource(attrs.resource);
    schemas::canonicalize(&target, object).or_else(|msg| reject(msg).map(|_| Vec::new()))?;
    apis::set_defaults(&target.group, &target.version, &target.kind, object);
    Ok(true)
}

/// Evaluates a `JSONPatch` mutation and returns the patched object.
fn apply_json_patch(eval: &EvalContext<'_>, expression: &Expression, object: &Value) -> Result<Value, String> {
    let operations = eval.run(expression)?.to_json().map_err(|error| error.to_string())?;
    let patch: json_patch::Patch =
        serde_json::from_value(operations).map_err(|error| format!("invalid JSONPatch: {error}"))?;
    let mut changed = object.clone();
    json_patch::patch(&mut changed, &patch).map_err(|error| format!("JSON Patch: {error}"))?;
    Ok(changed)
}

/// Evaluates an `ApplyConfiguration` mutation and merges it into the object, preserving the fields that it omits.
fn apply_configuration(
    attrs: &AdmissionAttributes<'_>,
    eval: &EvalContext<'_>,
    expression: &Expression,
    object: &Value,
) -> Result<Value, String> {
    let value = eval.run(expression)?;
    check_type_names(&value, "Object")?;
    let mut config = value.to_json().map_err(|error| error.to_string())?;
    if !config.is_object() {
        return Err(format!("unsupported return type from ApplyConfiguration expression: {config}"));
    }

    for field in ["apiVersion", "kind"] {
        config[field] = object[field].clone();
    }
    if config.pointer("/metadata/managedFields").is_some() {
        return Err("managedFields must not be set by an ApplyConfiguration".into());
    }

    let (name, object_namespace) = (meta::str_field(object, "name"), meta::str_field(object, "namespace"));
    if !config["metadata"].is_object() {
        config["metadata"] = json!({});
    }

    config["metadata"]["name"] = name.into();
    if !object_namespace.is_empty() {
        config["metadata"]["namespace"] = object_namespace.into();
    }

    let now = attrs.core.clock.now();
    let manager = "mutatingadmissionpolicy";
    let mut changed = managed_fields::apply(attrs.resource, None, Some(object), &config, manager, true, now)
        .map_err(|failure| failure.message)?;
    // Field ownership stays with the client, not the policy.
    match object.pointer("/metadata/managedFields") {
        Some(fields) => meta::set(&mut changed, "managedFields", fields.clone()),
        None => meta::remove(&mut changed, "managedFields"),
    }
    Ok(changed)
}

/// Checks that each CEL object initializer has the type name of its path, such as `Object.spec` for `spec`.
fn check_type_names(value: &CelValue, path: &str) -> Result<(), String> {
    let Some((name, fields)) = value.message() else { return Ok(()) };
    if name != path {
        let msg = format!(
            "unexpected type name {name:?}, expected {path:?}, which matches field name path from root Object type"
        );
        return Err(msg);
    }

    for (key, field) in fields {
        let Key::String(key) = key else { continue };
        let child_path = format!("{path}.{key}");
        match field.items() {
            Some(items) => items.iter().try_for_each(|item| check_type_names(item, &child_path))?,
            None => check_type_names(field, &child_path)?,
        }
    }
    Ok(())
}
