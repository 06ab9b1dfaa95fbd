//! Forwards a request to the API server.

use axum::{
    Json,
    body::{Body, Bytes},
    extract::State,
    response::{IntoResponse, Response},
};
use component_base::errors::causes;
use http::{HeaderMap, Method, Request, StatusCode, Uri, header};
use kube::Client;
use serde_json::json;

/// Forwards only the method, the target, the body and its type. The browser's other headers could impersonate a user.
///
/// Pods and kubelets control some responses through the `proxy` subresources, so only the status and the body are returned,
/// under a type that a browser does not render.
pub async fn forward(
    State(client): State<Client>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let mut request = Request::new(kube::client::Body::from(body));
    *request.method_mut() = method;
    if let Some(content_type) = headers.get(header::CONTENT_TYPE) {
        request.headers_mut().insert(header::CONTENT_TYPE, content_type.clone());
    }
    send(&client, request, &uri).await
}

/// Sends `request` to the path and query of `uri`. If the API server is unreachable, the response is a 502.
pub async fn send(client: &Client, mut request: Request<kube::client::Body>, uri: &Uri) -> Response {
    *request.uri_mut() = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();

    match client.send(request).await {
        Ok(response) => {
            let headers =
                [(header::CONTENT_TYPE, "application/octet-stream"), (header::CONTENT_DISPOSITION, "attachment")];
            (response.status(), headers, Body::new(response.into_body())).into_response()
        }
        Err(error) => {
            let cause = causes(&error).last().map(ToString::to_string).unwrap_or_default();
            failure(StatusCode::BAD_GATEWAY, &format!("failed to reach the API server: {cause}"))
        }
    }
}

/// Builds an error in the format of the API server's.
pub fn failure(code: StatusCode, message: &str) -> Response {
    (code, Json(json!({"kind": "Status", "status": "Failure", "code": code.as_u16(), "message": message})))
        .into_response()
}
