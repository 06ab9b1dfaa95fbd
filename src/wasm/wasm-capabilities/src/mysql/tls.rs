//! The certificate checks of each [`SslMode`].

use std::{io, sync::Arc};

use net_utils::tls::{TrustBundle, insecure_verifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
};

use super::options::SslMode;
use crate::Host;

pub(super) fn config(host: &dyn Host, name: &str, mode: SslMode) -> io::Result<ClientConfig> {
    let mut config = host.tls_config(name)?;
    let verifier: Arc<dyn ServerCertVerifier> = match mode {
        SslMode::Unverified => insecure_verifier(),
        SslMode::VerifyCa => Arc::new(CaVerifier(host.tls_verifier(name)?)),
        SslMode::Disabled | SslMode::VerifyIdentity => return Ok(config),
    };
    config.dangerous().set_certificate_verifier(verifier);
    Ok(config)
}

/// Ignores the name in a certificate from a private CA. The node's CAs issue certificates to anyone, so with them only
/// the name identifies a server.
#[derive(Debug)]
struct CaVerifier(Arc<dyn ServerCertVerifier>);

impl ServerCertVerifier for CaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let result = self.0.verify_server_cert(end_entity, intermediates, name, ocsp_response, now);
        if !is_name_mismatch(&result) {
            return result;
        }

        let public = TrustBundle::from_pem_or_system(&[]).map_err(|error| rustls::Error::General(error.to_string()))?;
        let is_public =
            is_name_mismatch(&public.verify_server_cert(end_entity, intermediates, name, ocsp_response, now));
        if is_public { result } else { Ok(ServerCertVerified::assertion()) }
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

/// Verifiers check the name last, so this implies a valid chain.
fn is_name_mismatch(result: &Result<ServerCertVerified, rustls::Error>) -> bool {
    matches!(
        result,
        Err(rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        ))
    )
}
