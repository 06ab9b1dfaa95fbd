//! MutatingAdmissionPolicy evaluation.

use admission::Operation;
use apimachinery::status::{GroupResource, Status};
use cel::{EvalError, Key, Value as CelValue};
use serde_json::{Value, json};

use super::{
    EvalContext, MatchResult, ParamError, VersionError, bound_policies,
    cache::Expression,
    context::{ConditionError, ExpressionError},
    evaluate_conditions, matched_version, namespace, params,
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

/// The reason that a policy could not be applied. Its `failurePolicy` decides whether the request fails.
#[derive(Debug, thiserror::Error)]
enum MutationError {
    #[error("failed to configure binding: {0}")]
    Params(#[from] ParamError),
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error(transparent)]
    Condition(#[from] ConditionError),
    #[error(transparent)]
    Expression(#[from] ExpressionError),
    #[error(transparent)]
    NotJson(#[from] EvalError),
    #[error("invalid JSONPatch: {0}")]
    InvalidPatch(#[source] serde_json::Error),
    #[error("JSON Patch: {0}")]
    Patch(#[from] json_patch::PatchError),
    #[error("JSON Patch: the result is not an object")]
    NotAnObject,
    #[error("an ApplyConfiguration cannot change the options of a CONNECT request; use a JSONPatch")]
    ApplyToConnect,
    #[error("unsupported return type from ApplyConfiguration expression: {0}")]
    ReturnType(Value),
    #[error(
        "unexpected type name {actual:?}, expected {expected:?}, which matches field name path from root Object type"
    )]
    TypeName { actual: String, expected: String },
    #[error("managedFields must not be set by an ApplyConfiguration")]
    ManagedFields,
    #[error(transparent)]
    Merge(Failure),
    /// The mutated object does not match its schema. The message is that of Go's decoder.
    #[error("{message}")]
    Schema { message: String },
}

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
        Err(error) if policy["spec"]["failurePolicy"] != "Ignore" => {
            let policy = meta::str_field(policy, "name");
            let binding = meta::str_field(binding, "name");
            let msg = format!("MutatingAdmissionPolicy '{policy}' with binding '{binding}' denied request: {error}");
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
) -> Result<(), MutationError> {
    let before = convert::between(attrs.core, attrs.resource, resource, object.clone()).await.map_err(VersionError)?;
    let old = attrs.convert_to(resource, old).await.map_err(VersionError)?;

    let mut converted = before.clone();
    invoke(&AdmissionAttributes { resource, ..*attrs }, policy, binding, &mut converted, old.as_ref())?;
    if converted != before {
        *object = convert::between(attrs.core, resource, attrs.resource, converted).await.map_err(VersionError)?;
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
) -> Result<(), MutationError> {
    let param_objects = params(attrs, policy, binding)?;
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
                    MatchResult::Error(error) => return Err(error.into()),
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
    schemas::canonicalize(&target, object).map_err(|message| MutationError::Schema { message })?;
    apis::set_defaults(&target.group, &target.version, &target.kind, object);
    Ok(())
}

/// Evaluates a `JSONPatch` mutation and returns the patched object.
fn apply_json_patch(eval: &EvalContext<'_>, expression: &Expression, object: &Value) -> Result<Value, MutationError> {
    let operations = eval.run(expression)?.to_json()?;
    let patch: json_patch::Patch = serde_json::from_value(operations).map_err(MutationError::InvalidPatch)?;
    let changed = crate::endpoints::json_patch::apply_trusted(object, patch)?;
    if !changed.is_object() {
        return Err(MutationError::NotAnObject);
    }
    Ok(changed)
}

/// Evaluates an `ApplyConfiguration` mutation and merges it into the object, preserving the fields that it omits.
fn apply_configuration(
    attrs: &AdmissionAttributes<'_>,
    eval: &EvalContext<'_>,
    expression: &Expression,
    object: &Value,
) -> Result<Value, MutationError> {
    if attrs.operation == Operation::Connect {
        return Err(MutationError::ApplyToConnect);
    }

    let value = eval.run(expression)?;
    check_type_names(&value, "Object")?;
    let mut config = value.to_json()?;
    if !config.is_object() {
        return Err(MutationError::ReturnType(config));
    }

    for field in ["apiVersion", "kind"] {
        config[field] = object[field].clone();
    }
    if config.pointer("/metadata/managedFields").is_some() {
        return Err(MutationError::ManagedFields);
    }

    let name = meta::str_field(object, "name");
    let object_namespace = meta::str_field(object, "namespace");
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
        .map_err(MutationError::Merge)?;
    // Field ownership stays with the client, not the policy.
    match object.pointer("/metadata/managedFields") {
        Some(fields) => meta::set(&mut changed, "managedFields", fields.clone()),
        None => meta::remove(&mut changed, "managedFields"),
    }
    Ok(changed)
}

/// Checks that each CEL object initializer has the type name of its path, such as `Object.spec` for `spec`.
fn check_type_names(value: &CelValue, path: &str) -> Result<(), MutationError> {
    let Some((name, fields)) = value.message() else { return Ok(()) };
    if name != path {
        return Err(MutationError::TypeName { actual: name.to_owned(), expected: path.to_owned() });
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
