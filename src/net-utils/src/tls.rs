//! rustls configuration for servers, and for clients that do not have the server's CA certificate: they either skip
//! verification or pin the CA's hash.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, OtherError, RootCertStore, ServerConfig,
    SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::{
        ResolvesServerCert, VerifierBuilderError, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::{CertifiedKey, SingleCertAndKey},
};
use sha2::{Digest, Sha256};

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
    /// No client verifier could be built from the client CA bundle.
    #[error("invalid client CA: {0}")]
    ClientCa(#[from] VerifierBuilderError),
}

/// The client certificate policy of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// A certificate is optional, and the handshake only proves that the client has its key. The caller must verify the
    /// certificate itself, as kube-apiserver does.
    Optional,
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
    let certified = CertifiedKey::from_der(chain, key, &ring::default_provider())?;
    let config =
        server_config_with_resolver(Arc::new(SingleCertAndKey::from(certified)), client_ca, client_auth, protocols)?;
    Ok(Arc::new(config))
}

/// Like [`server_config`], for a certificate that is rotated at runtime.
///
/// # Errors
/// Fails if the client CA is invalid.
pub fn server_config_with_resolver(
    resolver: Arc<dyn ResolvesServerCert>,
    client_ca: &str,
    client_auth: ClientAuth,
    protocols: &[&[u8]],
) -> Result<ServerConfig, ServingError> {
    let pem = |what: &'static str| move |source| ServingError::Pem { what, source };
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(client_ca.as_bytes()) {
        roots.add(certificate.map_err(pem("client CA"))?)?;
    }

    let provider = Arc::new(ring::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build()?;
    let verifier: Arc<dyn ClientCertVerifier> = match client_auth {
        ClientAuth::Optional => Arc::new(DeferredVerifier(verifier)),
        ClientAuth::Required => verifier,
    };
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(resolver);
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(config)
}

/// Checks only the handshake signature of an optional client certificate, and leaves chain validation to the caller.
#[derive(Debug)]
struct DeferredVerifier(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for DeferredVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// Builds a client configuration that accepts any server certificate, as Kubernetes' probes and proxy do for Pods.
/// Handshake signatures are still checked, so the peer must have the certificate's key.
pub fn insecure_client_config() -> ClientConfig {
    ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(insecure_verifier())
        .with_no_client_auth()
}

/// Returns the verifier that [`insecure_client_config`] uses.
pub fn insecure_verifier() -> Arc<dyn ServerCertVerifier> {
    Arc::new(InsecureVerifier(Arc::new(ring::default_provider())))
}

#[derive(Debug)]
struct InsecureVerifier(Arc<CryptoProvider>);

impl ServerCertVerifier for InsecureVerifier {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(message, certificate, signed, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signed, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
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
    provider: Arc<CryptoProvider>,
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
    let provider = Arc::new(ring::default_provider());
    let verifier = Arc::new(PinnedCaVerifier { hash, matched: OnceLock::new(), provider: provider.clone() });
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone())
        .with_no_client_auth();
    (config, verifier)
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let hash = |certificate: &CertificateDer<'_>| <[u8; 32]>::from(Sha256::digest(certificate));
        let Some(ca) = intermediates.iter().find(|certificate| hash(certificate) == self.hash) else {
            let presented = hex::encode(hash(intermediates.last().unwrap_or(end_entity)));
            let mismatch = CaMismatch { expected: hex::encode(self.hash), presented };
            return Err(CertificateError::Other(OtherError(Arc::new(mismatch))).into());
        };

        let mut roots = RootCertStore::empty();
        roots.add(ca.clone().into_owned())?;
        let chain_verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        let verified = chain_verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)?;
        self.matched.get_or_init(|| ca.clone().into_owned());
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        InsecureVerifier(self.provider.clone()).verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        InsecureVerifier(self.provider.clone()).verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
