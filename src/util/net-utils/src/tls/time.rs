//! The time at which certificates are verified.

use std::{sync::Arc, time::Duration};

use component_base::{Clock, SystemClock, clock::correction};
use rustls::{
    CertificateError,
    client::danger::{ServerCertVerified, ServerCertVerifier},
    pki_types::UnixTime,
    time_provider::TimeProvider,
};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{CertificateCheck, ServerCertificate, server_verifier};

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

/// Wraps `check` so that it checks everything but the validity period, for a client that does not know the time yet.
pub fn ignoring_validity_period(check: Arc<dyn CertificateCheck>) -> Arc<dyn ServerCertVerifier> {
    server_verifier(Arc::new(AtOtherTime { check, time: |_, not_before| not_before }))
}

/// Wraps `check` so that it accepts a certificate that is not valid yet, for a client whose clock may be behind.
pub fn ignoring_not_before(check: Arc<dyn CertificateCheck>) -> Arc<dyn ServerCertVerifier> {
    server_verifier(Arc::new(AtOtherTime { check, time: Ord::max }))
}

#[derive(Debug)]
struct AtOtherTime {
    check: Arc<dyn CertificateCheck>,
    /// Returns the time of the verification, given the current time and the start of the validity period.
    time: fn(UnixTime, UnixTime) -> UnixTime,
}

impl CertificateCheck for AtOtherTime {
    fn check(&self, server: ServerCertificate<'_>) -> Result<ServerCertVerified, rustls::Error> {
        let (_, certificate) =
            X509Certificate::from_der(server.end_entity).map_err(|_| CertificateError::BadEncoding)?;
        let not_before = unix_time(certificate.validity().not_before.timestamp());
        self.check.check(ServerCertificate { now: (self.time)(server.now, not_before), ..server })
    }
}

fn unix_time(second: i64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(second.try_into().unwrap_or_default()))
}
