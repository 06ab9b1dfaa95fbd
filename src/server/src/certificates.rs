//! The certificates that a server shows, made anew as soon as two thirds of their life are over, while it runs.
//!
//! Nobody waits for that moment. Whenever a connection needs a certificate, the clock is looked at: one comparison. So the
//! first connection after it gets a new one, also after a machine slept or its clock was set, in either direction; those
//! that are there go on.

use std::{
    fmt,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use auth::{PkiError, pki::CertKeyPair};
use component_base::SharedClock;
use jiff::Timestamp;
use rustls::{
    SignatureScheme,
    client::ResolvesClientCert,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
    time_provider::TimeProvider,
};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::tls::TlsError;

/// Makes a certificate that is good from a moment on.
type Issue = dyn Fn(Timestamp) -> Result<CertKeyPair, PkiError> + Send + Sync;

/// A certificate with its key that is never too old to be shown.
pub struct Renewed {
    what: &'static str,
    clock: SharedClock,
    issue: Box<Issue>,
    /// What is shown behind the certificate, PEM.
    authority: Option<String>,
    current: RwLock<Current>,
}

struct Current {
    certified: CertKeyPair,
    key: Arc<CertifiedKey>,
    life: Life,
}

/// From when until when something is to be shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Life {
    begins: Timestamp,
    renew_at: Timestamp,
}

impl Life {
    /// That of a certificate, PEM: two thirds of it are used.
    ///
    /// # Errors
    /// When it is none.
    pub fn of(certificate: &str) -> Result<Self, TlsError> {
        let der = CertificateDer::from_pem_slice(certificate.as_bytes())?;
        let unreadable = |why: String| TlsError::Unreadable(why);
        let (_, read) = X509Certificate::from_der(&der).map_err(|error| unreadable(error.to_string()))?;
        let moment = |second: i64| Timestamp::from_second(second).map_err(|error| unreadable(error.to_string()));
        let (begins, ends) =
            (moment(read.validity().not_before.timestamp())?, moment(read.validity().not_after.timestamp())?);
        let used = ends.duration_since(begins) * 2 / 3;
        Ok(Self { begins, renew_at: begins.checked_add(used).unwrap_or(ends) })
    }

    /// Whether it is to be shown at `now`: before its time it is as bad as after it.
    pub fn holds(self, now: Timestamp) -> bool {
        (self.begins..self.renew_at).contains(&now)
    }

    /// How long it is from `now` until it is to be replaced.
    pub fn left(self, now: Timestamp) -> Duration {
        if self.holds(now) { self.renew_at.duration_since(now).try_into().unwrap_or_default() } else { Duration::ZERO }
    }
}

impl Renewed {
    /// What `issue` makes now, and again whenever it is time; `what` it is, for the log.
    ///
    /// # Errors
    /// When none can be made.
    pub fn new(
        what: &'static str,
        clock: &SharedClock,
        authority: Option<&str>,
        issue: impl Fn(Timestamp) -> Result<CertKeyPair, PkiError> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, RenewalError> {
        let current = make(&issue, clock.now(), authority)?;
        let (clock, authority) = (clock.clone(), authority.map(str::to_owned));
        Ok(Arc::new(Self { what, clock, issue: Box::new(issue), authority, current: RwLock::new(current) }))
    }

    /// The certificate and key to be shown now.
    pub fn certified(&self) -> CertKeyPair {
        self.look(|current| current.certified.clone())
    }

    /// How long they are to be shown.
    pub fn life(&self) -> Life {
        self.look(|current| current.life)
    }

    fn look<T>(&self, take: impl Fn(&Current) -> T) -> T {
        let now = self.clock.now();
        {
            // Nothing panics while it is held; and what is there would be whole.
            let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
            if current.life.holds(now) {
                return take(&current);
            }
        }
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        // Another connection may have been faster.
        if !current.life.holds(now) {
            match make(&*self.issue, now, self.authority.as_deref()) {
                Ok(new) => {
                    tracing::info!(what = self.what, next = %new.life.renew_at, "a certificate is renewed");
                    *current = new;
                }
                Err(error) => {
                    tracing::error!(what = self.what, %error, "a certificate cannot be renewed: the old one is shown")
                }
            }
        }
        take(&current)
    }

    fn key(&self) -> Arc<CertifiedKey> {
        self.look(|current| current.key.clone())
    }
}

/// Why there is no certificate to show.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    /// The authority does not make one.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// It makes something else.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

fn make(issue: &Issue, now: Timestamp, authority: Option<&str>) -> Result<Current, RenewalError> {
    let certified = issue(now)?;
    let shown = format!("{}{}", certified.certificate, authority.unwrap_or_default());
    let chain =
        CertificateDer::pem_slice_iter(shown.as_bytes()).collect::<Result<Vec<_>, _>>().map_err(TlsError::from)?;
    let key = PrivateKeyDer::from_pem_slice(certified.key.as_bytes()).map_err(TlsError::from)?;
    let key = CertifiedKey::from_der(chain, key, &ring::default_provider()).map_err(TlsError::from)?;
    Ok(Current { life: Life::of(&certified.certificate)?, certified, key: Arc::new(key) })
}

impl fmt::Debug for Renewed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Logs must not hold the key.
        write!(f, "Renewed({})", self.what)
    }
}

impl ResolvesServerCert for Renewed {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.key())
    }
}

impl ResolvesClientCert for Renewed {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The injected clock, as TLS asks for the time: what is signed by it is judged by it.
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
    fn what_is_shown_is_renewed_at_two_thirds_of_its_life_and_when_the_clock_jumps_either_way() {
        let folder = tempfile::tempdir().unwrap();
        let start: Timestamp = "2026-01-01T12:00:00Z".parse().unwrap();
        let manual = Arc::new(ManualClock::new(start));
        let clock: SharedClock = manual.clone();
        let authority = Arc::new(ClusterCa::open_or_create(folder.path(), &*clock).unwrap());
        let issuer = authority.clone();
        let renewed =
            Renewed::new("test", &clock, Some(authority.certificate_pem()), move |now| issuer.peer("1.x", now));
        let renewed = renewed.unwrap();
        let shown = || renewed.key().cert.clone();
        let first = shown();
        assert_eq!(first.len(), 2, "with its authority");
        let at = |day: i32| manual.set(start + DAY * day);
        for day in [1, 100, 242] {
            at(day);
            assert_eq!(shown(), first, "day {day}");
        }
        assert!(renewed.life().left(clock.now()) < Duration::from_secs(3 * 24 * 3600));
        at(244);
        let second = shown();
        assert_ne!(second, first);
        at(245);
        assert_eq!(shown(), second);
        // Nobody asked for years.
        at(2000);
        let third = shown();
        assert_ne!(third, second);
        assert!(Life::of(&renewed.certified().certificate).unwrap().holds(clock.now()));
        // The clock had been wrong.
        at(10);
        let fourth = shown();
        assert_ne!(fourth, third, "one that is not good yet is as bad as one that has ended");
        assert!(renewed.life().holds(clock.now()));
        assert_eq!(renewed.life().left(start + DAY * 2000), Duration::ZERO);
    }

    #[test]
    fn what_cannot_be_renewed_is_shown_on() {
        let folder = tempfile::tempdir().unwrap();
        let start: Timestamp = "2026-01-01T12:00:00Z".parse().unwrap();
        let manual = Arc::new(ManualClock::new(start));
        let clock: SharedClock = manual.clone();
        let authority = ClusterCa::open_or_create(folder.path(), &*clock).unwrap();
        let renewed = Renewed::new("test", &clock, None, move |now| match now == start {
            true => authority.peer("1.x", now),
            false => Err(PkiError::Usage("nothing".to_owned())),
        });
        let renewed = renewed.unwrap();
        let first = renewed.key().cert.clone();
        manual.set(start + DAY * 300);
        assert_eq!(renewed.key().cert, first);
    }
}
