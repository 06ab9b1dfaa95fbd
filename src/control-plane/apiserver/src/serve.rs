//! HTTPS serving: HTTP/1.1 and HTTP/2, with optional client certificates.

use std::{convert::Infallible, io, pin::pin, sync::Arc};

use axum::{Router, body::Body};
use futures::FutureExt;
use http::{Request, Response};
use hyper::{
    body::Incoming,
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use net_utils::{
    connections::Connection,
    tls::{self, ClientAuth, ServingError},
};
use rustls::{ServerConfig, server::ResolvesServerCert};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tower::ServiceExt;

use crate::{
    audit::ClientIp,
    chain::{self, PeerCertificate},
    connection_trust,
    core::Core,
    tunnel_endpoint,
};

/// Maximum concurrent streams per HTTP/2 connection.
const STREAMS_MAX: u32 = 1000;
/// The HTTP/2 window of a connection. The unread bodies of queued requests must not block those of running requests.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// The response data that is buffered per HTTP/2 stream for a client that does not read.
const SEND_BUFFER_BYTES: usize = 128 << 10;
/// ALPN protocols, in order of preference.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Builds a TLS configuration from a PEM certificate chain, key and client CA. Client certificates are optional, since
/// clients may use a token.
///
/// # Errors
/// Fails if any of the three is invalid.
pub fn server_config(certificates: &str, key: &str, client_ca: &str) -> Result<Arc<ServerConfig>, ServingError> {
    tls::server_config(certificates, key, client_ca, ClientAuth::Optional, &PROTOCOLS)
}

/// Like [`server_config`], for a serving certificate and client CAs that are rotated at runtime.
pub fn rotating_server_config(
    resolver: Arc<dyn ResolvesServerCert>,
    client_cas: Arc<tls::TrustBundle>,
) -> ServerConfig {
    tls::server_config_with_resolver(resolver, client_cas, ClientAuth::Optional, &PROTOCOLS)
}

/// Another API on the same port. See [`ApiServer::with_mount`](crate::ApiServer::with_mount).
#[derive(Debug, Clone)]
pub(crate) struct Mount {
    pub path: &'static str,
    pub router: Router,
}

/// The mounts of a server. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Mounts(Arc<[Mount]>);

impl Mounts {
    pub fn with(&self, mount: Mount) -> Self {
        Self(self.0.iter().cloned().chain([mount]).collect())
    }

    pub fn find(&self, path: &str) -> Option<Mount> {
        self.0.iter().find(|mount| mount.contains(path)).cloned()
    }
}

impl Mount {
    fn contains(&self, path: &str) -> bool {
        path.strip_prefix(self.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    pub async fn handle(self, core: &Core, request: Request<Body>) -> Response<Body> {
        let route = |request: Request<Body>| self.router.oneshot(request).map(|Ok(response)| response);
        match core.config.audit.clone() {
            Some(auditor) => auditor.record(request, route).await,
            None => route(request).await,
        }
    }
}

/// Serves one connection until it closes, times out, or the server shuts down.
pub(crate) async fn connection(
    core: Arc<Core>,
    mounts: Mounts,
    stream: TlsStream<TcpStream>,
    connection: Connection,
) -> io::Result<()> {
    let stopping = core.tasks.stopping().cancelled_owned();
    let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let certificate = certificate.map(|certificate| PeerCertificate(Arc::from(certificate.as_ref())));
    if let Some(certificate) = &certificate {
        connection_trust::record_certificate(&core, &connection, &certificate.0);
    }

    let tracked = connection.clone();
    let client_ip =
        core.config.audit.as_ref().and_then(|_| stream.get_ref().0.peer_addr().ok()).map(|peer| ClientIp(peer.ip()));
    let service = service_fn(move |request: Request<Incoming>| {
        let core = core.clone();
        let in_flight = tracked.start_request();
        let mut request = request.map(Body::new);
        if let Some(certificate) = &certificate {
            request.extensions_mut().insert(certificate.clone());
        }
        if let Some(client_ip) = client_ip {
            request.extensions_mut().insert(client_ip);
        }
        if tracked.is_anonymous() {
            request.extensions_mut().insert(tracked.clone());
        }
        let mounted = mounts.find(request.uri().path());
        async move {
            let response = match mounted {
                Some(mount) => Ok::<_, Infallible>(Box::pin(mount.handle(&core, request)).await),
                None if tunnel_endpoint::is_tunnel_request(&request) => {
                    Ok(Box::pin(tunnel_endpoint::accept(&core, request)).await)
                }
                None => Ok(chain::handle(core, request).await),
            };
            response.map(|response| in_flight.until_sent(response))
        }
    });

    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(PROTOCOLS[0]);
    let stream = TokioIo::new(stream);

    // Choose by ALPN rather than by sniffing the preface, so that a client that has sent nothing yet also gets a
    // graceful shutdown.
    let result = if is_http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .max_concurrent_streams(STREAMS_MAX)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES);
        let http = pin!(builder.serve_connection(stream, service));
        connection.drive(http, http2::Connection::graceful_shutdown, stopping).await
    } else {
        let mut builder = http1::Builder::new();
        // Match Go's capitalization, since some clients compare header names case-sensitively.
        builder.title_case_headers(true);
        let http = pin!(builder.serve_connection(stream, service).with_upgrades());
        connection.drive(http, http1::UpgradeableConnection::graceful_shutdown, stopping).await
    };
    result.map_err(io::Error::other)
}
