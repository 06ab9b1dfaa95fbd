//! TLS to backends.

use std::{io, sync::Arc};

use ingress_config::{BackendTls, BackendTrust, InvalidCertificate, ServiceBackend};
use net_utils::tls::{CertificateCheck, ServerCertificate, TrustBundle, TrustError, server_verifier};
use rustls::{
    AlertDescription, CertificateError, ClientConfig,
    client::{Resumption, danger::ServerCertVerified, verify_server_name},
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
    sign::SingleCertAndKey,
};
use tokio_rustls::TlsConnector;
use x509_parser::extensions::GeneralName;

use super::dialer::Alpn;
use crate::Stream;

/// The size of a backend's session cache. It holds tickets for one server name.
const MAX_SESSIONS: usize = 32;

/// The TLS settings of a Service port.
pub enum TlsSettings {
    Cleartext,
    /// Any certificate is accepted, and none is presented.
    Unverified,
    /// It has its own session cache, because a resumed session skips verification and keeps its client certificate.
    Custom(Box<TlsClient>),
    /// The settings could not be loaded, so no connection is opened.
    Invalid,
}

#[derive(Debug, thiserror::Error)]
enum InvalidTls {
    #[error("the backend's protocol does not use TLS")]
    Cleartext,
    #[error("subject alternative names require a CA")]
    NamesWithoutCa,
    #[error("invalid server name {0:?}")]
    ServerName(String),
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error(transparent)]
    ClientCertificate(#[from] InvalidCertificate),
}

impl TlsSettings {
    pub fn load(service: &ServiceBackend) -> Self {
        let loaded = match (service.tls.as_deref(), service.protocol.uses_tls()) {
            (None, true) => return Self::Unverified,
            (Some(settings), true) => TlsClient::load(settings),
            (Some(settings), false) if settings.trust.is_some() => Err(InvalidTls::Cleartext),
            (_, false) => return Self::Cleartext,
        };

        match loaded {
            Ok(client) => Self::Custom(Box::new(client)),
            Err(error) => {
                tracing::warn!(%service, %error, "failed to load the TLS settings of a backend");
                Self::Invalid
            }
        }
    }
}

pub struct TlsClient {
    connector: TlsConnector,
    /// Replaces the backend's DNS name.
    pub server_name: Option<ServerName<'static>>,
}

impl TlsClient {
    pub fn new(config: ClientConfig, server_name: Option<ServerName<'static>>) -> Self {
        Self { connector: Arc::new(config).into(), server_name }
    }

    fn load(settings: &BackendTls) -> Result<Self, InvalidTls> {
        let parse =
            |name: &String| ServerName::try_from(name.clone()).map_err(|_| InvalidTls::ServerName(name.clone()));
        let server_name = settings.server_name.as_ref().map(parse).transpose()?;

        let bundle = match &settings.trust {
            None => None,
            Some(BackendTrust::System) => Some(TrustBundle::from_pem_or_system(&[])?),
            Some(BackendTrust::Bundle(pem)) => Some(TrustBundle::from_pem(pem)?),
        };
        let verifier = match (bundle, &settings.subject_alt_names[..]) {
            (None, []) => net_utils::tls::insecure_verifier(),
            (None, _) => return Err(InvalidTls::NamesWithoutCa),
            (Some(bundle), []) => server_verifier(bundle),
            (Some(bundle), names) => server_verifier(Arc::new(AltNameVerifier { bundle, names: names.to_vec() })),
        };

        let builder = net_utils::tls::client_config(verifier);
        let mut config = match &settings.client_certificate {
            Some(identity) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified_key()?)))
            }
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::in_memory_sessions(MAX_SESSIONS);
        Ok(Self::new(config, server_name))
    }

    pub async fn connect(&self, name: ServerName<'static>, alpn: Alpn, stream: Stream) -> io::Result<Stream> {
        let protocols = match alpn {
            Alpn::Http1 => vec![b"http/1.1".to_vec()],
            Alpn::Http2 => vec![b"h2".to_vec()],
            Alpn::None => Vec::new(),
        };
        let handshake = self.connector.with_alpn(protocols).connect(name, stream);
        Ok(Stream::Other(Box::new(handshake.await.map_err(explain)?)))
    }
}

/// Adds the likely cause to the errors that a backend with weak TLS settings produces.
fn explain(error: io::Error) -> io::Error {
    use AlertDescription::{HandshakeFailure, InsufficientSecurity, ProtocolVersion};

    let hint = match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::BadSignature)) => {
            "; RSA keys of less than 2048 bits are rejected"
        }
        Some(
            rustls::Error::AlertReceived(HandshakeFailure | InsufficientSecurity | ProtocolVersion)
            | rustls::Error::PeerIncompatible(_),
        ) => "; the backend must offer TLS 1.3, or TLS 1.2 with ECDHE and AES-GCM or ChaCha20 (not CBC)",
        _ => "",
    };
    io::Error::new(error.kind(), format!("failed to complete the TLS handshake: {error}{hint}"))
}

/// Requires one of several DNS names or URIs instead of the server name.
#[derive(Debug)]
struct AltNameVerifier {
    bundle: Arc<TrustBundle>,
    names: Vec<String>,
}

impl AltNameVerifier {
    fn has_name(&self, certificate: &CertificateDer<'_>) -> Option<bool> {
        let parsed = ParsedCertificate::try_from(certificate).ok()?;
        let (_, x509) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let presented = &x509.subject_alternative_name().ok()??.value.general_names;

        Some(self.names.iter().any(|required| match ServerName::try_from(required.as_str()) {
            Ok(name) => verify_server_name(&parsed, &name).is_ok(),
            Err(_) => presented.iter().any(|name| matches_uri_or_wildcard(required, name)),
        }))
    }
}

fn matches_uri_or_wildcard(required: &str, presented: &GeneralName<'_>) -> bool {
    match (presented, required.strip_prefix("*.")) {
        (GeneralName::URI(uri), None) => *uri == required,
        (GeneralName::DNSName(name), Some(domain)) => {
            name.split_once('.').is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(domain))
        }
        _ => false,
    }
}

impl CertificateCheck for AltNameVerifier {
    fn check(&self, server: ServerCertificate<'_>) -> Result<ServerCertVerified, rustls::Error> {
        // The bundle checks the name last, so a mismatch means that the chain is valid.
        match self.bundle.check(server) {
            Ok(_)
            | Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => {}
            Err(error) => return Err(error),
        }

        if self.has_name(server.end_entity) == Some(true) {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::NotValidForName.into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_errors_name_the_weak_setting() {
        for (error, expected) in [
            (rustls::Error::from(CertificateError::BadSignature), "2048 bits"),
            (rustls::Error::AlertReceived(AlertDescription::HandshakeFailure), "not CBC"),
        ] {
            let cause = error.to_string();

            let message = explain(io::Error::new(io::ErrorKind::InvalidData, error)).to_string();

            assert!(message.contains(&cause) && message.contains(expected), "{message}");
        }
    }
}
