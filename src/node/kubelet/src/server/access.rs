//! Authentication and authorization for the kubelet API.
//!
//! Administrators and the API server are trusted by their client certificates. Other callers, such as Prometheus with a
//! service account token, are checked through TokenReview and SubjectAccessReview. As upstream, they need access to
//! `nodes/metrics`, `nodes/stats`, `nodes/log`, `nodes/pods` or `nodes/proxy`.

use std::sync::Arc;

use axum::{
    Extension,
    extract::{Request, State},
    http::{HeaderMap, Method, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use k8s_openapi::api::{
    authentication::v1::{TokenReview, TokenReviewSpec, UserInfo},
    authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec},
};
use kube::{Api, Client, api::PostParams};
use net_utils::connections::{Connection, Trust};

use super::{handlers, tls::Caller};

/// Middleware that responds with 401 or 403 unless the caller is authorized.
pub(super) async fn check(
    State(api): State<Arc<handlers::Api>>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    request: Request,
    next: Next,
) -> Response {
    if caller.is_trusted() {
        return next.run(request).await;
    }

    let config = &api.context.config;
    let verb = verb(request.method());
    let subresources = subresources(request.uri().path());
    let token = bearer(request.headers()).map(str::to_owned);
    let denial = async {
        let Some(user) = authenticate(&config.client, caller, token).await? else {
            return Ok(Some((StatusCode::UNAUTHORIZED, "Unauthorized".to_owned())));
        };
        connection.promote(Trust::User);

        for subresource in subresources {
            if authorize(&config.client, &user, verb, &config.node_name, subresource).await? {
                return Ok(None);
            }
        }

        let name = user.username.unwrap_or_default();
        let subresources = subresources.join(" ");
        let message =
            format!("Forbidden (user={name}, verb={verb}, resource=nodes, subresource(s)=[{subresources}])\n");
        Ok::<_, kube::Error>(Some((StatusCode::FORBIDDEN, message)))
    };

    match denial.await {
        Ok(None) => next.run(request).await,
        Ok(Some(denial)) => denial.into_response(),
        Err(error) => {
            let message = format!("failed to check authorization with the API server: {error}\n");
            (StatusCode::INTERNAL_SERVER_ERROR, message).into_response()
        }
    }
}

/// Authenticates the caller by client certificate or bearer token. Returns `None` if neither is valid.
async fn authenticate(client: &Client, caller: Caller, token: Option<String>) -> kube::Result<Option<UserInfo>> {
    if !caller.name.is_empty() {
        return Ok(Some(UserInfo { username: Some(caller.name), groups: Some(caller.groups), ..UserInfo::default() }));
    }
    let Some(token) = token else { return Ok(None) };
    let spec = TokenReviewSpec { token, ..TokenReviewSpec::default() };
    let review = TokenReview { spec, ..TokenReview::default() };
    let response = Api::<TokenReview>::all(client.clone()).create(&PostParams::default(), &review).await?;
    Ok(response.status.filter(|status| status.authenticated == Some(true)).and_then(|status| status.user))
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Returns whether a SubjectAccessReview allows `verb` on a subresource of the node.
async fn authorize(client: &Client, user: &UserInfo, verb: &str, node: &str, subresource: &str) -> kube::Result<bool> {
    let text = |text: &str| Some(text.to_owned());
    let attributes = ResourceAttributes {
        verb: text(verb),
        version: text("v1"),
        resource: text("nodes"),
        subresource: text(subresource),
        name: text(node),
        ..ResourceAttributes::default()
    };

    let UserInfo { username: user, uid, groups, extra } = user.clone();
    let spec = SubjectAccessReviewSpec {
        user,
        uid,
        groups,
        extra,
        resource_attributes: Some(attributes),
        ..SubjectAccessReviewSpec::default()
    };
    let review = SubjectAccessReview { spec, ..SubjectAccessReview::default() };
    let response = Api::<SubjectAccessReview>::all(client.clone()).create(&PostParams::default(), &review).await?;
    Ok(response.status.is_some_and(|status| status.allowed))
}

fn verb(method: &Method) -> &'static str {
    match *method {
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "get",
    }
}

/// Returns the Node subresources for a path. Access to any one of them is sufficient.
fn subresources(path: &str) -> &'static [&'static str] {
    match path.split('/').nth(1).unwrap_or_default() {
        "stats" => &["stats"],
        "metrics" => &["metrics"],
        "logs" => &["log"],
        "pods" | "runningpods" => &["pods", "proxy"],
        _ => &["proxy"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_map_to_node_subresources() {
        for (path, expected) in [
            ("/metrics", "metrics"),
            ("/metrics/resource", "metrics"),
            ("/metricsx", "proxy"),
            ("/stats/summary", "stats"),
            ("/logs/pods/x", "log"),
            ("/pods/", "pods proxy"),
            ("/exec/n/p/c", "proxy"),
            ("/", "proxy"),
        ] {
            assert_eq!(subresources(path).join(" "), expected, "{path}");
        }
    }

    #[test]
    fn bearer_token_is_parsed_from_header() {
        let of = |value: &str| {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().expect("a header"))]);
            bearer(&headers).map(str::to_owned)
        };
        assert_eq!((of("Bearer abc").as_deref(), of("Basic abc"), of("abc")), (Some("abc"), None, None));
    }
}
