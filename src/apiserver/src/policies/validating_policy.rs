//! ValidatingAdmissionPolicy evaluation.

use apimachinery::status::{GroupResource, Status, StatusCause};
use serde_json::{Value, json};

use super::{
    EvalContext, MatchResult, bound_policies, cache::CompiledExpressions, evaluate_conditions, matched_version,
    namespace, params,
};
use crate::{
    audit,
    endpoints::Failure,
    resources::Resource,
    webhooks::{AdmissionAttributes, MatchedVersion},
};

/// Maximum length in bytes of a `messageExpression` result.
const MESSAGE_MAX: usize = 5 * 1024;
/// Maximum length in bytes of an audit annotation.
const ANNOTATION_MAX: usize = 10 * 1024;
/// The audit annotation that lists the violations of bindings with the `Audit` action.
const VALIDATION_FAILURE: &str = "validation.policy.admission.k8s.io/validation_failure";

/// A failed validation or an evaluation error.
struct Violation {
    message: String,
    reason: String,
}

impl Violation {
    fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), reason: "Invalid".into() }
    }
}

/// Evaluates all bound policies against the request.
///
/// # Errors
/// Fails if a policy denies the request.
pub async fn validate(
    attrs: &AdmissionAttributes<'_>,
    object: Option<&Value>,
    old: Option<&Value>,
) -> Result<(), Failure> {
    let bound = bound_policies(attrs, "validatingadmissionpolicies", "validatingadmissionpolicybindings");
    if bound.is_empty() {
        return Ok(());
    }

    let mut denied: Vec<Violation> = Vec::new();
    let mut audited = Vec::new();
    for (policy, binding) in bound {
        let policy = policy.object();
        let Some(version) = matched_version(attrs, &policy, &binding, object, old) else { continue };

        let name = |object: &Value| object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let (policy_name, binding_name) = (name(&policy), name(&binding));
        let violations = match version {
            MatchedVersion::Requested => evaluate_binding(attrs, &policy, &binding, object, old),
            MatchedVersion::Equivalent(other) => {
                Box::pin(evaluate_converted(attrs, &other, &policy, &binding, object, old)).await
            }
        };
        let violations = match violations {
            Ok(violations) => violations,
            Err(_) if policy["spec"]["failurePolicy"] == "Ignore" => continue,
            Err(msg) => vec![Violation::new(format!("failed to configure binding: {msg}"))],
        };

        let actions: Vec<&str> =
            binding["spec"]["validationActions"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        for violation in violations {
            if actions.contains(&"Warn") {
                attrs.context.warnings.add(format!(
                    "Validation failed for ValidatingAdmissionPolicy '{policy_name}' with binding '{binding_name}': {}",
                    violation.message
                ));
            }

            if actions.contains(&"Audit") && audit::is_active() {
                let (message, policy, binding) = (&violation.message, &policy_name, &binding_name);
                audited.push(
                    json!({"message": message, "policy": policy, "binding": binding, "validationActions": actions}),
                );
            }

            // A binding without `validationActions` denies.
            if actions.contains(&"Deny") || actions.is_empty() {
                let denial = format!(
                    "ValidatingAdmissionPolicy '{policy_name}' with binding '{binding_name}' denied request: {}",
                    violation.message
                );
                denied.push(Violation { message: denial, reason: violation.reason });
            }
        }
    }

    if !audited.is_empty() {
        audit::admission_annotation(VALIDATION_FAILURE, &Value::Array(audited).to_string());
    }

    let Some(first) = denied.first() else { return Ok(()) };
    let resource = GroupResource::new(&attrs.resource.group, &attrs.resource.name);
    let mut status = Status::forbidden(&resource, attrs.name, &first.message);
    status.reason.clone_from(&first.reason);
    status.code = match first.reason.as_str() {
        "Unauthorized" => 401,
        "Forbidden" => 403,
        "RequestEntityTooLarge" => 413,
        _ => 422,
    };

    if let Some(details) = &mut status.details {
        let cause =
            |violation: &Violation| StatusCause { message: violation.message.clone(), ..StatusCause::default() };
        details.causes = denied.iter().map(cause).collect();
    }
    Err(Box::new(status))
}

/// Like [`evaluate_binding`], with the objects converted to the version of `resource`.
async fn evaluate_converted(
    attrs: &AdmissionAttributes<'_>,
    resource: &Resource,
    policy: &Value,
    binding: &Value,
    object: Option<&Value>,
    old: Option<&Value>,
) -> Result<Vec<Violation>, String> {
    let failed = |failure: Failure| format!("failed to convert object version: {}", failure.message);
    let object = attrs.convert_to(resource, object).await.map_err(failed)?;
    let old = attrs.convert_to(resource, old).await.map_err(failed)?;
    evaluate_binding(&AdmissionAttributes { resource, ..*attrs }, policy, binding, object.as_ref(), old.as_ref())
}

/// Evaluates a policy once for each parameter object of a binding. Fails if the parameters cannot be resolved.
fn evaluate_binding(
    attrs: &AdmissionAttributes<'_>,
    policy: &Value,
    binding: &Value,
    object: Option<&Value>,
    old: Option<&Value>,
) -> Result<Vec<Violation>, String> {
    let fail_closed = policy["spec"]["failurePolicy"] != "Ignore";
    let compiled = attrs.core.policies.policy(policy);
    let mut eval = EvalContext::new(attrs, object, old, namespace(attrs, object, old).as_deref(), &compiled);

    let mut violations = Vec::new();
    for params in params(attrs, policy, binding)? {
        eval.set_params(params.as_deref());
        evaluate(&eval, &compiled, policy, fail_closed, &mut violations);
    }

    // These come last, so that auditing cannot use up the cost budget of a validation.
    if !compiled.audit_annotations.is_empty() && audit::is_active() {
        for params in params(attrs, policy, binding)? {
            eval.set_params(params.as_deref());
            annotate(&eval, &compiled, policy["metadata"]["name"].as_str().unwrap_or_default());
        }
    }
    Ok(violations)
}

/// Records the policy's audit annotations. An expression that fails or yields an empty value adds none.
fn annotate(eval: &EvalContext<'_>, compiled: &CompiledExpressions, policy_name: &str) {
    if !matches!(evaluate_conditions(eval), MatchResult::Match) {
        return;
    }
    for (key, expression) in &compiled.audit_annotations {
        let value = eval.run(expression).ok();
        if let Some(text) =
            value.as_ref().and_then(|value| value.as_str()).map(str::trim).filter(|text| !text.is_empty())
        {
            audit::admission_annotation(
                &format!("{policy_name}/{key}"),
                &text[..text.floor_char_boundary(ANNOTATION_MAX)],
            );
        }
    }
}

/// Evaluates one policy and appends its violations.
fn evaluate(
    eval: &EvalContext<'_>,
    compiled: &CompiledExpressions,
    policy: &Value,
    fail_closed: bool,
    violations: &mut Vec<Violation>,
) {
    match evaluate_conditions(eval) {
        MatchResult::Match => {}
        MatchResult::NoMatch => return,
        MatchResult::Error(msg) => {
            if fail_closed {
                violations.push(Violation::new(msg));
            }
            return;
        }
    }

    let specs = policy["spec"]["validations"].as_array().map_or(&[][..], Vec::as_slice);
    for (validation, spec) in compiled.validations.iter().zip(specs) {
        let text = |field: &str| spec[field].as_str().unwrap_or_default().trim();
        match eval.run(&validation.expression) {
            Ok(value) if value.is_true() => {}
            Ok(_) => {
                let computed = validation.message.as_ref().and_then(|message| eval.run(&Ok(message.clone())).ok());
                let computed = computed.as_ref().and_then(|value| value.as_str()).map(str::trim);
                let computed = computed.filter(|computed| {
                    !computed.is_empty() && computed.len() <= MESSAGE_MAX && !computed.contains('\n')
                });
                let message = match (computed, text("message")) {
                    (Some(computed), _) => computed.to_owned(),
                    (None, "") => format!("failed expression: {}", text("expression")),
                    (None, message) => message.to_owned(),
                };

                let reason = match text("reason") {
                    "" => "Invalid",
                    reason => reason,
                };
                violations.push(Violation { message, reason: reason.to_owned() });
            }
            Err(msg) if fail_closed => {
                let message = format!("expression '{}' resulted in error: {msg}", text("expression"));
                violations.push(Violation::new(message));
            }
            Err(_) => {}
        }
    }
}
