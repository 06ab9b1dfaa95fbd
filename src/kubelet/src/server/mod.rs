//! The kubelet's HTTPS API: what the API server asks for logs and streams, and operators for figures.
//!
//! Administrators and the API server's own client show certificates of the cluster's authority, and are let in; all others may
//! what the cluster's roles say ([`access`]). Other nodes may [`connect`] to pods.

mod access;
mod connect;
mod handlers;
mod resource_metrics;
mod runtime_metrics;
mod stats;
mod streams;
mod tls;

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::Router;
use component_base::accept;
use futures::future::Either;
use hyper::{
    Method, Request,
    body::Incoming,
    service::{Service, service_fn},
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
    service::TowerToHyperService,
};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

pub use handlers::Api;
pub use stats::Usage;
pub use tls::{ServingCertificate, TlsError, acceptor};

use crate::config::DialPod;

/// A handshake that takes longer is given up.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// How many pods another node may speak to at once over one connection, and how much each may hold that is not read yet:
/// one that reads nothing must not keep the others waiting.
const STREAMS_MAX: u32 = 4096;
const STREAM_BYTES: u32 = 256 << 10;
/// A node that does not answer for so long is gone, and the connections to pods that it had end.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Serves for ever.
pub async fn serve(listener: TcpListener, acceptor: TlsAcceptor, api: Arc<Api>) {
    let dial_pod = api.context.config.dial_pod.clone();
    let router = handlers::router(api);
    accept(listener, |stream, peer| {
        let (acceptor, router, dial_pod) = (acceptor.clone(), router.clone(), dial_pod.clone());
        tokio::spawn(async move {
            if let Err(error) = connection(stream, acceptor, router, dial_pod).await {
                tracing::debug!(%error, %peer, "a connection failed");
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
    dial_pod: DialPod,
) -> Result<(), BoxError> {
    // A log line is worth sending at once.
    stream.set_nodelay(true)?;
    let stream = tokio::time::timeout(HANDSHAKE_MAX, acceptor.accept(stream)).await??;
    let caller = tls::caller(&stream);
    let router = TowerToHyperService::new(router.layer(axum::Extension(caller.clone())));
    let service = service_fn(move |request: Request<Incoming>| {
        if request.method() != Method::CONNECT {
            return Either::Left(router.call(request));
        }
        let (dial_pod, caller) = (dial_pod.clone(), caller.clone());
        Either::Right(async move { Ok::<_, Infallible>(connect::connect(&dial_pod, &caller, request).await) })
    });
    let mut server = auto::Builder::new(TokioExecutor::new());
    server
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_BYTES)
        .initial_connection_window_size(STREAMS_MAX * STREAM_BYTES)
        .keep_alive_interval(SILENCE_MAX / 2)
        .keep_alive_timeout(SILENCE_MAX / 2);
    server.serve_connection_with_upgrades(TokioIo::new(stream), service).await
}
