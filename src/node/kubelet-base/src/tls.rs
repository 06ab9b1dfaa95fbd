//! The certificates of the kubelet API, which the node's identity provides and rotates.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use rustls::{
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use x509_parser::prelude::{FromDer, X509Certificate};

/// The certificates of the kubelet API.
#[derive(Clone)]
pub struct TlsFiles {
    /// The serving certificate, which can be set or rotated after startup.
    pub certificate: Arc<ServingCertificate>,
    /// The CAs that verify client certificates.
    pub client_cas: Arc<net_utils::tls::TrustBundle>,
}

/// An invalid TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A certificate or key is not valid PEM.
    #[error("failed to parse the kubelet's {what}: {source}")]
    Pem {
        /// The item that failed to parse.
        what: &'static str,
        /// The parse error.
        source: pem::Error,
    },
    /// The PEM data contains no private key.
    #[error("the kubelet's key file contains no private key")]
    NoKey,
    /// rustls rejected the certificate or key.
    #[error("failed to load the kubelet's certificates: {0}")]
    Rustls(#[from] rustls::Error),
}

/// The kubelet's serving certificate. Handshakes fail until one is set, and a new one applies to new connections.
#[derive(Debug, Default)]
pub struct ServingCertificate(ArcSwapOption<CertifiedKey>);

impl ServingCertificate {
    /// Sets the certificate chain and private key, both in PEM.
    ///
    /// # Errors
    /// Fails if they are invalid. The previous certificate then stays in use.
    pub fn set(&self, certificate: &[u8], key: &[u8]) -> Result<(), TlsError> {
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|source| match source {
            pem::Error::NoItemsFound => TlsError::NoKey,
            source => TlsError::Pem { what: "private key", source },
        })?;
        let certified = CertifiedKey::from_der(
            certificates("serving certificate", certificate)?,
            key,
            &net_utils::tls::crypto_provider(),
        )?;
        self.0.store(Some(Arc::new(certified)));
        Ok(())
    }

    /// Returns the certificate's expiry in Unix seconds, if one is set.
    pub fn expiry(&self) -> Option<i64> {
        let certified = self.0.load_full()?;
        let (_, certificate) = X509Certificate::from_der(certified.cert.first()?).ok()?;
        Some(certificate.validity().not_after.timestamp())
    }
}

impl ResolvesServerCert for ServingCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.load_full()
    }
}

fn certificates(what: &'static str, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    CertificateDer::pem_slice_iter(bytes).collect::<Result<_, _>>().map_err(|source| TlsError::Pem { what, source })
}
