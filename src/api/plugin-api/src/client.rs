//! A gRPC client for a plugin's Unix socket.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use http::uri::PathAndQuery;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::UnixStream;
use tonic::{
    Status, Streaming,
    body::Body,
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
        self.call_at(R::PATH, request, timeout).await
    }

    /// Like [`Self::call`], for another version of the method that has the same messages.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn call_at<R: Request>(
        &self,
        path: &'static str,
        request: R,
        timeout: Duration,
    ) -> Result<R::Response, Status> {
        let mut request = tonic::Request::new(request);
        request.set_timeout(timeout);

        let call =
            async { self.ready().await?.unary(request, PathAndQuery::from_static(path), ProstCodec::default()).await };
        // The channel's own timeout excludes connecting, and is reported as `Cancelled`.
        tokio::select! {
            biased;
            () = tokio::time::sleep(timeout) => Err(Status::deadline_exceeded("context deadline exceeded")),
            response = call => response.map(tonic::Response::into_inner),
        }
    }

    /// Calls a method that streams its response.
    ///
    /// # Errors
    /// Returns the plugin's error.
    pub async fn stream<R: Request>(&self, request: R) -> Result<Streaming<R::Response>, Status> {
        let path = PathAndQuery::from_static(R::PATH);
        let response =
            self.ready().await?.server_streaming(tonic::Request::new(request), path, ProstCodec::default()).await?;
        Ok(response.into_inner())
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc = Grpc::new(self.0.clone());
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc)
    }
}

/// An idle connection, which detects that a plugin has exited without removing its socket.
#[derive(Debug)]
pub struct Connection {
    /// Dropping it would close the connection.
    _sender: http2::SendRequest<Body>,
    connection: http2::Connection<TokioIo<UnixStream>, Body, TokioExecutor>,
}

impl Connection {
    /// Connects to `socket`.
    ///
    /// # Errors
    /// Fails if nothing listens on it.
    pub async fn open(socket: &Path) -> io::Result<Self> {
        let stream = TokioIo::new(UnixStream::connect(socket).await?);
        let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.map_err(io::Error::other)?;
        Ok(Self { _sender: sender, connection })
    }

    /// Waits until the plugin has closed the connection.
    pub async fn closed(mut self) {
        // An error is one of the ways in which a connection ends.
        let _ = (&mut self.connection).await;
    }
}
