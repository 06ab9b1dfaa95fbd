//! In-process API client: a tower service that carries an identity and bypasses sockets and TLS.

use std::{
    convert::Infallible,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use auth::UserInfo;
use axum::body::Body;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, header};
use tokio::time::Instant;
use tower::{BoxError, Service};

use crate::{chain, core::Core, serve::Mounts};

/// Sends requests to the API server as a fixed user. Pass it to `kube::Client::new(service, "default")`.
#[derive(Clone, Debug)]
pub struct InProcess {
    core: Arc<Core>,
    mounts: Mounts,
    user: UserInfo,
    agent: HeaderValue,
}

impl InProcess {
    pub(crate) fn new(core: Arc<Core>, user: UserInfo) -> Self {
        let agent = HeaderValue::from_str(&format!("{}/coracle", agent(&user.name)));
        Self { core, mounts: Mounts::default(), user, agent: agent.unwrap_or(HeaderValue::from_static("coracle")) }
    }

    pub(crate) fn with_mounts(self, mounts: Mounts) -> Self {
        Self { mounts, ..self }
    }
}

/// Returns the user agent, and so the default field manager, of an identity. All controllers share one name, as
/// upstream.
fn agent(user: &str) -> &str {
    if user.starts_with("system:serviceaccount:kube-system:") {
        return "kube-controller-manager";
    }
    user.strip_prefix("system:node:").map_or_else(|| user.rsplit(':').next().unwrap_or(user), |_| "kubelet")
}

impl<B> Service<Request<B>> for InProcess
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(self.user.clone());
        request.headers_mut().entry(header::USER_AGENT).or_insert_with(|| self.agent.clone());
        let core = self.core.clone();
        if let Some(mount) = self.mounts.find(request.uri().path()) {
            return Box::pin(async move { Ok(mount.handle(&core, request).await) });
        }

        Box::pin(async move {
            let method = request.method().clone();
            let started = Instant::now();
            let response = chain::handle(core.clone(), request).await;
            core.metrics.clients.record(method.as_str(), Some(response.status().as_u16()), started.elapsed());
            Ok(response)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_agent_matches_upstream_component() {
        assert_eq!(agent("system:kube-scheduler"), "kube-scheduler");
        assert_eq!(agent("system:serviceaccount:kube-system:job-controller"), "kube-controller-manager");
        assert_eq!(agent("system:node:a"), "kubelet");
        assert_eq!(agent("kubernetes-admin"), "kubernetes-admin");
    }
}
