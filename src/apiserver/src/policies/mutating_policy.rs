//! MutatingAdmissionPolicy evaluation.

use admission::Operation;
use apimachinery::status::{GroupResource, Status};
use cel::{Key, Value as CelValue};
use serde_json::{Value, json};

use super::{
    EvalContext, MatchResult, bound_policies, cache::Expression, evaluate_conditions, matched_version, namespace,
    params,
};
use crate::{
    convert,
    endpoints::{Failure, body::Target},
    managed_fields,
    registry::meta,
    resources::Resource,
    schemas,
    webhooks::{AdmissionAttributes, MatchedVersion},
};

/// Applies all bound policies in name order. A policy with `reinvocationPolicy: IfNeeded` runs once more if the object
/// changed after it.
///
/// # Errors
/// Fails if a policy fails and its `failurePolicy` is not `Ignore`.
pub async fn mutate(attrs: &AdmissionAttributes<'_>, object: &mut Value, old: Option<&Value>) -> Result<(), Failure> {
    let bound = bound_policies(attrs, "mutatingadmissionpolicies", "mutatingadmissionpolicybindings");
    let mut invoked: Vec<(usize, Value)> = Vec::new();
    for (index, (policy, binding)) in bound.iter().enumerate() {
        if Box::pin(dispatch(attrs, &policy.object(), binding, object, old)).await? {
            invoked.push((index, object.clone()));
        }
    }

    for (index, after_invocation) in invoked {
        let (policy, binding) = &bound[index];
        let policy = policy.object();
        if policy["spec"]["reinvocationPolicy"] == "IfNeeded" && after_invocation != *object {
            Box::pin(dispatch(attrs, &policy, binding, object, old)).await?;
        }
    }
    Ok(())
}

/// Applies one policy, converting versions as needed. Returns whether it matched the request.
async fn dispatch(
    attrs: &AdmissionAttributes<'_>,
    policy: &Value,
    binding: &Value,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<bool, Failure> {
    let result = match matched_version(attrs, policy, binding, Some(object), old) {
        None => return Ok(false),
        Some(MatchedVersion::Requested) => invoke(attrs, policy, binding, object, old),
        Some(MatchedVersion::Equivalent(other)) => invoke_converted(attrs, &other, policy, binding, object, old).await,
    };

    match result {
        Err(msg) if policy["spec"]["failurePolicy"] != "Ignore" => {
            let (policy, binding) = (meta::str_field(policy, "name"), meta::str_field(binding, "name"));
            let msg = format!("MutatingAdmissionPolicy '{policy}' with binding '{binding}' denied request: {msg}");
            let resource = GroupResource::new(&attrs.resource.group, &attrs.resource.name);
            Err(Box::new(Status::forbidden(&resource, attrs.name, &msg)))
        }
        _ => Ok(true),
    }
}

/// Like [`invoke`], but converts the object to the version of `resource` and back.
async fn invoke_converted(
    attrs: &AdmissionAttributes<'_>,
    resource: &Resource,
    policy: &Value,
    binding: &Value,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<(), String> {
    let failed = |failure: Failure| format!("failed to convert object version: {}", failure.message);
    let before = convert::between(attrs.core, attrs.resource, resource, object.clone()).await.map_err(failed)?;
    let old = attrs.convert_to(resource, old).await.map_err(failed)?;

    let mut converted = before.clone();
    invoke(&AdmissionAttributes { resource, ..*attrs }, policy, binding, &mut converted, old.as_ref())?;
    if converted != before {
        *object = convert::between(attrs.core, resource, attrs.resource, converted).await.map_err(failed)?;
    }
    Ok(())
}

/// Applies the mutations of a policy, once for each parameter object of its binding.
fn invoke(
    attrs: &AdmissionAttributes<'_>,
    policy: &Value,
    binding: &Value,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<(), String> {
    let param_objects = params(attrs, policy, binding).map_err(|msg| format!("failed to configure binding: {msg}"))?;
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
                    MatchResult::Error(msg) => return Err(msg),
                }
            }

            *object = if *is_patch {
                apply_json_patch(&eval, expression, object)?
            } else {
                apply_configuration(attrs, &eval, expression, object)?
            };
        }
    }

    let target = attrs.target();
    schemas::canonicalize(&target, object)?;
    apis::set_defaults(&target.group, &target.version, &target.kind, object);
    Ok(())
}

/// Evaluates a `JSONPatch` mutation and returns the patched object.
fn apply_json_patch(eval: &EvalContext<'_>, expression: &Expression, object: &Value) -> Result<Value, String> {
    let operations = eval.run(expression)?.to_json().map_err(|error| error.to_string())?;
    let patch: json_patch::Patch =
        serde_json::from_value(operations).map_err(|error| format!("invalid JSONPatch: {error}"))?;
    let mut changed = object.clone();
    json_patch::patch(&mut changed, &patch).map_err(|error| format!("JSON Patch: {error}"))?;
    if !changed.is_object() {
        return Err("JSON Patch: the result is not an object".to_owned());
    }
    Ok(changed)
}

/// Evaluates an `ApplyConfiguration` mutation and merges it into the object, preserving the fields that it omits.
fn apply_configuration(
    attrs: &AdmissionAttributes<'_>,
    eval: &EvalContext<'_>,
    expression: &Expression,
    object: &Value,
) -> Result<Value, String> {
    if attrs.operation == Operation::Connect {
        return Err("an ApplyConfiguration cannot change the options of a CONNECT request; use a JSONPatch".to_owned());
    }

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
    let Target { group, version, kind, .. } = attrs.target();
    let resource = Resource { group, version, kind, ..attrs.resource.clone() };
    let mut changed = managed_fields::apply(&resource, None, Some(object), &config, manager, true, now)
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
