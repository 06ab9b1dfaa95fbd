//! The CRI server, used by the runtime.

use std::{future::Future, os::unix::net::UnixListener as StdListener, path::Path};

use net_utils::unix::{self, SocketError};
use rustix::net::SocketType;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;

use crate::v1::{
    image_service_server::{ImageService, ImageServiceServer},
    runtime_service_server::{RuntimeService, RuntimeServiceServer},
};

/// Matches the client's limit, which fits a list of ten thousand containers.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// The kubelet runs one worker per Pod, and all of them share one connection.
const CONCURRENT_CALLS_MAX: u32 = 16_384;

/// The reason the CRI server failed to start or stopped.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The socket could not be opened.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// The gRPC server failed.
    #[error("failed to serve CRI: {0}")]
    Transport(#[from] tonic::transport::Error),
}

/// Creates an owner-only CRI socket at `path`. Connections queue until it is served.
///
/// # Errors
/// Fails if another process is listening on `path`, or the socket cannot be created.
pub fn bind(path: &Path) -> Result<UnixListener, ServeError> {
    let listener = StdListener::from(unix::listen(path, SocketType::STREAM)?);
    let register = |source| SocketError::Io { action: "register", path: path.to_owned(), source };
    Ok(UnixListener::from_std(listener).map_err(register)?)
}

/// Serves both services at `path` until `stop` resolves and the calls in flight have finished.
///
/// # Errors
/// Fails if the socket cannot be created or the server fails.
pub async fn serve<R: RuntimeService, I: ImageService>(
    path: &Path,
    runtime: R,
    images: I,
    stop: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    serve_on(bind(path)?, runtime, images, stop).await
}

/// Like [`serve`], on a socket from [`bind`].
///
/// # Errors
/// Fails if the gRPC server fails.
pub async fn serve_on<R: RuntimeService, I: ImageService>(
    listener: UnixListener,
    runtime: R,
    images: I,
    stop: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let runtime = RuntimeServiceServer::new(runtime)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let images = ImageServiceServer::new(images)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    Server::builder()
        .trace_fn(|request| tracing::debug_span!("cri_request", method = crate::transport::method(request.uri())))
        .max_concurrent_streams(CONCURRENT_CALLS_MAX)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(8 << 20)
        .add_service(runtime)
        .add_service(images)
        .serve_with_incoming_shutdown(UnixListenerStream::new(listener), stop)
        .await?;

    Ok(())
}
