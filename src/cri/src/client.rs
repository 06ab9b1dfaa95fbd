//! The CRI client, used by the kubelet.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::{Endpoint, Uri};

use crate::{
    transport::{CallObserver, Transport},
    v1::{image_service_client::ImageServiceClient, runtime_service_client::RuntimeServiceClient},
};

/// The prefix of this client's `user-agent` header.
pub const USER_AGENT: &str = "coracle";
/// Listing ten thousand containers with their annotations takes tens of megabytes.
const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// Clients for both CRI services of one runtime. Cloning is cheap, and all clones share one connection.
#[derive(Debug, Clone)]
pub struct Clients {
    /// The `RuntimeService`: sandboxes and containers.
    pub runtime: RuntimeServiceClient<Transport>,
    /// The `ImageService`.
    pub images: ImageServiceClient<Transport>,
}

/// Creates clients for the runtime socket at `path`.
///
/// The channel connects on the first call and reconnects after a failure, so a runtime restart only fails the calls in
/// flight.
pub fn connect(path: impl Into<PathBuf>) -> Clients {
    connect_observed(path, None)
}

/// Like [`connect`], and reports each call to `observer`.
pub fn connect_observed(path: impl Into<PathBuf>, observer: Option<Arc<dyn CallObserver>>) -> Clients {
    let path = path.into();
    // The address is never resolved: the connector below ignores it.
    let channel = Endpoint::from_static("http://runtime.invalid")
        .user_agent(USER_AGENT)
        .expect("the user agent is a valid header value")
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(8 << 20)
        .connect_with_connector_lazy(tower::service_fn(move |_: Uri| dial(path.clone())));
    let channel = Transport { channel, observer };
    let runtime = RuntimeServiceClient::new(channel.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let images = ImageServiceClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    Clients { runtime, images }
}

/// Whether a process accepts connections at `path`.
pub async fn is_listening(path: &Path) -> bool {
    UnixStream::connect(path).await.is_ok()
}

async fn dial(path: PathBuf) -> io::Result<TokioIo<UnixStream>> {
    UnixStream::connect(path).await.map(TokioIo::new)
}
