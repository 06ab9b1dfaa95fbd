//! The gRPC listener: HTTP/2 over mutual TLS.

use std::{io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use component_base::Tasks;
use futures::TryFutureExt;
use hyper::service::{Service, service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
    service::TowerToHyperService,
};
use net_utils::{
    CoalescingStream, accept,
    connections::{Connection, ConnectionLimiter, Trust},
    tls::{self, ClientAuth, ServingError},
};
use rustls::{ServerConfig, server::ResolvesServerCert};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tonic::service::Routes;

use crate::{
    EtcdServer,
    pb::{
        auth_server::AuthServer, cluster_server::ClusterServer, kv_server::KvServer, lease_server::LeaseServer,
        maintenance_server::MaintenanceServer, watch_server::WatchServer,
    },
};

/// Timeout of the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum inbound message size: the request limit plus 512 KiB, as in etcd.
const MAX_MESSAGE_BYTES: usize = storage::MAX_REQUEST_BYTES + (512 << 10);
/// Maximum concurrent streams per connection. Clients multiplex all of a process's watches on one connection.
const MAX_STREAMS: u32 = 100_000;
/// The ALPN protocols. gRPC requires HTTP/2.
const PROTOCOLS: [&[u8]; 1] = [b"h2"];

/// Builds a TLS configuration that requires client certificates signed by `client_ca`. All arguments are PEM.
///
/// # Errors
/// Fails if a certificate or the key is invalid.
pub fn server_config(certificates: &str, key: &str, client_ca: &str) -> Result<Arc<ServerConfig>, ServingError> {
    tls::server_config(certificates, key, client_ca, ClientAuth::Required, &PROTOCOLS)
}

/// Like [`server_config`], for a serving certificate and client CAs that are rotated at run time.
pub fn dynamic_server_config(resolver: Arc<dyn ResolvesServerCert>, client_cas: Arc<tls::TrustBundle>) -> ServerConfig {
    tls::server_config_with_resolver(resolver, client_cas, ClientAuth::Required, &PROTOCOLS)
}

/// Serves etcd's API on `listener` until `tasks` stop.
pub async fn serve(listener: TcpListener, tls: Arc<ServerConfig>, server: EtcdServer, tasks: Tasks) {
    let acceptor = TlsAcceptor::from(tls);
    let routes = routes(&server);
    let stopping = tasks.stopping();
    let limiter = ConnectionLimiter::default();
    let on_accept = |stream, from: SocketAddr| {
        let connection = limiter.admit(from.ip());
        let served =
            Box::pin(serve_connection(stream, connection.clone(), acceptor.clone(), routes.clone(), tasks.clone()));
        tasks.isolated().spawn_graceful("etcd-connection", async move {
            if let Some(Err(error)) = connection.until_evicted(served).await {
                tracing::debug!(%from, %error, "etcd client connection failed");
            }
        });
    };
    tokio::select! {
        () = accept(listener, on_accept) => {}
        () = stopping.cancelled() => {}
    }
}

fn routes(server: &EtcdServer) -> Routes {
    Routes::new(KvServer::new(server.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(WatchServer::new(server.clone()))
        .add_service(LeaseServer::new(server.clone()))
        .add_service(ClusterServer::new(server.clone()))
        .add_service(MaintenanceServer::new(server.clone()))
        .add_service(AuthServer::new(server.clone()))
        .prepare()
}

async fn serve_connection(
    stream: TcpStream,
    connection: Connection,
    acceptor: TlsAcceptor,
    routes: Routes,
    tasks: Tasks,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let stopping = tasks.stopping();
    let stream = tokio::select! {
        accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)) => accepted??,
        () = stopping.cancelled() => return Ok(()),
    };
    connection.promote(Trust::User);

    let routes = TowerToHyperService::new(routes);
    let tracked = connection.clone();
    let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        let in_flight = tracked.start_request();
        routes.call(request).map_ok(|response| in_flight.until_sent(response))
    });
    let mut builder = auto::Builder::new(TokioExecutor::new()).http2_only();
    builder.http2().max_concurrent_streams(MAX_STREAMS);
    let http = pin!(builder.serve_connection(TokioIo::new(CoalescingStream::new(stream)), service));
    connection.drive(http, |http| http.graceful_shutdown(), stopping.cancelled()).await.map_err(io::Error::other)
}
