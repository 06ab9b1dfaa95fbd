//! Mutating and validating admission webhooks.

mod attributes;
mod call;
pub mod matcher;

pub use attributes::{AdmissionAttributes, MatchedVersion};
pub use call::{call, roots};

use std::sync::Arc;

use admission::Operation;
use apimachinery::{json::str_field, status::Status};
use base64::Engine;
use futures::future::join_all;
use serde_json::{Value, json};

use crate::{
    audit,
    cacher::Scope,
    endpoints::Failure,
    fail,
    policies::{self, MatchResult},
    schemas,
};

const GROUP: &str = "admissionregistration.k8s.io";

/// Calls the mutating webhooks, ordered by configuration name.
///
/// # Errors
/// Fails if a webhook denies the request, or fails and its `failurePolicy` is not `Ignore`.
pub async fn mutate(attrs: &AdmissionAttributes<'_>, object: &mut Value, old: Option<&Value>) -> Result<(), Failure> {
    let webhooks = webhooks(attrs, "mutatingwebhookconfigurations");
    let mut invoked: Vec<(usize, Value)> = Vec::new();
    for (index, (configuration, webhook)) in webhooks.iter().enumerate() {
        if Box::pin(dispatch(attrs, configuration, webhook, Some(&mut *object), old)).await? {
            invoked.push((index, object.clone()));
        }
    }

    // Reinvoke `IfNeeded` webhooks if the object changed after their call.
    for (index, after_invocation) in invoked {
        let (configuration, webhook) = &webhooks[index];
        if webhook["reinvocationPolicy"] == "IfNeeded" && after_invocation != *object {
            Box::pin(dispatch(attrs, configuration, webhook, Some(&mut *object), old)).await?;
        }
    }
    Ok(())
}

/// Calls the validating webhooks concurrently. For a delete, it first calls the mutating ones, which can only deny it.
///
/// # Errors
/// Fails if a webhook denies the request, or fails and its `failurePolicy` is not `Ignore`.
pub async fn validate(
    attrs: &AdmissionAttributes<'_>,
    object: Option<&Value>,
    old: Option<&Value>,
) -> Result<(), Failure> {
    if attrs.operation == Operation::Delete {
        for (configuration, webhook) in webhooks(attrs, "mutatingwebhookconfigurations") {
            Box::pin(check(attrs, configuration, webhook, object, old)).await?;
        }
    }

    // A denial does not cancel the other calls, so that the response has all of their warnings.
    let mut calls = Vec::new();
    for (configuration, webhook) in webhooks(attrs, "validatingwebhookconfigurations") {
        if attrs.match_rules(&webhook["rules"], &webhook["matchPolicy"]).is_some() {
            calls.push(Box::pin(check(attrs, configuration, webhook, object, old)));
        }
    }
    join_all(calls).await.into_iter().collect()
}

/// Calls a webhook that may only allow or deny the request.
async fn check(
    attrs: &AdmissionAttributes<'_>,
    configuration: Arc<Value>,
    webhook: Value,
    object: Option<&Value>,
    old: Option<&Value>,
) -> Result<(), Failure> {
    let mut copy = object.cloned();
    dispatch(attrs, &configuration, &webhook, copy.as_mut(), old).await?;
    if copy.as_ref() != object {
        let msg = format!("admission webhook {:?} may not change the object", webhook_name(&webhook));
        return Err(fail::internal(msg).into());
    }
    Ok(())
}

fn webhook_name(webhook: &Value) -> &str {
    webhook.get("name").and_then(Value::as_str).unwrap_or_default()
}

/// Lists the (configuration, webhook) pairs of a configuration resource, in call order.
fn webhooks(attrs: &AdmissionAttributes<'_>, configurations: &str) -> Vec<(Arc<Value>, Value)> {
    let Some(cache) = attrs.core.cacher.resource(GROUP, configurations).filter(|cache| !cache.is_empty()) else {
        return Vec::new();
    };
    // Admission configuration is exempt, or a broken webhook could never be repaired.
    if attrs.resource.group == GROUP {
        return Vec::new();
    }

    let list = cache.list(&Scope::All, None, |_| true).0;
    let with_webhooks = |configuration: Arc<Value>| {
        let hooks = configuration["webhooks"].as_array().cloned().unwrap_or_default();
        hooks.into_iter().map(move |hook| (configuration.clone(), hook))
    };
    list.iter().flat_map(|entry| with_webhooks(entry.object())).collect()
}

/// Calls the webhook if its rules and selectors match, converting versions as needed. Returns whether it was called.
async fn dispatch(
    attrs: &AdmissionAttributes<'_>,
    configuration: &Value,
    webhook: &Value,
    object: Option<&mut Value>,
    old: Option<&Value>,
) -> Result<bool, Failure> {
    let Some(version) = attrs.match_rules(&webhook["rules"], &webhook["matchPolicy"]) else { return Ok(false) };

    let namespace = attrs.resource.namespace_of(&attrs.context.info);
    let is_namespace = attrs.resource.group.is_empty() && attrs.resource.name == "namespaces";
    let namespace_object: Option<Arc<Value>> = if is_namespace {
        object.as_deref().or(old).map(|namespace| Arc::new(namespace.clone()))
    } else {
        let cache = attrs.core.cacher.resource("", "namespaces");
        cache.and_then(|namespaces| namespaces.get(namespace)).map(|entry| entry.object())
    };

    if let Some(namespace) = &namespace_object
        && !matcher::matches_selector(webhook, "namespaceSelector", &[&**namespace])
    {
        return Ok(false);
    }

    let objects: Vec<&Value> = object.as_deref().into_iter().chain(old).collect();
    if !matcher::matches_selector(webhook, "objectSelector", &objects) {
        return Ok(false);
    }

    let MatchedVersion::Equivalent(other) = version else {
        return invoke(attrs, configuration, webhook, object, old).await;
    };
    let mut converted = attrs.convert_to(&other, object.as_deref()).await?;
    let (before, converted_old) = (converted.clone(), attrs.convert_to(&other, old).await?);
    let converted_attrs = AdmissionAttributes { resource: &other, ..*attrs };
    let was_called =
        invoke(&converted_attrs, configuration, webhook, converted.as_mut(), converted_old.as_ref()).await?;

    if let Some(object) = object.filter(|_| converted != before)
        && let Some(changed) = converted_attrs.convert_to(attrs.resource, converted.as_ref()).await?
    {
        *object = changed;
    }
    Ok(was_called)
}

/// Calls the webhook if its `matchConditions` hold, and applies the response. Returns whether it was called.
async fn invoke(
    attrs: &AdmissionAttributes<'_>,
    configuration: &Value,
    webhook: &Value,
    object: Option<&mut Value>,
    old: Option<&Value>,
) -> Result<bool, Failure> {
    let name = webhook_name(webhook);
    match match_conditions(attrs, configuration, webhook, object.as_deref(), old) {
        MatchResult::Match => {}
        MatchResult::NoMatch => return Ok(false),
        MatchResult::Error(msg) if webhook["failurePolicy"] == "Ignore" => {
            tracing::warn!(webhook = name, error = %msg, "failed to evaluate webhook match conditions; skipping it because failurePolicy is Ignore");
            return Ok(false);
        }
        MatchResult::Error(msg) => return Err(fail::internal(format!("failed calling webhook {name:?}: {msg}")).into()),
    }

    let supports_dry_run = matches!(webhook["sideEffects"].as_str(), Some("None" | "NoneOnDryRun"));
    if attrs.dry_run && !supports_dry_run {
        return Err(fail::bad_request(format!("admission webhook {name:?} does not support dry run")).into());
    }

    match send_review(attrs, webhook, object.as_deref(), old).await {
        Ok(response) => apply_response(attrs, name, &response, object).map(|()| true),
        Err(msg) if webhook["failurePolicy"] == "Ignore" => {
            tracing::warn!(webhook = name, error = %msg, "failed to call webhook; continuing because failurePolicy is Ignore");
            Ok(true)
        }
        Err(msg) => Err(fail::internal(format!("failed calling webhook {name:?}: {msg}")).into()),
    }
}

/// Evaluates the webhook's `matchConditions`.
fn match_conditions(
    attrs: &AdmissionAttributes<'_>,
    configuration: &Value,
    webhook: &Value,
    object: Option<&Value>,
    old: Option<&Value>,
) -> MatchResult {
    if webhook["matchConditions"].as_array().is_none_or(Vec::is_empty) {
        return MatchResult::Match;
    }
    let compiled = attrs.core.policies.webhook(configuration, webhook);
    policies::evaluate_conditions(&policies::EvalContext::new(attrs, object, old, None, &compiled))
}

/// Sends an AdmissionReview and returns its `response`.
async fn send_review(
    attrs: &AdmissionAttributes<'_>,
    webhook: &Value,
    object: Option<&Value>,
    old: Option<&Value>,
) -> Result<Value, String> {
    let uid = attrs.core.entropy.uuid();
    let mut request = attrs.admission_request();
    request["uid"] = uid.as_str().into();
    request["object"] = json!(object);
    request["oldObject"] = json!(old);

    let review = json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "request": request});
    let config = webhook.get("clientConfig").unwrap_or(&Value::Null);
    let seconds = webhook.get("timeoutSeconds").and_then(Value::as_u64).unwrap_or(10);
    let reply = call(attrs.core, config, seconds, &review).await;
    let reply = reply.map_err(|msg| format!("failed to call webhook: {msg}"))?;
    let response = response(reply).ok_or("webhook response is missing a response")?;
    if response["uid"] != uid.as_str() {
        return Err(format!("expected response.uid={uid:?}, got {:?}", response["uid"].as_str().unwrap_or_default()));
    }
    Ok(response)
}

/// Extracts `response` from a review; `None` if it is missing or not an object.
pub fn response(mut review: Value) -> Option<Value> {
    review.get_mut("response").map(Value::take).filter(Value::is_object)
}

/// Applies a webhook's response: its warnings and audit annotations, and its denial or its patch.
fn apply_response(
    attrs: &AdmissionAttributes<'_>,
    name: &str,
    response: &Value,
    object: Option<&mut Value>,
) -> Result<(), Failure> {
    for warning in response["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        attrs.context.warnings.add(warning);
    }
    for (key, value) in response["auditAnnotations"].as_object().into_iter().flatten() {
        audit::admission_annotation(&format!("{name}/{key}"), value.as_str().unwrap_or_default());
    }
    if response["allowed"] != true {
        return Err(Box::new(denial(name, &response["status"])));
    }

    let patch = response["patch"].as_str().unwrap_or_default();
    let Some(object) = object.filter(|_| !patch.is_empty()) else { return Ok(()) };
    let invalid_patch = |msg: String| -> Failure {
        Box::new(fail::internal(format!("failed calling webhook {name:?}: received an invalid patch: {msg}")))
    };
    let bytes =
        base64::engine::general_purpose::STANDARD.decode(patch).map_err(|error| invalid_patch(error.to_string()))?;
    let patch: json_patch::Patch = serde_json::from_slice(&bytes).map_err(|error| invalid_patch(error.to_string()))?;
    json_patch::patch(object, &patch).map_err(|error| invalid_patch(error.to_string()))?;
    if !object.is_object() {
        return Err(invalid_patch("the result is not an object".to_owned()));
    }

    let target = attrs.target();
    schemas::canonicalize(&target, object).map_err(invalid_patch)?;
    apis::set_defaults(&target.group, &target.version, &target.kind, object);
    Ok(())
}

/// Builds the `Status` for a denied request.
fn denial(name: &str, result: &Value) -> Status {
    let denied = format!("admission webhook {name:?} denied the request");
    let message = match (str_field(result, "message"), str_field(result, "reason")) {
        ("", "") => format!("{denied} without explanation"),
        ("", reason) => format!("{denied}: {reason}"),
        (message, _) => format!("{denied}: {message}"),
    };
    let code = result.get("code").and_then(Value::as_u64).and_then(|code| u16::try_from(code).ok()).unwrap_or(0);
    let details = result.get("details").filter(|details| details.is_object()).cloned();
    fail::status(code.max(400), str_field(result, "reason"), message, details)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_extracted_only_from_valid_reviews() {
        assert_eq!(response(json!({"response": {"uid": "u"}})), Some(json!({"uid": "u"})));
        for review in [json!([]), json!(1), json!({}), json!({"response": 1})] {
            assert_eq!(response(review), None);
        }
    }

    #[test]
    fn denial_messages_match_upstream() {
        for (result, code, message) in [
            (json!(null), 400, "admission webhook \"w\" denied the request without explanation"),
            (json!({"code": 403, "message": "no"}), 403, "admission webhook \"w\" denied the request: no"),
            (json!({"code": 200, "reason": "Because"}), 400, "admission webhook \"w\" denied the request: Because"),
        ] {
            let status = denial("w", &result);
            assert_eq!((fail::code_of(&status), status.message.as_str()), (code, message));
        }
    }
}
