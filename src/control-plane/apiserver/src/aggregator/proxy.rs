//! Proxying and discovery requests to extension API servers.

use std::sync::Arc;

use apimachinery::{budget::BODY_BYTES_MAX, json::str_field, status::Status};
use auth::UserInfo;
use axum::body::Body;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use rustls::ClientConfig;
use serde_json::Value;

use super::ApiService;
use crate::{
    core::Core,
    endpoints::{Context, Failure, HandlerResult},
    keys, query,
    subresources::{self, Backend},
    webhooks::{self, CaBundleError},
};

/// Reason and message of an `Available=False` condition, as kube-aggregator sets them.
type Unavailable = (&'static str, String);

/// A discovery request that yielded no document.
#[derive(Debug, thiserror::Error)]
enum DiscoveryError {
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error(transparent)]
    Send(#[from] Failure),
    #[error(transparent)]
    Body(axum::BoxError),
    #[error("bad status: {0}")]
    Status(StatusCode),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Proxies a client's request to the extension server of `service`.
///
/// # Errors
/// Returns 503 if the server is unreachable, and at once if it failed its last check.
pub async fn forward(
    core: &Core,
    context: &Context,
    service: &ApiService,
    mut request: Request<Body>,
) -> HandlerResult {
    if !service.is_available {
        return Err(Box::new(Status::service_unavailable("service unavailable")));
    }

    set_identity_headers(&context.user, request.headers_mut())?;
    let uri = context.uri.path_and_query().cloned().map(http::Uri::from).unwrap_or_default();
    subresources::forward(request, uri, |outgoing| send(core, service, outgoing)).await
}

/// Fetches the server's `APIResourceList` and the URL of its OpenAPI document.
pub(super) async fn discover(core: &Core, service: &ApiService) -> Result<(Value, Option<String>), Unavailable> {
    let path = format!("/apis/{}/{}", service.group, service.version);
    let (namespace, name) = service_ref(service);
    let services = core.cacher.resource("", "services");
    if services.is_none_or(|services| services.get(&keys::object(namespace, name)).is_none()) {
        return Err(("ServiceNotFound", format!("service/{name} in {namespace:?} is not present")));
    }
    backend(core, service).map_err(|status| ("MissingEndpoints", status.message))?;
    let list = get_json(core, service, &path).await;
    let failed = |error| ("FailedDiscoveryCheck", format!("failing or missing response from {path}: {error}"));
    Ok((list.map_err(failed)?, openapi_url(core, service).await))
}

/// Fetches the URL of the server's OpenAPI v3 document. The URL changes whenever the document does.
async fn openapi_url(core: &Core, service: &ApiService) -> Option<String> {
    let index = get_json(core, service, "/openapi/v3").await.ok()?;
    let version = format!("apis/{}/{}", service.group, service.version);
    index["paths"][version]["serverRelativeURL"].as_str().map(str::to_owned)
}

/// Sends a GET as `system:kube-aggregator` and parses the JSON response.
async fn get_json(core: &Core, service: &ApiService, path: &str) -> Result<Value, DiscoveryError> {
    let mut request = Request::get(path).header(header::ACCEPT, "application/json").body(Body::empty())?;

    let aggregator = UserInfo {
        name: "system:kube-aggregator".to_owned(),
        groups: vec!["system:masters".to_owned()],
        ..UserInfo::default()
    };
    set_identity_headers(&aggregator, request.headers_mut())?;

    let response = send(core, service, request).await?;
    let code = response.status();
    let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await.map_err(DiscoveryError::Body)?;
    if !code.is_success() {
        return Err(DiscoveryError::Status(code));
    }
    Ok(serde_json::from_slice(&body.to_bytes())?)
}

fn service_ref(service: &ApiService) -> (&str, &str) {
    let text = |field: &str| service.spec["service"][field].as_str().unwrap_or_default();
    (text("namespace"), text("name"))
}

fn backend(core: &Core, service: &ApiService) -> Result<Backend, Failure> {
    let (namespace, name) = service_ref(service);
    let port = service.spec["service"]["port"].as_u64().unwrap_or(443);
    subresources::backend(core, namespace, name, &port.to_string())
}

async fn send(core: &Core, service: &ApiService, request: Request<Body>) -> Result<Response<Incoming>, Failure> {
    let tls = tls(core, &service.spec).map_err(|error| Box::new(Status::service_unavailable(error.to_string())))?;
    let (namespace, name) = service_ref(service);
    let name = format!("{name}.{namespace}.svc");
    subresources::send(core, &backend(core, service)?, Some((name, Arc::new(tls))), request).await
}

/// Builds the TLS configuration: server verification as in `spec`, and the front-proxy client certificate.
fn tls(core: &Core, spec: &Value) -> Result<ClientConfig, CaBundleError> {
    let builder = if spec["insecureSkipTLSVerify"] == true {
        net_utils::tls::client_config(net_utils::tls::insecure_verifier())
    } else {
        webhooks::roots(str_field(spec, "caBundle"))?.client_config()
    };
    Ok(match &core.config.front_proxy {
        Some(resolver) => builder.with_client_cert_resolver(resolver.clone()),
        None => builder.with_no_client_auth(),
    })
}

/// Sets the `X-Remote-*` headers for `user`, after removing any identity headers that the client sent.
fn set_identity_headers(user: &UserInfo, headers: &mut HeaderMap) -> Result<(), Failure> {
    let is_identity =
        |name: &&HeaderName| ["x-remote-", "impersonate-"].iter().any(|prefix| name.as_str().starts_with(prefix));
    let spoofed: Vec<HeaderName> = headers.keys().filter(is_identity).cloned().collect();
    for name in spoofed {
        headers.remove(name);
    }

    let mut add = |name: &str, value: &str| -> Result<(), Failure> {
        let invalid = |error: http::Error| Box::new(Status::internal(format!("failed to set header {name}: {error}")));
        let header = HeaderName::from_bytes(name.as_bytes()).map_err(|error| invalid(error.into()))?;
        headers.append(header, HeaderValue::from_bytes(value.as_bytes()).map_err(|error| invalid(error.into()))?);
        Ok(())
    };
    add("x-remote-user", &user.name)?;
    if !user.uid.is_empty() {
        add("x-remote-uid", &user.uid)?;
    }

    for group in &user.groups {
        add("x-remote-group", group)?;
    }

    for (key, values) in &user.extra {
        for value in values {
            add(&format!("x-remote-extra-{}", query::encode(key)), value)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_identity_headers_are_replaced() {
        let mut headers = HeaderMap::new();
        for name in ["x-remote-user", "x-remote-group", "x-remote-extra-a", "impersonate-user", "accept"] {
            headers.append(name, HeaderValue::from_static("root"));
        }

        let user = UserInfo {
            name: "jane".into(),
            groups: vec!["a".into(), "b".into()],
            extra: [("example.test/Key".to_owned(), vec!["v".to_owned()])].into(),
            ..UserInfo::default()
        };
        set_identity_headers(&user, &mut headers).unwrap();
        let mut actual: Vec<String> =
            headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
        actual.sort();

        let expected = [
            "accept: root",
            "x-remote-extra-example.test%2fkey: v",
            "x-remote-group: a",
            "x-remote-group: b",
            "x-remote-user: jane",
        ];
        assert_eq!(actual, expected);
    }
}
