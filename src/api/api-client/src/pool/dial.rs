//! Establishes one HTTP/2 connection to an API server.

use std::{io, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use hyper::{client::conn::http2, rt::Executor};
use hyper_util::rt::{TokioIo, TokioTimer};
use kube::client::Body;
use net_utils::tls::TrustBundle;
use rustls::{
    ClientConfig, SignatureScheme,
    client::ResolvesClientCert,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};
use tokio::{net::TcpStream, sync::oneshot};
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;

use super::{
    Address,
    link::{self, Link},
};

/// The connect timeout, with and without another server to fail over to.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
const SINGLE_SERVER_DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The HTTP/2 keep-alive interval and timeout for a connection with open streams. A half-open connection is detected
/// within two seconds.
const PING_INTERVAL: Duration = Duration::from_millis(750);
const PING_TIMEOUT: Duration = Duration::from_millis(1250);
/// The same with a single server, which may have rebooted and lost the connection.
const SINGLE_SERVER_PING_INTERVAL: Duration = Duration::from_secs(20);
const SINGLE_SERVER_PING_TIMEOUT: Duration = Duration::from_secs(10);
/// On a link with a long delay, a ping's timeout is this many round trips, so that it outlasts several retransmissions.
const PING_ROUND_TRIPS: u32 = 16;

/// Errors from connecting to a server.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// A TCP or TLS error.
    #[error("{address}: {source}")]
    Network {
        /// The server.
        address: Address,
        /// The underlying error, which may wrap a TLS error.
        source: io::Error,
    },
    /// The connection timed out.
    #[error("{address}: no response within {} s", after.as_secs())]
    Timeout {
        /// The server.
        address: Address,
        /// The timeout.
        after: Duration,
    },
    /// The server is unreachable both directly and through the proxy.
    #[error("{direct}; through the proxy {proxy}: {cause}")]
    Proxy {
        /// The error of the direct attempt.
        direct: Box<Self>,
        /// The proxy's URL, without credentials.
        proxy: String,
        /// The error of the attempt through the proxy.
        cause: String,
    },
    /// The peer does not negotiate HTTP/2.
    #[error("{address}: the peer does not support HTTP/2, so it is not a Coracle server")]
    Protocol {
        /// The server.
        address: Address,
    },
    /// The HTTP/2 handshake failed.
    #[error("{address}: {source}")]
    Http {
        /// The server.
        address: Address,
        /// The underlying error.
        source: hyper::Error,
    },
}

/// Errors from loading a certificate.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The input is not valid PEM.
    #[error("failed to parse certificate: {0}")]
    Pem(#[from] rustls::pki_types::pem::Error),
    /// The certificate is invalid or does not match the key.
    #[error("failed to load certificate: {0}")]
    Rustls(#[from] rustls::Error),
}

/// A replaceable client certificate. A new one applies to subsequent connections.
#[derive(Debug, Default)]
pub struct ClientCertificate(ArcSwapOption<CertifiedKey>);

impl ClientCertificate {
    /// Replaces the certificate chain and key, both PEM.
    ///
    /// # Errors
    /// If they are invalid. The previous certificate then stays in use.
    pub fn set(&self, certificate: &str, key: &str) -> Result<(), IdentityError> {
        let chain = CertificateDer::pem_slice_iter(certificate.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())?;
        let certified = CertifiedKey::from_der(chain, key, &net_utils::tls::crypto_provider())?;
        self.0.store(Some(Arc::new(certified)));
        Ok(())
    }
}

impl ResolvesClientCert for ClientCertificate {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.load_full()
    }

    fn has_certs(&self) -> bool {
        self.0.load().is_some()
    }
}

/// A client configuration that trusts only `cas`.
pub fn tls(cas: Arc<TrustBundle>, certificate: Arc<ClientCertificate>) -> Arc<ClientConfig> {
    let mut config = cas.client_config().with_client_cert_resolver(certificate);
    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session would still be authenticated by the old certificate.
    config.resumption = rustls::client::Resumption::disabled();
    Arc::new(config)
}

/// An established connection.
pub struct ServerConnection {
    /// The server.
    pub address: Address,
    /// Sends requests.
    pub requests: http2::SendRequest<Body>,
    /// Resolves when the connection closes, with the error if there is one.
    pub ended: oneshot::Receiver<Option<hyper::Error>>,
    /// Closes the connection and aborts its in-flight requests.
    pub abort: CancellationToken,
}

/// Connects to a server with mutual TLS. `can_fail_over` selects the short timeouts.
///
/// # Errors
/// If the server cannot be reached.
pub async fn dial(
    address: &Address,
    tls: &Arc<ClientConfig>,
    can_fail_over: bool,
) -> Result<ServerConnection, DialError> {
    let limit = if can_fail_over { DIAL_TIMEOUT } else { SINGLE_SERVER_DIAL_TIMEOUT };
    let Link { stream, round_trip } = link::open(address, tls, link::proxy_for(address), limit).await?;
    if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
        return Err(DialError::Protocol { address: address.clone() });
    }

    let abort = CancellationToken::new();
    let mut builder = http2::Builder::new(AbortableExecutor(abort.clone()));
    builder.timer(TokioTimer::new());

    let (after, timeout) = if can_fail_over {
        (PING_INTERVAL, (round_trip * PING_ROUND_TRIPS).clamp(PING_TIMEOUT, SINGLE_SERVER_PING_TIMEOUT))
    } else {
        (SINGLE_SERVER_PING_INTERVAL, SINGLE_SERVER_PING_TIMEOUT)
    };
    // This limits how long sent data may stay unacknowledged. Other systems rely on the pings.
    #[cfg(target_os = "linux")]
    if can_fail_over {
        rustix::net::sockopt::set_tcp_user_timeout(stream.get_ref().0, (after + timeout).as_millis() as u32)
            .map_err(|error| DialError::Network { address: address.clone(), source: error.into() })?;
    }
    builder.keep_alive_interval(after).keep_alive_timeout(timeout).keep_alive_while_idle(false);

    let http = |source| DialError::Http { address: address.clone(), source };
    let (requests, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(http)?;
    let (sender, ended) = oneshot::channel();
    let stop = abort.clone();
    tokio::spawn(async move {
        let ended = tokio::select! {
            ended = connection => ended.err(),
            () = stop.cancelled() => None,
        };
        // The receiver may have been dropped.
        let _ = sender.send(ended);
    });

    Ok(ServerConnection { address: address.clone(), requests, ended, abort })
}

/// Connects and performs the TLS handshake.
///
/// # Errors
/// If either fails or times out.
pub async fn connect_tls(address: &Address, tls: Arc<ClientConfig>) -> Result<TlsStream<TcpStream>, DialError> {
    Ok(link::open(address, &tls, link::proxy_for(address), SINGLE_SERVER_DIAL_TIMEOUT).await?.stream)
}

/// An executor whose tasks stop when the token is cancelled.
#[derive(Clone)]
struct AbortableExecutor(CancellationToken);

impl<F> Executor<F> for AbortableExecutor
where
    F: Future<Output: Send> + Send + 'static,
{
    fn execute(&self, future: F) {
        let stop = self.0.clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = future => {}
                () = stop.cancelled() => {}
            }
        });
    }
}
