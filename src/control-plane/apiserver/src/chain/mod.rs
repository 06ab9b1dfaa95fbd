//! The handler chain: the filters that every request passes, in kube-apiserver's order, before it reaches an endpoint.
//!
//! ```text
//! panic guard ► request info ► timeout ► authentication ► impersonation ► flow control ► authorization ► endpoint
//! ```
//!
//! In-process clients pass their identity as a request extension. They skip authentication and flow control;
//! authorization and metrics apply as usual.

pub mod authorize;
pub mod external_tokens;
pub mod impersonate;
pub mod node_graph;
pub mod request_info;
mod timeout;

use std::{panic::AssertUnwindSafe, pin::pin, sync::Arc};

use apimachinery::status::Status;
use auth::{Attributes, AuthError, Decision, UserInfo};
use axum::body::Body;
use component_base::Entropy;
use futures::FutureExt;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header, request::Parts};
use tokio::time::Instant;
use tracing::{Instrument, Span, field};

pub use self::request_info::RequestInfo;
use crate::{
    audit, connection_trust,
    core::Core,
    endpoints::{self, Context, Warnings},
    fail,
    flow_control::Permit,
    metrics::{self, RequestLabels, Terminated},
    pretty, respond,
};

/// Header that correlates a request and its response across logs.
pub(crate) const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// Request extension holding the connection's client certificate, in DER.
#[derive(Debug, Clone)]
pub struct PeerCertificate(pub Arc<[u8]>);

/// Handles one API request.
pub async fn handle(core: Arc<Core>, request: Request<Body>) -> Response<Body> {
    match core.config.audit.clone() {
        Some(auditor) => Box::pin(auditor.record(request, |request| serve(core, request))).await,
        None => serve(core, request).await,
    }
}

async fn serve(core: Arc<Core>, request: Request<Body>) -> Response<Body> {
    let info = RequestInfo::parse(request.method(), request.uri());
    let pretty_print = pretty::is_requested(&request);
    let prefers_protobuf = endpoints::negotiate::prefers_protobuf(request.headers());
    let warnings = Warnings::default();
    let id = request_id(&*core.entropy, request.headers());
    let started = Instant::now();
    let labels = RequestLabels::new(&info, request.uri(), request.headers());
    let span = request_span(&info);
    let mut permit = None;
    let (result, timing) = {
        // Pinned first, so that the combinators hold a pointer instead of moving the future.
        let handler = pin!(with_timeout(&core, info, request, warnings.clone(), &span, &mut permit));
        metrics::measure(AssertUnwindSafe(handler.instrument(span.clone())).catch_unwind()).await
    };
    let mut response = result.unwrap_or_else(|_| {
        audit::panicked();
        let text = "This request caused apiserver to panic. Look in the logs for details.\n";
        respond::text(StatusCode::INTERNAL_SERVER_ERROR, text)
    });
    if prefers_protobuf {
        response = endpoints::protobuf::transcode_error(response).await;
    }
    if pretty_print {
        response = pretty::print(response).await;
    }
    if let Some(permit) = permit {
        response = permit.finish(response);
    }

    for warning in warnings.take() {
        if let Ok(value) = HeaderValue::try_from(format!("299 - {}", quoted(&warning)).into_bytes()) {
            response.headers_mut().append(header::WARNING, value);
        }
    }

    response.headers_mut().insert(AUDIT_ID, id);
    response.headers_mut().entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache, private"));
    core.metrics.record_request(&core, labels, &response, started.elapsed(), &timing);
    response
}

/// Creates the span of a request. `user` is recorded after authentication and impersonation.
///
/// The URI is left out because query strings and proxied paths can contain secrets.
fn request_span(info: &RequestInfo) -> Span {
    // Recorded as `&str` rather than with `%`, so that control characters from the path are escaped in the log.
    fn non_empty(value: &str) -> Option<&str> {
        (!value.is_empty()).then_some(value)
    }

    tracing::info_span!(
        "request",
        verb = non_empty(&info.verb),
        resource = non_empty(&info.resource),
        subresource = non_empty(&info.subresource),
        namespace = non_empty(&info.namespace),
        name = non_empty(&info.name),
        user = field::Empty,
    )
}

/// Returns the client's `Audit-ID`, or generates one.
pub(crate) fn request_id(entropy: &dyn Entropy, headers: &HeaderMap) -> HeaderValue {
    let new = || HeaderValue::from_str(&entropy.uuid()).expect("a UUID is a valid header value");
    headers.get(AUDIT_ID).filter(|id| !id.is_empty()).cloned().unwrap_or_else(new)
}

async fn with_timeout(
    core: &Arc<Core>,
    info: RequestInfo,
    request: Request<Body>,
    warnings: Warnings,
    span: &Span,
    permit: &mut Option<Permit>,
) -> Response<Body> {
    let limit = (!info.is_long_running(request.uri())).then(|| timeout::of_request(request.uri()));
    let limit = match limit.transpose() {
        Ok(limit) => limit,
        Err(status) => return respond::status(&status),
    };

    let handler = pin!(filter_and_route(core, info, request, warnings, span, permit));
    let Some(limit) = limit else { return into_response(handler.await) };
    match tokio::time::timeout(limit, handler).await {
        Ok(result) => into_response(result),
        Err(_) => {
            let mut response = respond::status(&timeout::exceeded(limit));
            response.extensions_mut().insert(Terminated);
            response
        }
    }
}

fn into_response(result: Result<Response<Body>, Box<Status>>) -> Response<Body> {
    result.unwrap_or_else(|status| respond::status(&status))
}

/// Leaves the seats of the request in `permit`, because they are held until the final response has been sent.
async fn filter_and_route(
    core: &Arc<Core>,
    info: RequestInfo,
    request: Request<Body>,
    warnings: Warnings,
    span: &Span,
    permit: &mut Option<Permit>,
) -> Result<Response<Body>, Box<Status>> {
    let (mut head, body) = request.into_parts();
    let is_in_process = head.extensions.get::<UserInfo>().is_some();
    let user = identify(core, &info, &mut head).await?;
    let request = Request::from_parts(head, body);
    span.record("user", user.name.as_str());

    if !is_in_process {
        match core.flow_control.admit(&core.cacher, &info, request.uri(), &user).await {
            Ok(admitted) => *permit = admitted,
            Err(rejection) => return Ok(*rejection),
        }
    }

    authorize_and_route(core, info, user, request, warnings).await
}

async fn authorize_and_route(
    core: &Arc<Core>,
    info: RequestInfo,
    user: UserInfo,
    request: Request<Body>,
    warnings: Warnings,
) -> Result<Response<Body>, Box<Status>> {
    if info.is_resource {
        // If the local replica of the store is not serving, the watch cache may be just as wrong.
        core.store.check_serving().map_err(|error| fail::store(&error))?;
    }

    check_permission(core, &attributes(&info, &user)).await?;

    let context = Context { info, user, uri: request.uri().clone(), headers: request.headers().clone(), warnings };
    endpoints::route(core, context, request).await
}

/// Authenticates a request, removes its credentials, and applies impersonation.
pub(crate) async fn identify(core: &Core, info: &RequestInfo, request: &mut Parts) -> Result<UserInfo, Box<Status>> {
    let user = match request.extensions.remove::<UserInfo>() {
        Some(user) => user,
        None => match authenticate(core, request) {
            Ok(user) => user,
            Err(error) => Box::pin(authenticate_further(core, info, request, error)).await?,
        },
    };
    audit::authenticated(info, Some(&user));

    connection_trust::record_user(&mut request.extensions, &user);

    // Credentials are not needed past this point and must not leak into proxied requests.
    strip_token(&mut request.headers);
    if core.config.plugins.authorizers().has_webhooks() {
        let headers = &request.headers;
        let check = |require: impersonate::Require<'_>| {
            impersonate::impersonate(headers, user.clone(), &|user| attributes(info, user), require)
        };
        return Box::pin(authorize::without_blocking(core, check)).await;
    }
    let require = |requested: &Attributes| authorize::require(core, requested);
    impersonate::impersonate(&request.headers, user, &|user| attributes(info, user), &require)
}

/// Authorizes a request. A denial reflects every acknowledged write.
pub(crate) async fn check_permission(core: &Core, requested: &Attributes) -> Result<(), Box<Status>> {
    let mut evaluation = core.authorizers.start();
    let mut decision = core.authorizers.decide_async(requested, &mut evaluation).await;
    if !matches!(decision, Decision::Allow(_)) {
        // The permission may have been granted by an acknowledged write that the cache has not applied yet.
        core.cacher.sync().await?;
        decision = core.authorizers.decide_async(requested, &mut evaluation).await;
    }

    audit::authorized(&decision);
    authorize::into_result(requested, decision)
}

/// Continues after the built-in authenticator failed with `error`: with the external ones, then with a current cache.
async fn authenticate_further(
    core: &Core,
    info: &RequestInfo,
    request: &Parts,
    error: AuthError,
) -> Result<UserInfo, Box<Status>> {
    let token = bearer(&request.headers).unwrap_or_default();
    if let Some((user, _)) = external_tokens::authenticate(core, &error, &token, &[]).await {
        return Ok(user);
    }

    core.cacher.sync().await?;
    let result = authenticate(core, request);
    if result.is_err() {
        audit::authenticated(info, None);
    }
    result.map_err(unauthorized)
}

/// Logs the cause and returns a bare 401. Join failures are warnings, so that operators can see why a node cannot join.
fn unauthorized(error: AuthError) -> Box<Status> {
    match error {
        AuthError::Join { .. } | AuthError::NotAToken(_) => {
            tracing::warn!(%error, "failed to authenticate joining node")
        }
        _ => tracing::debug!(%error, "failed to authenticate request"),
    }
    Status::unauthorized().into()
}

fn authenticate(core: &Core, request: &Parts) -> Result<UserInfo, AuthError> {
    let certificate = request.extensions.get::<PeerCertificate>().map(|certificate| &*certificate.0);
    let bearer = bearer(&request.headers);
    let user = core.authenticator.authenticate(certificate, bearer.as_deref())?;
    if user.is_none() && !core.config.plugins.authentication().allows_anonymous(request.uri.path()) {
        return Err(AuthError::Anonymous);
    }
    Ok(user.unwrap_or_else(|| UserInfo {
        name: "system:anonymous".into(),
        groups: vec!["system:unauthenticated".into()],
        ..UserInfo::default()
    }))
}

/// Prefix of the WebSocket subprotocol that carries a bearer token, for browsers, which cannot set `Authorization`.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

fn strip_token(headers: &mut HeaderMap) {
    headers.remove(header::AUTHORIZATION);
    let lines: Vec<_> =
        headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|line| line.to_str().ok()).collect();
    if !lines.iter().any(|line| line.contains(TOKEN_PROTOCOL)) {
        return;
    }

    let others: Vec<_> = lines.iter().flat_map(|line| line.split(',')).map(str::trim).collect();
    let others =
        others.into_iter().filter(|protocol| !protocol.starts_with(TOKEN_PROTOCOL)).collect::<Vec<_>>().join(", ");
    headers.remove(header::SEC_WEBSOCKET_PROTOCOL);

    // Valid as a header value, since it was taken from one.
    if let Some(others) = HeaderValue::from_str(&others).ok().filter(|others| !others.is_empty()) {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, others);
    }
}

/// Extracts the bearer token from the `Authorization` header or the offered WebSocket subprotocols.
fn bearer(headers: &HeaderMap) -> Option<String> {
    if let Some(value) = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()) {
        let (scheme, token) = value.trim().split_once(' ')?;
        return scheme.eq_ignore_ascii_case("bearer").then(|| token.trim().to_owned());
    }
    let protocols = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let encoded = protocols.split(',').find_map(|protocol| protocol.trim().strip_prefix(TOKEN_PROTOCOL))?;
    let decoded = base64::Engine::decode(&base64::engine::general_purpose::URL_SAFE_NO_PAD, encoded).ok()?;
    String::from_utf8(decoded).ok()
}

/// Builds the authorization attributes of a request.
pub fn attributes(info: &RequestInfo, user: &UserInfo) -> Attributes {
    Attributes {
        user: user.clone(),
        verb: info.verb.clone(),
        api_group: info.group.clone(),
        api_version: info.version.clone(),
        resource: info.resource.clone(),
        // Whoever may deploy an app needs no further role for the guard of its files.
        subresource: if crate::written_files::is_requested(info) { String::new() } else { info.subresource.clone() },
        name: info.name.clone(),
        namespace: info.namespace.clone(),
        field_selector: info.field_selector.clone(),
        label_selector: info.label_selector.clone(),
        path: info.path.clone(),
        resource_request: info.is_resource,
    }
}

/// Formats `text` as the quoted-string of a `Warning` header.
fn quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');

    for character in text.chars() {
        match character {
            '"' | '\\' => {
                out.push('\\');
                out.push(character);
            }
            character if character.is_control() => out.push(' '),
            character => out.push(character),
        }
    }

    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_is_escaped_as_quoted_string() {
        assert_eq!(quoted("unknown field \"spec.x\"\n"), "\"unknown field \\\"spec.x\\\" \"");
    }

    #[test]
    fn bearer_token_comes_from_header_or_websocket_protocol() {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, HeaderValue::from_static("bearer abc"));
        assert_eq!(bearer(&headers).as_deref(), Some("abc"));
        headers.insert(header::AUTHORIZATION, HeaderValue::from_static("Basic abc"));
        assert_eq!(bearer(&headers), None);
        headers.remove(header::AUTHORIZATION);
        let offered = HeaderValue::from_static("v5.channel.k8s.io, base64url.bearer.authorization.k8s.io.YWJj");
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, offered);
        assert_eq!(bearer(&headers).as_deref(), Some("abc"));
        strip_token(&mut headers);
        assert_eq!(headers[header::SEC_WEBSOCKET_PROTOCOL], "v5.channel.k8s.io");
    }
}
