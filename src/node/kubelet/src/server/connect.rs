//! The kubelet's entry point for the tunnel between nodes, which shares its port and certificates. This module
//! authorizes tunnel requests, and the [`TunnelHandler`] implements them.

use axum::{
    http::{Method, Request},
    response::{IntoResponse, Response},
};

use super::{handlers::deny, tls::Caller};
use crate::config::TunnelHandler;

const PATH_PREFIX: &str = "/tunnel/";

pub(super) fn is_tunnel_request<B>(request: &Request<B>) -> bool {
    request.method() == Method::CONNECT || request.uri().path().starts_with(PATH_PREFIX)
}

/// Admits only nodes, the API server and administrators. RBAC cannot grant access to the tunnel.
pub(super) async fn connect(tunnel: &TunnelHandler, caller: &Caller, request: Request<()>) -> Response {
    let node = caller.node_name();
    if node.is_none() && !caller.is_trusted() {
        return deny(caller, &request.uri().to_string());
    }

    tunnel(node.map(str::to_owned), request).await.into_response()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::{body::to_bytes, http::StatusCode};
    use futures::FutureExt;

    use super::*;

    /// Returns the node name that the handler received, or the status of the rejection.
    async fn admit(name: &str, group: &str) -> Result<String, StatusCode> {
        let caller = Caller { name: name.to_owned(), groups: vec![group.to_owned()] };
        let handler: TunnelHandler = Arc::new(|node, _| async { Response::new(node.unwrap_or_default()) }.boxed());
        let request = Request::connect("127.64.0.5:80").body(()).expect("a request");

        let response = connect(&handler, &caller, request).await;
        if response.status() != StatusCode::OK {
            return Err(response.status());
        }
        Ok(String::from_utf8_lossy(&to_bytes(response.into_body(), 100).await.expect("a body")).into_owned())
    }

    #[tokio::test]
    async fn only_nodes_and_api_server_may_connect() {
        assert_eq!(admit("system:node:n2", "system:nodes").await.as_deref(), Ok("n2"));
        assert_eq!(admit("kube-apiserver-kubelet-client", "").await.as_deref(), Ok(""));
        assert_eq!(admit("system:node:n2", "people").await, Err(StatusCode::FORBIDDEN));
        assert_eq!(admit("jane", "system:nodes").await, Err(StatusCode::FORBIDDEN));
        assert_eq!(admit("", "").await, Err(StatusCode::UNAUTHORIZED));
    }
}
