//! How a server identifies itself to kubelets and to other servers.

use std::sync::Arc;

use component_base::SharedClock;
use rustls::{
    ClientConfig, RootCertStore,
    client::Resumption,
    pki_types::{CertificateDer, pem::PemObject},
};

use crate::certificates::{ClockTime, Renewed};

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// What the authority made is no PEM.
    #[error("certificate: {0}")]
    Pem(#[from] rustls::pki_types::pem::Error),
    /// Certificate and key do not go together.
    #[error("certificate: {0}")]
    Certificate(#[from] rustls::Error),
    /// A certificate that does not say how long it is good.
    #[error("certificate: {0}")]
    Unreadable(String),
    /// What a door serves with.
    #[error(transparent)]
    Serving(#[from] net_utils::tls::ServingError),
}

/// The first certificate of a PEM text, DER.
pub fn der(pem: &str) -> Result<Vec<u8>, TlsError> {
    Ok(CertificateDer::from_pem_slice(pem.as_bytes())?.to_vec())
}

/// A client that shows `client`, believes `authority` (PEM) and speaks these protocols (ALPN).
pub fn client(
    client: Arc<Renewed>,
    authority: &str,
    protocols: &[&[u8]],
    clock: &SharedClock,
) -> Result<Arc<ClientConfig>, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.as_bytes())?)?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_cert_resolver(client);
    // A resumed session would go on with the certificates that it began with.
    config.resumption = Resumption::disabled();
    config.time_provider = Arc::new(ClockTime(clock.clone()));
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(Arc::new(config))
}
