//! Accepts the [reverse tunnels](reverse_tunnel) of nodes.
//!
//! The request bypasses the handler chain, because it never ends. A tunnel gives its node no access, and the kubelet at its end must
//! still present the node's certificate.

use std::sync::Arc;

use axum::body::Body;
use http::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;

use crate::{
    chain::{self, RequestInfo},
    core::Core,
    respond,
};

pub fn is_tunnel_request<B>(request: &Request<B>) -> bool {
    request.method() == Method::CONNECT && request.uri().authority().is_some_and(|it| it == reverse_tunnel::AUTHORITY)
}

pub async fn accept(core: &Arc<Core>, request: Request<Body>) -> Response<Body> {
    let (mut head, _) = request.into_parts();
    let user = match chain::identify(core, &RequestInfo::parse(&head.method, &head.uri), &mut head).await {
        Ok(user) if auth::node::node_name(&user).is_some() => user,
        Ok(_) => return respond::text(StatusCode::FORBIDDEN, "only nodes may open a tunnel"),
        Err(status) => return respond::status(&status),
    };

    let tunnels = core.config.tunnels.clone();
    let upgrade = hyper::upgrade::on(Request::from_parts(head, ()));
    core.tasks.isolated().spawn("reverse-tunnel", async move {
        let registered = async { tunnels.register(&user.name, Box::new(TokioIo::new(upgrade.await?))).await };
        if let Err(error) = registered.await {
            tracing::debug!(user = user.name, %error, "a reverse tunnel failed");
        }
    });
    Response::default()
}
