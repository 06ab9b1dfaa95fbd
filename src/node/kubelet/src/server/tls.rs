//! TLS for the kubelet API, and client identification by certificate.

use std::sync::Arc;

use kubelet_base::tls::TlsFiles;
use net_utils::tls::{ClientAuth, server_config_with_resolver};
use rustls::pki_types::CertificateDer;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use x509_parser::prelude::{FromDer, X509Certificate};

/// Builds an acceptor that verifies client certificates against the cluster CA. Clients without one may connect, but
/// need a bearer token for anything except health checks.
pub fn acceptor(files: &TlsFiles) -> TlsAcceptor {
    let certificate = files.certificate.clone();
    let client_cas = files.client_cas.clone();
    let config = server_config_with_resolver(certificate, client_cas, ClientAuth::VerifyIfGiven, &[b"h2", b"http/1.1"]);
    TlsAcceptor::from(Arc::new(config))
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
