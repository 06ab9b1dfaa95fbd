//! rustls configuration for servers and clients. A client verifies its server against a [`TrustBundle`], pins the
//! CA's hash, or skips verification.

mod ecdsa;
mod signature;
mod time;
mod trust;
mod verifier;

use std::{
    io,
    sync::{Arc, OnceLock},
};

use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, DistinguishedName, OtherError, RootCertStore,
    ServerConfig, SignatureScheme,
    client::{
        WantsClientCert, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    server::{
        NoServerSessionStorage, ResolvesServerCert,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::{CertifiedKey, SingleCertAndKey},
};
use sha2::{Digest, Sha256};

use self::{time::ProcessTime, trust::PROVIDER};
pub use self::{
    time::{ignoring_not_before, ignoring_validity_period},
    trust::{TrustBundle, TrustError},
    verifier::{CertificateCheck, ServerCertificate, server_verifier},
};

/// Returns the cryptography for all TLS. rustls prefers aws-lc for its post-quantum key exchange, but that would be a second library
/// beside ring, which the other dependencies need.
#[expect(deprecated, reason = "only for its lack of post-quantum algorithms")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The reason a TLS server configuration could not be built.
#[derive(Debug, thiserror::Error)]
pub enum ServingError {
    /// An input is not valid PEM.
    #[error("the {what} is not valid PEM: {source}")]
    Pem {
        /// The input that failed to parse.
        what: &'static str,
        /// The parse error.
        source: rustls::pki_types::pem::Error,
    },
    /// rustls rejected a certificate or key, for example because they do not match.
    #[error("invalid serving certificate: {0}")]
    Certificate(#[from] rustls::Error),
    /// The client CA bundle is invalid.
    #[error("invalid client CA: {0}")]
    ClientCa(#[from] TrustError),
}

/// The client certificate policy of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// A certificate is optional, and the handshake only proves that the client has its key. The caller must verify the
    /// certificate itself, as kube-apiserver does.
    Optional,
    /// A certificate is optional, but the handshake fails if it is not signed by the client CA.
    VerifyIfGiven,
    /// The handshake fails unless the client presents a certificate signed by the client CA.
    Required,
}

/// Builds a server configuration from a PEM certificate chain, key and client CA bundle. `protocols` is the ALPN list.
///
/// # Errors
/// Fails if the certificates, key or client CA are invalid.
pub fn server_config(
    certificates: &str,
    key: &str,
    client_ca: &str,
    client_auth: ClientAuth,
    protocols: &[&[u8]],
) -> Result<Arc<ServerConfig>, ServingError> {
    let pem = |what: &'static str| move |source| ServingError::Pem { what, source };
    let chain: Vec<_> = CertificateDer::pem_slice_iter(certificates.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(pem("serving certificate"))?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(pem("serving key"))?;
    let resolver = Arc::new(SingleCertAndKey::from(CertifiedKey::from_der(chain, key, &PROVIDER)?));
    Ok(Arc::new(server_config_with_resolver(resolver, TrustBundle::from_pem(client_ca)?, client_auth, protocols)))
}

/// Like [`server_config`], for a certificate and client CAs that are rotated at runtime.
pub fn server_config_with_resolver(
    resolver: Arc<dyn ResolvesServerCert>,
    client_cas: Arc<TrustBundle>,
    client_auth: ClientAuth,
    protocols: &[&[u8]],
) -> ServerConfig {
    let verifier: Arc<dyn ClientCertVerifier> = match client_auth {
        ClientAuth::Optional => insecure_client_verifier(),
        ClientAuth::VerifyIfGiven => Arc::new(ClientVerifier { client_cas: Some(client_cas), is_mandatory: false }),
        ClientAuth::Required => Arc::new(ClientVerifier { client_cas: Some(client_cas), is_mandatory: true }),
    };
    let mut config = ServerConfig::builder_with_details(PROVIDER.clone(), Arc::new(ProcessTime))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(resolver);
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();

    // A resumed session skips verification, so its client certificate would outlive a retired CA.
    if client_auth != ClientAuth::Optional {
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    config
}

/// Returns the verifier of [`ClientAuth::Optional`], which accepts any certificate whose key the client has, or none.
pub fn insecure_client_verifier() -> Arc<dyn ClientCertVerifier> {
    Arc::new(ClientVerifier { client_cas: None, is_mandatory: false })
}

#[derive(Debug)]
struct ClientVerifier {
    /// `None` accepts any certificate.
    client_cas: Option<Arc<TrustBundle>>,
    is_mandatory: bool,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    /// The CAs can change, so none is named. Clients then send whichever certificate they have.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        match &self.client_cas {
            Some(client_cas) => client_cas.verify_client(end_entity, intermediates, now),
            None => Ok(ClientCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        signature::verify_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        signature::verify_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}

/// Builds a client configuration that accepts any server certificate, as Kubernetes' probes and proxy do for Pods.
/// Handshake signatures are still checked, so the peer must have the certificate's key.
pub fn insecure_client_config() -> ClientConfig {
    client_config(insecure_verifier()).with_no_client_auth()
}

/// Returns the verifier that [`insecure_client_config`] uses.
pub fn insecure_verifier() -> Arc<dyn ServerCertVerifier> {
    server_verifier(Arc::new(InsecureVerifier))
}

/// Starts a client configuration that verifies servers with `verifier`.
pub fn client_config(verifier: Arc<dyn ServerCertVerifier>) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    ClientConfig::builder_with_details(PROVIDER.clone(), Arc::new(ProcessTime))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(verifier)
}

#[derive(Debug)]
struct InsecureVerifier;

impl CertificateCheck for InsecureVerifier {
    fn check(&self, _server: ServerCertificate<'_>) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }
}

/// No CA certificate in the server's chain has the pinned hash.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected a CA certificate with hash {expected}, but the server presented {presented}")]
pub struct CaMismatch {
    /// The pinned SHA-256, in hex.
    pub expected: String,
    /// The SHA-256 of the last certificate in the server's chain, in hex.
    pub presented: String,
}

impl CaMismatch {
    /// Extracts the mismatch from a handshake error, if that was the cause.
    pub fn from_io_error(error: &io::Error) -> Option<&Self> {
        let tls = error.get_ref()?.downcast_ref::<rustls::Error>()?;
        let rustls::Error::InvalidCertificate(CertificateError::Other(reason)) = tls else { return None };
        reason.0.downcast_ref()
    }
}

/// The verifier of a [`pinned_client_config`]. It records the CA certificate that matched the pin.
#[derive(Debug)]
pub struct PinnedCaVerifier {
    hash: [u8; 32],
    matched: OnceLock<CertificateDer<'static>>,
}

impl PinnedCaVerifier {
    /// Returns the CA certificate after a successful handshake.
    pub fn ca_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.matched.get()
    }
}

/// Builds a client configuration that accepts a server whose chain includes a CA certificate with this SHA-256 and
/// validates against that CA. A server that does not send its root certificate is rejected.
pub fn pinned_client_config(hash: [u8; 32]) -> (ClientConfig, Arc<PinnedCaVerifier>) {
    let verifier = Arc::new(PinnedCaVerifier { hash, matched: OnceLock::new() });
    (client_config(server_verifier(verifier.clone())).with_no_client_auth(), verifier)
}

impl CertificateCheck for PinnedCaVerifier {
    fn check(&self, server: ServerCertificate<'_>) -> Result<ServerCertVerified, rustls::Error> {
        let hash = |certificate: &CertificateDer<'_>| <[u8; 32]>::from(Sha256::digest(certificate));
        let Some(ca) = server.intermediates.iter().find(|certificate| hash(certificate) == self.hash) else {
            let presented = hex::encode(hash(server.intermediates.last().unwrap_or(server.end_entity)));
            let mismatch = CaMismatch { expected: hex::encode(self.hash), presented };
            return Err(CertificateError::Other(OtherError(Arc::new(mismatch))).into());
        };

        let mut roots = RootCertStore::empty();
        roots.add(ca.clone().into_owned())?;
        let chain_verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), PROVIDER.clone())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        let verified = server.verify_with(&*chain_verifier)?;
        self.matched.get_or_init(|| ca.clone().into_owned());
        Ok(verified)
    }
}
