//! The gRPC channel of the CRI clients, with a span for each call and a hook for metrics.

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
use tracing::Instrument;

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
        let observer = self.observer.clone();
        let uri = request.uri().clone();
        let span = tracing::debug_span!("cri_call", method = method(&uri));
        let started_at = Instant::now();
        let response = self.channel.call(request);

        let call = async move {
            let response = response.await;
            // A call that fails has no message, so its status is in the headers instead of the trailers.
            let status = response.as_ref().map(|response| response.headers().get("grpc-status"));
            let failed = !status.is_ok_and(|status| status.is_none_or(|status| status == "0"));
            tracing::debug!(elapsed = ?started_at.elapsed(), failed, "CRI call finished");
            if let Some(observer) = observer {
                observer.observe(method(&uri), started_at.elapsed(), failed);
            }
            response
        };
        Box::pin(call.instrument(span))
    }
}

/// Returns the gRPC method of a request, such as `RunPodSandbox`.
pub(crate) fn method(uri: &http::Uri) -> &str {
    uri.path().rsplit('/').next().unwrap_or_default()
}
