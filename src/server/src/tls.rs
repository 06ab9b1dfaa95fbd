//! TLS client configuration for connections to kubelets and peers.

use std::sync::Arc;

use component_base::SharedClock;
use net_utils::tls::{TrustBundle, TrustError};
use rustls::{ClientConfig, client::Resumption};

use crate::certificates::{ClockTime, RotatingCert};

/// The reason a TLS configuration could not be built.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A certificate or key is not valid PEM.
    #[error("failed to parse PEM: {0}")]
    Pem(#[from] rustls::pki_types::pem::Error),
    /// rustls rejected a certificate or key, for example because they do not match.
    #[error("invalid certificate or key: {0}")]
    Certificate(#[from] rustls::Error),
    /// A certificate's validity period could not be read.
    #[error("failed to parse certificate: {0}")]
    Unreadable(String),
    /// A CA bundle is invalid.
    #[error(transparent)]
    Trust(#[from] TrustError),
}

/// Builds a client configuration that presents `client`, verifies servers with `trust` and offers the ALPN `protocols`.
pub fn client(
    client: Arc<RotatingCert>,
    trust: Arc<TrustBundle>,
    protocols: &[&[u8]],
    clock: &SharedClock,
) -> Arc<ClientConfig> {
    let mut config = trust.client_config().with_client_cert_resolver(client);

    // A resumed session would keep using the certificates that it started with.
    config.resumption = Resumption::disabled();
    config.time_provider = Arc::new(ClockTime(clock.clone()));
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Arc::new(config)
}
