//! TLS client configuration for connections to kubelets and peers.

use std::sync::Arc;

use component_base::SharedClock;
use net_utils::tls::{TrustBundle, TrustError};
use rustls::{
    ClientConfig,
    client::Resumption,
    pki_types::{CertificateDer, pem::PemObject},
};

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

/// Decodes the first certificate in `pem` to DER.
pub fn der(pem: &str) -> Result<Vec<u8>, TlsError> {
    Ok(CertificateDer::from_pem_slice(pem.as_bytes())?.to_vec())
}

/// Parses a CA bundle.
pub fn trust(ca_pem: &str) -> Result<Arc<TrustBundle>, TlsError> {
    Ok(TrustBundle::from_pem(ca_pem)?)
}

/// Builds a client configuration that presents `client`, trusts `ca_pem` and offers the ALPN `protocols`.
pub fn client(
    client: Arc<RotatingCert>,
    ca_pem: &str,
    protocols: &[&[u8]],
    clock: &SharedClock,
) -> Result<Arc<ClientConfig>, TlsError> {
    let mut config = trust(ca_pem)?.client_config().with_client_cert_resolver(client);

    // A resumed session would keep using the certificates that it started with.
    config.resumption = Resumption::disabled();
    config.time_provider = Arc::new(ClockTime(clock.clone()));
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(Arc::new(config))
}
