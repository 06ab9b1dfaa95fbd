//! Adapts a certificate check to rustls's [`ServerCertVerifier`].

use std::{fmt::Debug, sync::Arc};

use rustls::{
    DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
};

use super::{PROVIDER, signature};

/// A server's certificate chain, with the name and the time for which it must be valid.
#[derive(Debug, Clone, Copy)]
pub struct ServerCertificate<'a> {
    /// The server's own certificate.
    pub end_entity: &'a CertificateDer<'a>,
    /// The rest of the chain, in the order that the server sent it.
    pub intermediates: &'a [CertificateDer<'a>],
    /// The name that the client connects to.
    pub server_name: &'a ServerName<'a>,
    /// Empty if the server stapled none.
    pub ocsp_response: &'a [u8],
    /// The time to check validity periods against.
    pub now: UnixTime,
}

impl ServerCertificate<'_> {
    /// Runs the certificate check of a rustls verifier.
    ///
    /// # Errors
    /// Returns the reason why `verifier` rejects the certificate.
    pub fn verify_with(self, verifier: &dyn ServerCertVerifier) -> Result<ServerCertVerified, rustls::Error> {
        verifier.verify_server_cert(self.end_entity, self.intermediates, self.server_name, self.ocsp_response, self.now)
    }
}

/// A policy for server certificates. [`server_verifier`] adds the verification of handshake signatures.
pub trait CertificateCheck: Debug + Send + Sync {
    /// Accepts or rejects the certificate.
    ///
    /// # Errors
    /// Returns the error with which the handshake fails.
    fn check(&self, server: ServerCertificate<'_>) -> Result<ServerCertVerified, rustls::Error>;
}

/// Returns a verifier that accepts a server if its certificate passes `check` and it has the certificate's key.
pub fn server_verifier(check: Arc<dyn CertificateCheck>) -> Arc<dyn ServerCertVerifier> {
    Arc::new(ServerVerifier(check))
}

#[derive(Debug)]
struct ServerVerifier(Arc<dyn CertificateCheck>);

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.0.check(ServerCertificate { end_entity, intermediates, server_name, ocsp_response, now })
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
