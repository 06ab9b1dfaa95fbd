//! The kubelet's HTTPS API: logs and streams for the API server, and stats and metrics for monitoring.
//!
//! Administrators and the API server are admitted by client certificates from the cluster CA. All other callers are
//! subject to RBAC ([`access`]). Other nodes may open tunnels ([`connect`]).

mod access;
mod connect;
mod handlers;
mod pod_filter;
mod resource_metrics;
mod runtime_metrics;
mod stats;
mod streams;
mod summary;
mod tls;
mod traffic;

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::Router;
use futures::future::Either;
use hyper::{
    Request,
    body::Incoming,
    service::{Service, service_fn},
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
    service::TowerToHyperService,
};
use net_utils::accept;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

pub use handlers::Api;
pub use stats::Usage;
pub use tls::{ServingCertificate, TlsError, acceptor};

use crate::config::TunnelHandler;

/// The TLS handshake timeout.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum concurrent HTTP/2 streams per connection, and the flow-control window of each. The connection window is
/// their product, so that a stalled stream cannot block the others.
const STREAMS_MAX: u32 = 4096;
const STREAM_BYTES: u32 = 256 << 10;
/// The keep-alive timeout after which a peer's connection and its tunnels are closed.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the API until the task is cancelled.
pub async fn serve(listener: TcpListener, acceptor: TlsAcceptor, api: Arc<Api>) {
    let tunnel = api.context.config.tunnel.clone();
    let router = handlers::router(api);
    accept(listener, |stream, peer| {
        let (acceptor, router, tunnel) = (acceptor.clone(), router.clone(), tunnel.clone());
        tokio::spawn(async move {
            if let Err(error) = connection(stream, acceptor, router, tunnel).await {
                tracing::debug!(%error, %peer, "kubelet API connection failed");
            }
        });
    })
    .await;
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

async fn connection(
    stream: tokio::net::TcpStream,
    acceptor: TlsAcceptor,
    router: Router,
    tunnel: TunnelHandler,
) -> Result<(), BoxError> {
    // Send log lines without delay.
    stream.set_nodelay(true)?;

    let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await??;
    let caller = tls::caller(&stream);
    let router = TowerToHyperService::new(router.layer(axum::Extension(caller.clone())));
    let service = service_fn(move |request: Request<Incoming>| {
        if !connect::is_tunnel_request(&request) {
            return Either::Left(router.call(request));
        }
        let (tunnel, caller) = (tunnel.clone(), caller.clone());
        Either::Right(async move { Ok::<_, Infallible>(connect::connect(&tunnel, &caller, request.map(drop)).await) })
    });

    let mut server = auto::Builder::new(TokioExecutor::new());
    server
        .http2()
        .enable_connect_protocol()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_BYTES)
        .initial_connection_window_size(STREAMS_MAX * STREAM_BYTES)
        .keep_alive_interval(KEEP_ALIVE_TIMEOUT / 2)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT / 2);
    server.serve_connection_with_upgrades(TokioIo::new(stream), service).await
}
