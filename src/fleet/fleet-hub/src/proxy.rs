//! Passes a user's request to the API of a site, through its reverse tunnel.
//!
//! The hub authorizes it as `sites/proxy`, with the verb of its method. The site then trusts the hub, and only records the user's name.

use std::sync::Arc;

use apimachinery::status::Status;
use auth::Attributes;
use axum::{
    Json,
    body::Body,
    response::{IntoResponse, Response},
};
use fleet::{
    Site,
    progress::CONFLICT_MESSAGE,
    protocol::{PROXY_PATH, USER_HEADER},
};
use http::{HeaderValue, Method, Request, StatusCode, Version, header, request::Parts};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use k8s_openapi::Resource;
use serde_json::json;

use crate::{Hub, tunnel_name};

pub async fn handle(hub: Arc<Hub>, request: Request<Body>) -> Response {
    forward(&hub, request).await.unwrap_or_else(|Failure { code, message }| {
        let reason = code.canonical_reason().unwrap_or_default().replace(' ', "");
        let status = json!({
            "apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": reason, "message": message, "code": code.as_u16(),
        });
        (code, Json(status)).into_response()
    })
}

struct Failure {
    code: StatusCode,
    message: String,
}

impl From<Box<Status>> for Failure {
    fn from(status: Box<Status>) -> Self {
        let code = u16::try_from(status.code).ok().and_then(|code| StatusCode::from_u16(code).ok());
        Self { code: code.unwrap_or(StatusCode::FORBIDDEN), message: status.message }
    }
}

async fn forward(hub: &Hub, request: Request<Body>) -> Result<Response, Failure> {
    let (mut head, body) = request.into_parts();
    let user = hub.config.api.authenticate(&mut head).await?;
    let invalid = |message: &str| Failure { code: StatusCode::BAD_REQUEST, message: message.to_owned() };
    let (site, target) =
        split(&head).ok_or_else(|| invalid("expected the path /sites/NAME/ and that of a site's API"))?;
    let user_name = HeaderValue::from_bytes(user.name.as_bytes()).map_err(|_| invalid("the user's name is invalid"))?;

    let attributes = Attributes {
        user,
        verb: verb(&head).to_owned(),
        api_group: Site::GROUP.to_owned(),
        api_version: Site::VERSION.to_owned(),
        resource: Site::URL_PATH_SEGMENT.to_owned(),
        subresource: "proxy".to_owned(),
        name: site.clone(),
        resource_request: true,
        ..Attributes::default()
    };
    hub.config.api.authorize(&attributes).await?;

    if hub.cache.subscribe(&site).is_some_and(|site| site.borrow().status.conflict) {
        return Err(Failure { code: StatusCode::CONFLICT, message: format!("site {site}: {CONFLICT_MESSAGE}") });
    }
    let Ok(stream) = hub.config.tunnels.open(&tunnel_name(&site)).await else { return Err(explain(hub, &site).await) };
    let broken = |error: hyper::Error| Failure {
        code: StatusCode::BAD_GATEWAY,
        message: format!("failed to reach site {site}: {error}"),
    };
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
    let tasks = hub.config.tasks.isolated();
    tasks.spawn("site-request", async move {
        // The response or its body has the error.
        let _ = connection.with_upgrades().await;
    });

    // The hub has applied the impersonation.
    let impersonation: Vec<_> =
        head.headers.keys().filter(|name| name.as_str().starts_with("impersonate-")).cloned().collect();
    for name in impersonation.into_iter().chain([header::COOKIE]) {
        head.headers.remove(name);
    }
    head.headers.insert(USER_HEADER, user_name);
    head.headers.insert(header::HOST, HeaderValue::from_static("kubernetes"));
    head.uri = target;
    head.version = Version::HTTP_11;
    let mut request = Request::from_parts(head, body);
    let user_upgrade = hyper::upgrade::on(&mut request);

    let mut response = sender.send_request(request).await.map_err(broken)?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let site_upgrade = hyper::upgrade::on(&mut response);
        tasks.spawn("site-stream", async move {
            if let Ok((user, site)) = tokio::try_join!(user_upgrade, site_upgrade) {
                // Either end sees that the other has failed.
                let _ = net_utils::relay(TokioIo::new(user), TokioIo::new(site)).await;
            }
        });
    }

    // A stolen site must not run scripts in the hub's origin, or send a client with its credentials elsewhere.
    if response.status().is_redirection() {
        response.headers_mut().remove(header::LOCATION);
    }
    response.headers_mut().remove(header::SET_COOKIE);
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    Ok(response.map(Body::new))
}

/// Returns the name of the site, and the URI for its API.
fn split(head: &Parts) -> Option<(String, http::Uri)> {
    let rest = head.uri.path_and_query()?.as_str().strip_prefix(PROXY_PATH)?.strip_prefix('/')?;
    let (site, target) = rest.split_at(rest.find('/')?);
    (!site.is_empty() && !site.contains(['?', '%'])).then_some((site.to_owned(), target.parse().ok()?))
}

fn verb(head: &Parts) -> &'static str {
    match head.method {
        // A WebSocket for exec starts with GET.
        Method::GET | Method::HEAD if !head.headers.contains_key(header::UPGRADE) => "get",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "create",
    }
}

/// Returns the reason that a site has no tunnel.
async fn explain(hub: &Hub, name: &str) -> Failure {
    let (code, problem) = match hub.api().get_opt(name).await {
        Ok(None) => (StatusCode::BAD_GATEWAY, "does not exist; `kubectl get sites` lists the sites"),
        Ok(Some(site)) if site.status.connected => {
            (StatusCode::FORBIDDEN, "does not allow access, or has just lost its link; it needs --hub-access")
        }
        _ => (StatusCode::BAD_GATEWAY, "is not connected"),
    };
    Failure { code, message: format!("site {name} {problem}") }
}
