//! Virtual resources, which are never stored: token, access and rules reviews, `bindings` and `componentstatuses`.

mod access;

use std::sync::Arc;

use apimachinery::{json::string_vec_at, status::Status};
use auth::UserInfo;
use axum::body::Body;
use http::{Request, StatusCode};
use serde_json::{Value, json};

use crate::{
    core::Core,
    endpoints::{Context, Failure, HandlerResult, Renderer, body, check_namespace, options::WriteOptions},
    fail, managed_fields,
    registry::meta,
    resources::Resource,
    subresources,
};

/// Handles a request for a virtual resource.
///
/// # Errors
/// Returns 400 or 422 for an invalid review.
pub async fn route(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    if resource.name == "componentstatuses" {
        return component_statuses(core, context, resource);
    }
    if resource.name == "bindings" {
        return subresources::bind_named(core, context, request).await;
    }

    let renderer = Renderer::negotiate_without_table(core, context, resource)?;
    let options = WriteOptions::parse(&context.uri, "CreateOptions")?;
    let bytes = body::read(request).await?;
    let target = body::Target::for_resource(resource);
    let mut review =
        body::decode(core, &target, &context.headers, &bytes, options.field_validation, &context.warnings)?;
    meta::metadata(&mut review);
    check_namespace(resource, &mut review, resource.namespace_of(&context.info))?;
    let manager = context.field_manager(options.field_manager.as_deref());
    managed_fields::on_create(resource, &mut review, &manager, core.clock.now());

    let status = match resource.name.as_str() {
        "tokenreviews" => token(core, &review).await?,
        "selfsubjectreviews" => {
            meta::set(&mut review, "creationTimestamp", meta::time(core.clock.now()));
            json!({"userInfo": user_body(&context.user)})
        }
        "subjectaccessreviews" => access::evaluate(core, &review, access::Kind::Subject, subject(&review)).await?,
        "localsubjectaccessreviews" => access::evaluate(core, &review, access::Kind::Local, subject(&review)).await?,
        "selfsubjectaccessreviews" => {
            access::evaluate(core, &review, access::Kind::SelfSubject, context.user.clone()).await?
        }
        "selfsubjectrulesreviews" => {
            let namespace = review.pointer("/spec/namespace").and_then(Value::as_str).unwrap_or_default().to_owned();
            if namespace.is_empty() {
                return Err(Status::bad_request("no namespace on request").into());
            }
            // kube-apiserver does not echo the spec.
            review["spec"] = json!({});
            rules(core, &context.user, &namespace)
        }
        _ => return Err(Status::method_not_allowed().into()),
    };
    review["status"] = status;
    renderer.object(StatusCode::CREATED, review)
}

/// Serializes a user as an `authentication.k8s.io` `UserInfo`.
pub fn user_body(user: &UserInfo) -> Value {
    let mut body = json!({"username": user.name});
    if !user.uid.is_empty() {
        body["uid"] = user.uid.clone().into();
    }
    if !user.groups.is_empty() {
        body["groups"] = json!(user.groups);
    }
    if !user.extra.is_empty() {
        body["extra"] = json!(user.extra);
    }
    body
}

async fn token(core: &Core, review: &Value) -> Result<Value, Failure> {
    let token = review.pointer("/spec/token").and_then(Value::as_str).unwrap_or_default();
    if token.is_empty() {
        return Err(Status::bad_request("token is required for TokenReview in authentication").into());
    }

    let audiences = string_vec_at(review, "/spec/audiences");
    let authenticated = match core.authenticator.review_token(token, &audiences) {
        Ok(authenticated) => Some(authenticated),
        Err(error) => crate::chain::external_tokens::authenticate(core, &error, token, &audiences).await,
    };
    Ok(match authenticated {
        Some((user, audiences)) => {
            let mut status = json!({"authenticated": true, "user": user_body(&user)});
            if !audiences.is_empty() {
                status["audiences"] = json!(audiences);
            }
            status
        }
        None => json!({"error": "invalid bearer token", "user": {}}),
    })
}

fn subject(review: &Value) -> UserInfo {
    let text = |pointer: &str| review.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    let extra = review.pointer("/spec/extra").and_then(Value::as_object).into_iter().flatten();
    UserInfo {
        name: text("/spec/user"),
        uid: text("/spec/uid"),
        groups: string_vec_at(review, "/spec/groups"),
        extra: extra.map(|(key, values)| (key.clone(), string_vec_at(values, ""))).collect(),
    }
}

fn rules(core: &Core, user: &UserInfo, namespace: &str) -> Value {
    let mut rules = core.authorizers.rbac.read(|rbac| rbac.rules_for(user, namespace));
    if user.groups.iter().any(|group| group == "system:masters") {
        rules.extend(auth::rbac::all_permissions());
    }

    let mut resource_rules = Vec::new();
    let mut path_rules = Vec::new();
    for rule in rules {
        if let Some(urls) = rule.non_resource_urls.filter(|urls| !urls.is_empty()) {
            path_rules.push(json!({"verbs": rule.verbs, "nonResourceURLs": urls}));
        }
        if let Some(resources) = rule.resources.filter(|resources| !resources.is_empty()) {
            let mut resource_rule = json!({"verbs": rule.verbs, "apiGroups": rule.api_groups, "resources": resources});
            if let Some(names) = rule.resource_names {
                resource_rule["resourceNames"] = names.into();
            }
            resource_rules.push(resource_rule);
        }
    }

    let incomplete = core.config.plugins.authorizers().has_webhooks();
    let mut status = json!({"resourceRules": resource_rules, "nonResourceRules": path_rules, "incomplete": incomplete});
    if incomplete {
        status["evaluationError"] = "webhook authorizer does not support user rule resolution".into();
    }
    status
}

/// Serves `componentstatuses`, which is deprecated but still used by `kubectl get cs`.
fn component_statuses(core: &Arc<Core>, context: &Context, resource: &Arc<Resource>) -> HandlerResult {
    let renderer = Renderer::negotiate(core, context, resource)?;
    let status = |name: &str| {
        json!({
            "kind": "ComponentStatus", "apiVersion": "v1", "metadata": {"name": name},
            "conditions": [{"type": "Healthy", "status": "True", "message": "ok"}],
        })
    };

    let names = ["controller-manager", "etcd-0", "scheduler"];
    if context.info.verb == "get" {
        let name = &context.info.name;
        if !names.contains(&name.as_str()) {
            return Err(fail::not_found("", "componentstatuses", name).into());
        }
        return renderer.object(StatusCode::OK, status(name));
    }

    let items: Vec<Value> = names.iter().map(|name| status(name)).collect();
    renderer.objects(items)
}
