//! TLS termination.

use std::{fmt, sync::Arc};

use rustls::{
    ServerConfig,
    crypto::ring,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio_rustls::TlsAcceptor;

use crate::{Shared, routing::ListenerKey};

pub const ALPN_HTTP2: &[u8] = b"h2";

/// Every handshake reads the current routing table, so a new certificate takes effect at once.
pub fn acceptor(shared: Arc<Shared>, listener: ListenerKey) -> TlsAcceptor {
    let mut config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(Resolver { shared, listener }));
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    Arc::new(config).into()
}

struct Resolver {
    shared: Arc<Shared>,
    listener: ListenerKey,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.shared.routes.load().hosts(self.listener)?.certificates(hello.server_name())?.select(&hello)
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Resolver").field("listener", &self.listener).finish_non_exhaustive()
    }
}
