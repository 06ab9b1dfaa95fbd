//! The time at which certificates are verified.

use std::{sync::Arc, time::Duration};

use component_base::{Clock, SystemClock, clock::correction};
use rustls::{
    CertificateError, DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
    time_provider::TimeProvider,
};
use x509_parser::prelude::{FromDer, X509Certificate};

/// [`SystemClock`] for rustls, whose own time lacks the process's correction.
#[derive(Debug)]
pub(super) struct ProcessTime;

impl TimeProvider for ProcessTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(SystemClock.now().as_second()))
    }
}

/// Reports a certificate that is outside its validity period as a sign of clock skew.
pub(super) fn report_skew(error: &rustls::Error) {
    use CertificateError::{ExpiredContext, NotValidYetContext};
    if matches!(error, rustls::Error::InvalidCertificate(NotValidYetContext { .. } | ExpiredContext { .. })) {
        correction::suspect_skew();
    }
}

/// Wraps `verifier` so that it checks everything but the validity period, for a client that does not know the time yet.
pub fn ignoring_validity_period(verifier: Arc<dyn ServerCertVerifier>) -> Arc<dyn ServerCertVerifier> {
    Arc::new(AtNotBefore(verifier))
}

/// Verifies each certificate as of the start of its validity period.
#[derive(Debug)]
struct AtNotBefore(Arc<dyn ServerCertVerifier>);

impl ServerCertVerifier for AtNotBefore {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let (_, certificate) = X509Certificate::from_der(end_entity).map_err(|_| CertificateError::BadEncoding)?;
        let not_before = unix_time(certificate.validity().not_before.timestamp());
        self.0.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, not_before)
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

fn unix_time(second: i64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(second.try_into().unwrap_or_default()))
}
