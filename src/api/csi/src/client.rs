//! A gRPC client for a plugin's Unix socket.

use std::{path::PathBuf, time::Duration};

use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::{
    Status,
    client::Grpc,
    transport::{Channel, Endpoint, Uri},
};
use tonic_prost::ProstCodec;

use crate::Request;

/// Connects on the first call, and again after the plugin has restarted. Clones share the connection.
#[derive(Debug, Clone)]
pub struct Client(Channel);

impl Client {
    /// Creates a client without connecting.
    pub fn new(socket: PathBuf) -> Self {
        let dial = tower::service_fn(move |_: Uri| {
            let socket = socket.clone();
            async move { UnixStream::connect(socket).await.map(TokioIo::new) }
        });
        // grpc-go sends this authority on Unix sockets.
        Self(Endpoint::from_static("http://localhost").connect_with_connector_lazy(dial))
    }

    /// Calls the request's method. The plugin receives `timeout` as its deadline.
    ///
    /// # Errors
    /// Returns the plugin's error, or `DeadlineExceeded`, after which the operation may still take effect.
    pub async fn call<R: Request>(&self, request: R, timeout: Duration) -> Result<R::Response, Status> {
        let mut request = tonic::Request::new(request);
        request.set_timeout(timeout);

        let mut grpc = Grpc::new(self.0.clone());
        let call = async {
            grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            grpc.unary(request, PathAndQuery::from_static(R::PATH), ProstCodec::default()).await
        };
        // The channel's own timeout excludes connecting, and is reported as `Cancelled`.
        tokio::select! {
            biased;
            () = tokio::time::sleep(timeout) => Err(Status::deadline_exceeded("context deadline exceeded")),
            response = call => response.map(tonic::Response::into_inner),
        }
    }
}
