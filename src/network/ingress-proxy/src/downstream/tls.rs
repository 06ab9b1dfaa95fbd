//! TLS termination.

use std::{fmt, io, sync::Arc};

use ingress_config::Protocol;
use rustls::{
    ServerConfig,
    server::{
        Accepted, Acceptor, ClientHello, NoClientAuth, NoServerSessionStorage, ResolvesServerCert,
        danger::ClientCertVerifier,
    },
    sign::CertifiedKey,
};
use tokio::{
    io::{AsyncReadExt, join},
    net::TcpStream,
};
use tokio_rustls::{LazyConfigAcceptor, StartHandshake, server::TlsStream};
use tokio_util::io::InspectReader;

use super::{ClientCertificate, ClientValidator};
use crate::{Shared, routing::ListenerKey};

pub const ALPN_HTTP2: &[u8] = b"h2";
/// The limit on the records of a ClientHello. One with post-quantum key shares takes about 2 KiB.
const MAX_HELLO_BYTES: u64 = 32 * 1024;

/// Returns the ClientHello and all bytes that were read, which may go beyond it.
pub async fn read_client_hello(socket: &mut TcpStream) -> io::Result<(Accepted, Vec<u8>)> {
    let mut received = Vec::new();
    let (reader, writer) = socket.split();
    let reader = InspectReader::new(reader.take(MAX_HELLO_BYTES), |bytes| received.extend_from_slice(bytes));
    let hello = LazyConfigAcceptor::new(Acceptor::default(), join(reader, writer)).await?.accepted;
    Ok((hello, received))
}

/// In lower case and without a trailing dot, like the host of a request.
pub fn server_name<'a>(hello: &'a ClientHello<'_>) -> Option<&'a str> {
    hello.server_name().map(|name| name.strip_suffix('.').unwrap_or(name))
}

/// The TLS configuration of a listener. Every handshake reads the current routing table, so a new certificate takes effect at once.
pub struct Terminator {
    https: Arc<ServerConfig>,
    /// Without ALPN, because the protocol of the backend is unknown.
    relay: Arc<ServerConfig>,
}

impl Terminator {
    pub fn new(shared: Arc<Shared>, listener: ListenerKey) -> Self {
        let relay = server_config(Arc::new(NoClientAuth), Arc::new(Resolver { shared, listener }));
        let mut https = relay.clone();
        https.alpn_protocols = vec![ALPN_HTTP2.to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        Self { https: Arc::new(https), relay: Arc::new(relay) }
    }

    /// Completes a handshake. With a validator, it also returns the outcome of the validation.
    pub async fn handshake(
        &self,
        hello: Accepted,
        socket: TcpStream,
        protocol: Protocol,
        validator: Option<&ClientValidator>,
    ) -> io::Result<(TlsStream<TcpStream>, Option<ClientCertificate>)> {
        let base = if protocol == Protocol::Https { &self.https } else { &self.relay };
        let config = validator.map_or_else(|| base.clone(), |validator| validating_config(base, validator));
        let stream = StartHandshake::from_parts(hello, socket).into_stream(config).await?;

        let Some(validator) = validator else { return Ok((stream, None)) };
        let now = base.time_provider.current_time().ok_or_else(|| io::Error::other("failed to read the clock"))?;
        let certificate = validator.outcome(stream.get_ref().1.peer_certificates().unwrap_or_default(), now)?;
        Ok((stream, Some(certificate)))
    }
}

/// Resumption is disabled, because a resumed handshake has no certificate to check for expiry or against new settings.
fn validating_config(base: &ServerConfig, validator: &ClientValidator) -> Arc<ServerConfig> {
    let mut config = server_config(validator.handshake_verifier(), base.cert_resolver.clone());
    config.alpn_protocols.clone_from(&base.alpn_protocols);
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

fn server_config(verifier: Arc<dyn ClientCertVerifier>, resolver: Arc<dyn ResolvesServerCert>) -> ServerConfig {
    ServerConfig::builder_with_provider(Arc::new(net_utils::tls::crypto_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(resolver)
}

struct Resolver {
    shared: Arc<Shared>,
    listener: ListenerKey,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.shared.routes.load().hosts(&self.listener)?.certificates(server_name(&hello))?.select(&hello)
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Resolver").field("listener", &self.listener).finish_non_exhaustive()
    }
}
