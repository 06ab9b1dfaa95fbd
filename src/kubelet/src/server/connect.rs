//! HTTP CONNECT tunnels from other nodes to this node's Pods.
//!
//! Pod IPs are loopback addresses, which other hosts cannot dial. They tunnel through the Pod's kubelet instead, which
//! multiplexes thousands of tunnels over one connection.

use std::net::{IpAddr, SocketAddr};

use axum::{
    body::Body,
    http::{Request, StatusCode, uri::Authority},
    response::{IntoResponse, Response},
};
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional;

use super::{handlers::deny, tls::Caller};
use crate::config::DialPod;

/// The header that carries the IP of the client Pod.
const CLIENT_IP_HEADER: &str = "x-forwarded-for";

/// Opens a tunnel to a Pod for an authorized caller.
pub(super) async fn connect<B: Send + 'static>(dial: &DialPod, caller: &Caller, request: Request<B>) -> Response {
    let target = request.uri().authority().map(Authority::as_str).unwrap_or_default();
    if !caller.is_node() && !caller.is_trusted() {
        return deny(caller, target);
    }

    let Ok(pod) = target.parse::<SocketAddr>() else {
        return (StatusCode::BAD_REQUEST, "the CONNECT target must be a pod IP and port").into_response();
    };
    let client =
        request.headers().get(CLIENT_IP_HEADER).and_then(|client| client.to_str().ok()?.parse::<IpAddr>().ok());
    match dial(pod, client).await {
        Ok(mut pod) => {
            tokio::spawn(async move {
                // The client may have disconnected. An error on either side just ends the tunnel.
                if let Ok(client) = hyper::upgrade::on(request).await {
                    let _ = copy_bidirectional(&mut TokioIo::new(client), &mut pod).await;
                }
            });
            Response::new(Body::empty())
        }
        Err(error) => (StatusCode::BAD_GATEWAY, error.to_string()).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use std::{io, sync::Arc};

    use futures::FutureExt;

    use super::*;

    async fn status_for(name: &str, group: &str, target: &str) -> StatusCode {
        let caller = Caller { name: name.to_owned(), groups: vec![group.to_owned()] };
        let failing_dial: DialPod = Arc::new(|_, _| async { Err(io::ErrorKind::ConnectionRefused.into()) }.boxed());
        connect(&failing_dial, &caller, Request::connect(target).body(()).expect("a request")).await.status()
    }

    #[tokio::test]
    async fn only_nodes_and_api_server_may_connect() {
        let pod = "127.64.0.5:80";
        let dialed = StatusCode::BAD_GATEWAY;
        assert_eq!(status_for("system:node:n2", "system:nodes", pod).await, dialed);
        assert_eq!(status_for("kube-apiserver-kubelet-client", "", pod).await, dialed);
        for (name, group) in [("system:node:n2", "people"), ("jane", "system:nodes")] {
            assert_eq!(status_for(name, group, pod).await, StatusCode::FORBIDDEN, "{name}");
        }
        assert_eq!(status_for("", "", pod).await, StatusCode::UNAUTHORIZED);
        assert_eq!(status_for("system:node:n2", "system:nodes", "example.com:80").await, StatusCode::BAD_REQUEST);
    }
}
