//! The gRPC channel of the CRI clients, with a hook for metrics.

use std::{
    fmt::Debug,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use tonic::{
    body::Body,
    codegen::{BoxFuture, http},
    transport::{Channel, Error},
};
use tower::Service;

/// Receives the outcome of each CRI call.
pub trait CallObserver: Debug + Send + Sync {
    /// Records a call of `method`, such as `RunPodSandbox`. A stream counts until its response headers.
    fn observe(&self, method: &str, elapsed: Duration, failed: bool);
}

/// A [`Channel`] that reports its calls.
#[derive(Debug, Clone)]
pub struct Transport {
    pub(crate) channel: Channel,
    pub(crate) observer: Option<Arc<dyn CallObserver>>,
}

impl Service<http::Request<Body>> for Transport {
    type Response = http::Response<Body>;
    type Error = Error;
    type Future = BoxFuture<Self::Response, Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (observer, uri, started_at) = (self.observer.clone(), request.uri().clone(), Instant::now());
        let response = self.channel.call(request);

        Box::pin(async move {
            let response = response.await;
            if let Some(observer) = observer {
                // A call that fails has no message, so its status is in the headers instead of the trailers.
                let status = response.as_ref().map(|response| response.headers().get("grpc-status"));
                let succeeded = status.is_ok_and(|status| status.is_none_or(|status| status == "0"));
                observer.observe(uri.path().rsplit('/').next().unwrap_or_default(), started_at.elapsed(), !succeeded);
            }
            response
        })
    }
}
