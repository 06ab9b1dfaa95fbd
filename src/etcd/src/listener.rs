//! The gRPC listener: HTTP/2 over mutual TLS.

use std::{io, sync::Arc, time::Duration};

use component_base::Tasks;
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
    service::TowerToHyperService,
};
use net_utils::{
    CoalescingStream, accept,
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
/// How long running requests may take to finish during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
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
    let (acceptor, routes, stopping) = (TlsAcceptor::from(tls), routes(&server), tasks.stopping());
    let on_accept = |stream, from| {
        let served = connection(stream, acceptor.clone(), routes.clone(), tasks.clone());
        tasks.spawn_graceful("etcd-connection", async move {
            if let Err(error) = served.await {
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

async fn connection(stream: TcpStream, acceptor: TlsAcceptor, routes: Routes, tasks: Tasks) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let stopping = tasks.stopping();
    let stream = tokio::select! {
        accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)) => accepted??,
        () = stopping.cancelled() => return Ok(()),
    };
    let mut builder = auto::Builder::new(TokioExecutor::new()).http2_only();
    builder.http2().max_concurrent_streams(MAX_STREAMS);
    let connection =
        builder.serve_connection(TokioIo::new(CoalescingStream::new(stream)), TowerToHyperService::new(routes));
    tokio::pin!(connection);

    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = stopping.cancelled() => {
            connection.as_mut().graceful_shutdown();
            tokio::time::timeout(DRAIN_TIMEOUT, connection).await.unwrap_or(Ok(()))
        }
    };
    result.map_err(io::Error::other)
}
