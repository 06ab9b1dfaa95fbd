//! Routes that only nodes may use, and that the caller implements. The compile service is one, since this crate does not link wasmtime.

use std::{io, sync::Arc};

use apiserver::ApiServer;
use axum::{Router, body::Body, response::IntoResponse, routing::any};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;

type ResponseFuture = BoxFuture<'static, Response<UnsyncBoxBody<Bytes, io::Error>>>;

/// The handler of all requests below one path.
#[derive(Clone)]
pub struct NodeService {
    path: &'static str,
    handle: Arc<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>,
}

impl NodeService {
    /// Creates a service whose `handle` receives only the requests of authenticated nodes.
    pub fn new(path: &'static str, handle: impl Fn(Request<Body>) -> ResponseFuture + Send + Sync + 'static) -> Self {
        Self { path, handle: Arc::new(handle) }
    }

    pub(crate) fn add_to(self, router: Router, api: ApiServer) -> Router {
        let route = format!("{}/{{*rest}}", self.path);
        router.route(&route, any(move |request| self.clone().serve(api.clone(), request)))
    }

    async fn serve(self, api: ApiServer, request: Request<Body>) -> Response<Body> {
        let (mut head, body) = request.into_parts();
        match api.authenticate(&mut head).await {
            Ok(user) if auth::node::node_name(&user).is_some() => {
                (self.handle)(Request::from_parts(head, body)).await.map(Body::new)
            }
            Ok(_) => (StatusCode::FORBIDDEN, "only nodes may use this endpoint").into_response(),
            Err(status) => (StatusCode::UNAUTHORIZED, status.message).into_response(),
        }
    }
}
