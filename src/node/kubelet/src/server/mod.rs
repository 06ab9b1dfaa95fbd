//! The kubelet's HTTPS API: logs and streams for the API server, and stats and metrics for monitoring.
//!
//! Administrators and the API server are admitted by client certificates from the cluster CA. All other callers are
//! subject to RBAC ([`access`]). Other nodes may open tunnels ([`connect`]).

mod access;
mod connect;
mod handlers;
mod health_metrics;
mod local_volumes;
mod node_logs;
mod pod_filter;
mod resource_metrics;
mod runtime_metrics;
mod stats;
mod streams;
mod summary;
mod tls;
mod traffic;
mod written_files;

use std::{convert::Infallible, future::pending, pin::pin, sync::Arc, time::Duration};

use axum::Router;
use futures::{TryFutureExt, future::Either};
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
use net_utils::{
    accept,
    connections::{Connection, ConnectionLimiter, Trust},
};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

pub use handlers::Api;
pub use stats::Usage;
pub use tls::acceptor;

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
    let limiter = ConnectionLimiter::default();
    accept(listener, |stream, peer| {
        let connection = limiter.admit(peer.ip());
        let acceptor = acceptor.clone();
        let router = router.clone();
        let tunnel = tunnel.clone();
        tokio::spawn(async move {
            let served = pin!(serve_connection(stream, &connection, acceptor, router, tunnel));
            if let Some(Err(error)) = connection.until_evicted(served).await {
                tracing::debug!(%error, %peer, "kubelet API connection failed");
            }
        });
    })
    .await;
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

async fn serve_connection(
    stream: tokio::net::TcpStream,
    connection: &Connection,
    acceptor: TlsAcceptor,
    router: Router,
    tunnel: TunnelHandler,
) -> Result<(), BoxError> {
    // Send log lines without delay.
    stream.set_nodelay(true)?;

    let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await??;
    let caller = tls::caller(&stream);
    if caller.is_trusted() || caller.node_name().is_some() {
        connection.promote(Trust::Member);
    } else if !caller.name.is_empty() {
        connection.promote(Trust::User);
    }

    let router = router.layer(axum::Extension(caller.clone())).layer(axum::Extension(connection.clone()));
    let router = TowerToHyperService::new(router);
    let tracked = connection.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let in_flight = tracked.start_request();
        let response = if connect::is_tunnel_request(&request) {
            let tunnel = tunnel.clone();
            let caller = caller.clone();
            Either::Right(
                async move { Ok::<_, Infallible>(connect::connect(&tunnel, &caller, request.map(drop)).await) },
            )
        } else {
            Either::Left(router.call(request))
        };
        response.map_ok(|response| in_flight.until_sent(response))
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
    let http = pin!(server.serve_connection_with_upgrades(TokioIo::new(stream), service));
    connection.drive(http, |http| http.graceful_shutdown(), pending()).await
}
