//! TLS for the kubelet API, and client identification by certificate.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use net_utils::tls::{ClientAuth, server_config_with_resolver};
use rustls::{
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::config::TlsFiles;

/// An invalid TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A certificate or key is not valid PEM.
    #[error("failed to parse the kubelet's {what}: {source}")]
    Pem {
        /// The item that failed to parse.
        what: &'static str,
        /// The parse error.
        source: std::io::Error,
    },
    /// The PEM data contains no private key.
    #[error("the kubelet's key file contains no private key")]
    NoKey,
    /// rustls rejected the certificate or key.
    #[error("failed to load the kubelet's certificates: {0}")]
    Rustls(#[from] rustls::Error),
}

/// Builds an acceptor that verifies client certificates against the cluster CA. Clients without one may connect, but
/// need a bearer token for anything except health checks.
pub fn acceptor(files: &TlsFiles) -> TlsAcceptor {
    let (certificate, client_cas) = (files.certificate.clone(), files.client_cas.clone());
    let config = server_config_with_resolver(certificate, client_cas, ClientAuth::VerifyIfGiven, &[b"h2", b"http/1.1"]);
    TlsAcceptor::from(Arc::new(config))
}

fn certificates(what: &'static str, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    rustls_pemfile::certs(&mut &*bytes).collect::<Result<_, _>>().map_err(|source| TlsError::Pem { what, source })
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
        let pem = |source| TlsError::Pem { what: "private key", source };
        let key: PrivateKeyDer<'static> =
            rustls_pemfile::private_key(&mut &*key).map_err(pem)?.ok_or(TlsError::NoKey)?;
        let certified =
            CertifiedKey::from_der(certificates("serving certificate", certificate)?, key, &ring::default_provider())?;
        self.0.store(Some(Arc::new(certified)));
        Ok(())
    }

    /// Returns the certificate's expiry in Unix seconds, if one is set.
    pub(crate) fn expiry(&self) -> Option<i64> {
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

/// The identity in a client certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Caller {
    /// The user name, from the common name. Empty if there is no certificate.
    pub name: String,
    /// The groups, from the organization attributes.
    pub groups: Vec<String>,
}

impl Caller {
    /// Returns whether the caller is an administrator or the API server.
    pub fn is_trusted(&self) -> bool {
        self.name == "kube-apiserver-kubelet-client" || self.is_in("system:masters")
    }

    /// Returns the node's name if the caller is the kubelet or agent of a cluster node.
    pub fn node_name(&self) -> Option<&str> {
        self.name.strip_prefix("system:node:").filter(|_| self.is_in("system:nodes"))
    }

    fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|own| own == group)
    }
}

/// Returns the identity of a connection's client, whose certificate the handshake verified.
pub(super) fn caller(stream: &TlsStream<TcpStream>) -> Caller {
    let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    certificate.and_then(|certificate| parse_identity(certificate)).unwrap_or_default()
}

fn parse_identity(certificate: &CertificateDer<'_>) -> Option<Caller> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let subject = certificate.subject();
    let text = |attribute: &x509_parser::x509::AttributeTypeAndValue<'_>| attribute.as_str().ok().map(str::to_owned);
    let name = subject.iter_common_name().filter_map(text).next().unwrap_or_default();
    Some(Caller { name, groups: subject.iter_organization().filter_map(text).collect() })
}
