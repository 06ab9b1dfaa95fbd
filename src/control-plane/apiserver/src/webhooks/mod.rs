//! Mutating and validating admission webhooks.

mod attributes;
mod call;
mod config;
pub mod matcher;
mod review;

use std::sync::Arc;

use admission::Operation;
use apimachinery::status::Status;
use futures::future::join_all;
use serde_json::Value;

use self::config::Webhook;
pub use self::{
    attributes::{AdmissionAttributes, MatchedVersion},
    call::{CaBundleError, CallError, ClientConfig, call, roots},
    config::WebhookCache,
    review::response,
};
use crate::{
    cacher::Scope,
    endpoints::Failure,
    policies::{self, MatchResult},
};

const GROUP: &str = "admissionregistration.k8s.io";

/// Calls the mutating webhooks, ordered by configuration name.
///
/// # Errors
/// Fails if a webhook denies the request, or fails and its `failurePolicy` is not `Ignore`.
pub async fn mutate(attrs: &AdmissionAttributes<'_>, object: &mut Value, old: Option<&Value>) -> Result<(), Failure> {
    let webhooks = webhooks(attrs, "mutatingwebhookconfigurations")?;
    let mut invoked: Vec<(usize, Value)> = Vec::new();
    for (index, webhook) in webhooks.iter().enumerate() {
        if Box::pin(dispatch(attrs, webhook, Some(&mut *object), old)).await? {
            invoked.push((index, object.clone()));
        }
    }

    // Reinvoke `IfNeeded` webhooks if the object changed after their call.
    for (index, after_invocation) in invoked {
        let webhook = &webhooks[index];
        if webhook.is_reinvocable() && after_invocation != *object {
            Box::pin(dispatch(attrs, webhook, Some(&mut *object), old)).await?;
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
        for webhook in webhooks(attrs, "mutatingwebhookconfigurations")? {
            Box::pin(check(attrs, webhook, object, old)).await?;
        }
    }

    // A denial does not cancel the other calls, so that the response has all of their warnings.
    let mut calls = Vec::new();
    for webhook in webhooks(attrs, "validatingwebhookconfigurations")? {
        if attrs.match_rules(&webhook.rules, webhook.match_policy).is_some() {
            calls.push(Box::pin(check(attrs, webhook, object, old)));
        }
    }
    join_all(calls).await.into_iter().collect()
}

/// Calls a webhook that may only allow or deny the request.
async fn check(
    attrs: &AdmissionAttributes<'_>,
    webhook: Arc<Webhook>,
    object: Option<&Value>,
    old: Option<&Value>,
) -> Result<(), Failure> {
    let mut copy = object.cloned();
    dispatch(attrs, &webhook, copy.as_mut(), old).await?;
    if copy.as_ref() != object {
        let msg = format!("admission webhook {:?} may not change the object", webhook.name);
        return Err(Status::internal(msg).into());
    }
    Ok(())
}

/// Lists the webhooks of a configuration resource, in call order.
///
/// A configuration that cannot be decoded fails the request, since neither its rules nor its `failurePolicy` are known.
fn webhooks(attrs: &AdmissionAttributes<'_>, configurations: &str) -> Result<Vec<Arc<Webhook>>, Failure> {
    let Some(cache) = attrs.core.cacher.resource(GROUP, configurations).filter(|cache| !cache.is_empty()) else {
        return Ok(Vec::new());
    };
    // Admission configuration is exempt, or a broken webhook could never be repaired.
    if attrs.resource.group == GROUP {
        return Ok(Vec::new());
    }

    let mut webhooks = Vec::new();
    for entry in cache.list(&Scope::All, None, |_| true).0 {
        let configuration = entry.object();
        match &*attrs.core.webhooks.get(&configuration, || config::decode(&configuration)) {
            Ok(decoded) => webhooks.extend(decoded.iter().cloned()),
            Err(error) => {
                let message = format!("failed to decode {configurations} {:?}: {error}", entry.name());
                return Err(Status::internal(message).into());
            }
        }
    }
    Ok(webhooks)
}

/// Calls the webhook if its rules and selectors match, converting versions as needed. Returns whether it was called.
async fn dispatch(
    attrs: &AdmissionAttributes<'_>,
    webhook: &Webhook,
    object: Option<&mut Value>,
    old: Option<&Value>,
) -> Result<bool, Failure> {
    let Some(version) = attrs.match_rules(&webhook.rules, webhook.match_policy) else { return Ok(false) };

    let namespace = attrs.resource.namespace_of(&attrs.context.info);
    let is_namespace = attrs.resource.group.is_empty() && attrs.resource.name == "namespaces";
    let namespace_object: Option<Arc<Value>> = if is_namespace {
        object.as_deref().or(old).map(|namespace| Arc::new(namespace.clone()))
    } else {
        let cache = attrs.core.cacher.resource("", "namespaces");
        cache.and_then(|namespaces| namespaces.get(namespace)).map(|entry| entry.object())
    };

    if let Some(namespace) = &namespace_object
        && !webhook.namespace_selector.matches_any(&[&**namespace])
    {
        return Ok(false);
    }

    let objects: Vec<&Value> = object.as_deref().into_iter().chain(old).collect();
    if !webhook.object_selector.matches_any(&objects) {
        return Ok(false);
    }

    let MatchedVersion::Equivalent(other) = version else {
        return invoke(attrs, webhook, object, old).await;
    };
    let mut converted = attrs.convert_to(&other, object.as_deref()).await?;
    let before = converted.clone();
    let converted_old = attrs.convert_to(&other, old).await?;
    let converted_attrs = AdmissionAttributes { resource: &other, ..*attrs };
    let was_called = invoke(&converted_attrs, webhook, converted.as_mut(), converted_old.as_ref()).await?;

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
    webhook: &Webhook,
    object: Option<&mut Value>,
    old: Option<&Value>,
) -> Result<bool, Failure> {
    let name = webhook.name.as_str();
    match match_conditions(attrs, webhook, object.as_deref(), old) {
        MatchResult::Match => {}
        MatchResult::NoMatch => return Ok(false),
        MatchResult::Error(error) if webhook.fails_open() => {
            tracing::warn!(webhook = name, %error, "failed to evaluate webhook match conditions; skipping it because failurePolicy is Ignore");
            return Ok(false);
        }
        MatchResult::Error(error) => {
            return Err(Status::internal(format!("failed calling webhook {name:?}: {error}")).into());
        }
    }

    if attrs.dry_run && !webhook.supports_dry_run() {
        return Err(Status::bad_request(format!("admission webhook {name:?} does not support dry run")).into());
    }

    match review::send(attrs, webhook, object.as_deref(), old).await {
        Ok(response) => response.apply(attrs, name, object).map(|()| true),
        Err(error) if webhook.fails_open() => {
            tracing::warn!(webhook = name, %error, "failed to call webhook; continuing because failurePolicy is Ignore");
            Ok(true)
        }
        Err(error) => Err(Status::internal(format!("failed calling webhook {name:?}: {error}")).into()),
    }
}

/// Evaluates the webhook's `matchConditions`.
fn match_conditions(
    attrs: &AdmissionAttributes<'_>,
    webhook: &Webhook,
    object: Option<&Value>,
    old: Option<&Value>,
) -> MatchResult {
    if webhook.match_conditions.conditions.is_empty() {
        return MatchResult::Match;
    }
    policies::evaluate_conditions(&policies::EvalContext::new(attrs, object, old, None, &webhook.match_conditions))
}
