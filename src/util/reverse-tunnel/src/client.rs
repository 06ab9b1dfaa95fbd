//! The end of a tunnel that has dialled out.

use std::{convert::Infallible, io, net::SocketAddr};

use http::{Request, Response, StatusCode};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use crate::{STREAM_WINDOW_BYTES, STREAMS_MAX, Stream, TUNNEL_WINDOW_BYTES};

/// Relays the server's connections to `target`, until the server closes the tunnel. The server cannot name another target.
///
/// # Errors
/// Fails if `transport` breaks.
pub async fn serve(transport: Box<dyn Stream>, target: SocketAddr) -> hyper::Result<()> {
    let dial = move || async move {
        let stream = TcpStream::connect(target).await?;
        let _ = stream.set_nodelay(true);
        Ok(stream)
    };
    serve_with(transport, dial).await
}

/// Like [`serve`], for a target to which `dial` connects.
///
/// # Errors
/// Fails if `transport` breaks.
pub async fn serve_with<S, F>(transport: Box<dyn Stream>, dial: impl Fn() -> F) -> hyper::Result<()>
where
    S: Stream + 'static,
    F: Future<Output = io::Result<S>> + Send + 'static,
{
    let service = service_fn(move |request| {
        let local = dial();
        async move { Ok::<_, Infallible>(relay(request, local.await)) }
    });
    http2::Builder::new(TokioExecutor::new())
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(TUNNEL_WINDOW_BYTES)
        .max_send_buf_size(STREAM_WINDOW_BYTES as usize)
        .serve_connection(TokioIo::new(transport), service)
        .await
}

fn relay(request: Request<Incoming>, local: io::Result<impl Stream + 'static>) -> Response<String> {
    let mut response = Response::default();
    let Ok(local) = local else {
        *response.status_mut() = StatusCode::BAD_GATEWAY;
        return response;
    };

    tokio::spawn(async move {
        let Ok(remote) = hyper::upgrade::on(request).await else { return };
        if let Err(error) = net_utils::relay(TokioIo::new(remote), local).await {
            tracing::debug!(%error, "a connection through the reverse tunnel failed");
        }
    });
    response
}
