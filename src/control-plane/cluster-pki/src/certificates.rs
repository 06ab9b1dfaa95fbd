//! Certificates that are rotated at runtime, after two thirds of their lifetime.
//!
//! Rotation is lazy: each handshake compares the clock with the renewal time, and the first one past it issues a new
//! certificate. This also covers suspend and clock jumps in either direction. Established connections are unaffected.

use std::{
    fmt,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use auth::{PkiError, pki::CertKeyPair};
use component_base::{SharedClock, clock::EARLIEST_PLAUSIBLE_TIME};
use jiff::Timestamp;
use rustls::{
    SignatureScheme,
    client::ResolvesClientCert,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
    time_provider::TimeProvider,
};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::tls::TlsError;

/// Issues a certificate that is valid at the given time.
type Issue = dyn Fn(Timestamp) -> Result<CertKeyPair, PkiError> + Send + Sync;

/// A certificate and key that are reissued on use once they are due for renewal.
pub struct RotatingCert {
    name: &'static str,
    clock: SharedClock,
    issue: Box<Issue>,
    current: RwLock<Current>,
}

struct Current {
    certified: CertKeyPair,
    key: Arc<CertifiedKey>,
    period: UsagePeriod,
}

/// The period in which a certificate is used: the first two thirds of its validity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsagePeriod {
    not_before: Timestamp,
    renew_at: Timestamp,
    /// The end of the validity.
    pub not_after: Timestamp,
}

impl UsagePeriod {
    /// Computes the period of a PEM certificate.
    ///
    /// # Errors
    /// Fails if the certificate cannot be parsed.
    pub fn from_pem(certificate: &str) -> Result<Self, TlsError> {
        let der = CertificateDer::from_pem_slice(certificate.as_bytes())?;
        let unreadable = |message: String| TlsError::Unreadable(message);
        let (_, parsed) = X509Certificate::from_der(&der).map_err(|error| unreadable(error.to_string()))?;
        let timestamp = |second: i64| Timestamp::from_second(second).map_err(|error| unreadable(error.to_string()));
        let not_before = timestamp(parsed.validity().not_before.timestamp())?;
        let not_after = timestamp(parsed.validity().not_after.timestamp())?;
        let used = not_after.duration_since(not_before) * 2 / 3;
        Ok(Self { not_before, renew_at: not_before.checked_add(used).unwrap_or(not_after), not_after })
    }

    /// Whether `now` is in the period. A certificate that is not yet valid needs renewal too.
    pub fn contains(self, now: Timestamp) -> bool {
        (self.not_before..self.renew_at).contains(&now)
    }

    /// The time from `now` until renewal is due, or zero if `now` is outside the period.
    pub fn until_renewal(self, now: Timestamp) -> Duration {
        if self.contains(now) {
            self.renew_at.duration_since(now).try_into().unwrap_or_default()
        } else {
            Duration::ZERO
        }
    }
}

impl RotatingCert {
    /// Calls `issue` now and at every renewal. `name` identifies the certificate in logs.
    ///
    /// # Errors
    /// Fails if the first certificate cannot be issued.
    pub fn new(
        name: &'static str,
        clock: &SharedClock,
        issue: impl Fn(Timestamp) -> Result<CertKeyPair, PkiError> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, RenewalError> {
        let current = issue_current(&issue, clock.now())?;
        Ok(Arc::new(Self { name, clock: clock.clone(), issue: Box::new(issue), current: RwLock::new(current) }))
    }

    /// Returns the current certificate and key, renewing them if due.
    pub fn certified(&self) -> CertKeyPair {
        self.with_current(|current| current.certified.clone())
    }

    /// Returns the usage period of the current certificate.
    pub fn period(&self) -> UsagePeriod {
        self.with_current(|current| current.period)
    }

    pub(crate) fn name(&self) -> &'static str {
        self.name
    }

    /// Renews the certificate before it is due.
    pub(crate) fn renew(&self) {
        self.replace(&mut self.current.write().unwrap_or_else(PoisonError::into_inner), self.clock.now());
    }

    fn with_current<T>(&self, read: impl Fn(&Current) -> T) -> T {
        let now = self.clock.now();
        {
            // Nothing panics while the lock is held, and the value is only ever replaced whole.
            let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
            // A certificate that is dated by an unset clock would have expired for every client.
            let is_clock_reset = now < current.period.not_before.min(EARLIEST_PLAUSIBLE_TIME);
            if current.period.contains(now) || is_clock_reset {
                return read(&current);
            }
        }
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);

        // Another connection may have renewed it meanwhile.
        if !current.period.contains(now) {
            self.replace(&mut current, now);
        }

        read(&current)
    }

    fn replace(&self, current: &mut Current, now: Timestamp) {
        match issue_current(&*self.issue, now) {
            Ok(new) => {
                tracing::info!(certificate = self.name, next = %new.period.renew_at, "renewed certificate");
                *current = new;
            }
            Err(error) => {
                tracing::error!(certificate = self.name, %error, "failed to renew certificate; keeping the old one")
            }
        }
    }

    fn key(&self) -> Arc<CertifiedKey> {
        self.with_current(|current| current.key.clone())
    }
}

/// The reason a certificate could not be issued.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    /// The CA failed to sign it.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The issued certificate or key is unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

fn issue_current(issue: &Issue, now: Timestamp) -> Result<Current, RenewalError> {
    let certified = issue(now)?;
    let chain = CertificateDer::pem_slice_iter(certified.certificate.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(TlsError::from)?;
    let key = PrivateKeyDer::from_pem_slice(certified.key.as_bytes()).map_err(TlsError::from)?;
    let key = CertifiedKey::from_der(chain, key, &net_utils::tls::crypto_provider()).map_err(TlsError::from)?;
    Ok(Current { period: UsagePeriod::from_pem(&certified.certificate)?, certified, key: Arc::new(key) })
}

impl fmt::Debug for RotatingCert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Keeps the key out of logs.
        write!(f, "RotatingCert({})", self.name)
    }
}

impl ResolvesServerCert for RotatingCert {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.key())
    }
}

impl ResolvesClientCert for RotatingCert {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Adapts the injected clock for rustls, so that certificates are issued and validated by the same clock.
#[derive(Debug)]
pub struct ClockTime(pub SharedClock);

impl TimeProvider for ClockTime {
    fn current_time(&self) -> Option<UnixTime> {
        let seconds = u64::try_from(self.0.now().as_second()).ok()?;
        Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
    }
}

#[cfg(test)]
mod tests {
    use auth::ClusterCa;
    use component_base::clock::ManualClock;
    use jiff::SignedDuration;

    use super::*;

    const DAY: SignedDuration = SignedDuration::from_hours(24);

    #[test]
    fn certificate_is_renewed_at_two_thirds_and_after_clock_jumps() {
        let dir = tempfile::tempdir().unwrap();
        let start: Timestamp = "2026-01-01T12:00:00Z".parse().unwrap();
        let manual = Arc::new(ManualClock::new(start));
        let clock: SharedClock = manual.clone();
        let ca = ClusterCa::open_or_create(dir.path(), &*clock).unwrap();
        let cert = RotatingCert::new("test", &clock, move |now| ca.peer("1.x", now));
        let cert = cert.unwrap();
        let chain = || cert.key().cert.clone();
        let first = chain();

        let at = |day: i32| manual.set(start + DAY * day);
        for day in [1, 100, 242] {
            at(day);
            assert_eq!(chain(), first, "day {day}");
        }

        assert!(cert.period().until_renewal(clock.now()) < Duration::from_secs(3 * 24 * 3600));
        at(244);
        let second = chain();
        assert_ne!(second, first);
        at(245);
        assert_eq!(chain(), second);

        // Years pass without a handshake.
        at(2000);
        let third = chain();
        assert_ne!(third, second);
        assert!(UsagePeriod::from_pem(&cert.certified().certificate).unwrap().contains(clock.now()));

        manual.set(Timestamp::UNIX_EPOCH);
        assert_eq!(chain(), third, "an unset clock issues no certificate");

        // The clock is set back.
        at(10);
        let fourth = chain();
        assert_ne!(fourth, third, "a certificate that is not yet valid is renewed too");
        assert!(cert.period().contains(clock.now()));
        assert_eq!(cert.period().until_renewal(start + DAY * 2000), Duration::ZERO);
    }

    #[test]
    fn old_certificate_is_kept_when_renewal_fails() {
        let dir = tempfile::tempdir().unwrap();
        let start: Timestamp = "2026-01-01T12:00:00Z".parse().unwrap();
        let manual = Arc::new(ManualClock::new(start));
        let clock: SharedClock = manual.clone();
        let ca = ClusterCa::open_or_create(dir.path(), &*clock).unwrap();
        let cert = RotatingCert::new("test", &clock, move |now| match now == start {
            true => ca.peer("1.x", now),
            false => Err(PkiError::Usage("nothing".to_owned())),
        });
        let cert = cert.unwrap();
        let first = cert.key().cert.clone();
        manual.set(start + DAY * 300);
        assert_eq!(cert.key().cert, first);
    }
}
