//! A certificate and its private key, stored in one file so that they are always replaced together.

use std::{collections::BTreeSet, net::IpAddr, path::Path};

use fs_utils::state_files::{self, FileError};
use jiff::Timestamp;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use x509_parser::{extensions::GeneralName, prelude::*};

/// Starts the optional first line, which PEM parsers skip.
const GENERATION_PREFIX: &str = "# generation ";

/// The reason that a certificate cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The input is not text.
    #[error(transparent)]
    Utf8(#[from] std::string::FromUtf8Error),
    /// The input has no PEM certificate.
    #[error(transparent)]
    Pem(#[from] rustls::pki_types::pem::Error),
    /// The DER is malformed.
    #[error(transparent)]
    Der(#[from] x509_parser::nom::Err<X509Error>),
    /// The validity period is out of range.
    #[error(transparent)]
    Validity(#[from] jiff::Error),
}

/// A certificate and its private key, concatenated as PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct CertifiedKeyPair {
    pem: String,
    not_before: Timestamp,
    expiry: Timestamp,
    hosts: BTreeSet<String>,
    issuer: Vec<u8>,
}

impl CertifiedKeyPair {
    /// Combines a PEM certificate chain and a PEM key.
    ///
    /// # Errors
    /// If the certificate cannot be parsed.
    pub fn new(certificate: &str, key: &str) -> Result<Self, CertificateError> {
        Self::parse(format!("{}\n{}", certificate.trim_end(), key.trim_start()))
    }

    pub(super) fn parse(pem: String) -> Result<Self, CertificateError> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes())?;
        let (_, certificate) = X509Certificate::from_der(&der)?;
        let timestamp = |time: ASN1Time| Timestamp::from_second(time.timestamp());
        let not_before = timestamp(certificate.validity().not_before)?;
        let expiry = timestamp(certificate.validity().not_after)?;
        let names = certificate.subject_alternative_name().ok().flatten();
        let hosts = names.into_iter().flat_map(|names| &names.value.general_names).filter_map(host).collect();
        Ok(Self { pem, not_before, expiry, hosts, issuer: certificate.issuer().as_raw().to_vec() })
    }

    /// Reads the file. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// If I/O or parsing fails.
    pub fn read(path: &Path) -> Result<Option<Self>, FileError> {
        let corrupt = |error: CertificateError| FileError::Corrupt { path: path.to_owned(), source: error.into() };
        state_files::read(path)?.map(|text| Self::parse(text).map_err(corrupt)).transpose()
    }

    /// Writes the file atomically.
    ///
    /// # Errors
    /// If I/O fails.
    pub fn write(&self, path: &Path) -> Result<(), FileError> {
        state_files::write(path, self.pem.as_bytes())
    }

    /// The certificate chain followed by the key.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Records that the certificate was requested after the rotation `generation`.
    pub fn with_generation(mut self, generation: u64) -> Self {
        if generation > 0 {
            self.pem.insert_str(0, &format!("{GENERATION_PREFIX}{generation}\n"));
        }
        self
    }

    /// The recorded generation, or 0.
    pub fn generation(&self) -> u64 {
        self.pem.strip_prefix(GENERATION_PREFIX).and_then(|rest| rest.lines().next()?.parse().ok()).unwrap_or(0)
    }

    /// The node that the subject names, if any.
    pub fn node_name(&self) -> Option<String> {
        let der = CertificateDer::from_pem_slice(self.pem.as_bytes()).ok()?;
        let (_, certificate) = X509Certificate::from_der(&der).ok()?;
        let name = certificate.subject().iter_common_name().next()?.as_str().ok()?;
        name.strip_prefix("system:node:").map(str::to_owned)
    }

    /// The issuer's name, as DER.
    pub fn issuer(&self) -> &[u8] {
        &self.issuer
    }

    /// The expiry time.
    pub fn expiry(&self) -> Timestamp {
        self.expiry
    }

    /// Whether `now` is within the validity period.
    pub fn is_valid(&self, now: Timestamp) -> bool {
        (self.not_before..self.expiry).contains(&now)
    }

    /// The DNS names and IPs among the subject alternative names.
    pub fn hosts(&self) -> &BTreeSet<String> {
        &self.hosts
    }

    /// The time to renew: two thirds into the lifetime, ± 5 % by `jitter` (0 to 1), so that nodes that joined together
    /// do not renew together.
    pub fn renew_at(&self, jitter: f64) -> Timestamp {
        let lifetime = self.expiry.duration_since(self.not_before);
        let fraction = 2.0 / 3.0 + (jitter.clamp(0.0, 1.0) - 0.5) / 10.0;
        self.not_before.checked_add(lifetime.mul_f64(fraction)).unwrap_or(self.expiry)
    }
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let four = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            four.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_at_two_thirds_of_the_lifetime() {
        let key = rcgen::KeyPair::generate().expect("a key");
        let mut params = rcgen::CertificateParams::new(vec!["n".to_owned(), "10.0.0.1".to_owned()]).expect("names");
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        params.not_after = rcgen::date_time_ymd(2026, 1, 31);
        let certificate = params.self_signed(&key).expect("signing succeeds");
        let key_pair = CertifiedKeyPair::new(&certificate.pem(), &key.serialize_pem()).expect("a pair");
        assert_eq!(key_pair.hosts().iter().map(String::as_str).collect::<Vec<_>>(), ["10.0.0.1", "n"]);

        for (jitter, expected) in [(0.5, "2026-01-21T"), (0.0, "2026-01-19T12"), (1.0, "2026-01-22T12")] {
            assert!(key_pair.renew_at(jitter).to_string().starts_with(expected), "{}", key_pair.renew_at(jitter));
        }
        for (day, valid) in [("2025-12-31", false), ("2026-01-01", true), ("2026-01-30", true), ("2026-01-31", false)] {
            let now = format!("{day}T00:00:00Z").parse().expect("a time");
            assert_eq!(key_pair.is_valid(now), valid, "{day}");
        }

        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("x.pem");
        key_pair.write(&path).expect("write succeeds");
        assert!(CertifiedKeyPair::read(&path).expect("read succeeds") == Some(key_pair));
        std::fs::write(&path, "nonsense").expect("write succeeds");
        assert!(CertifiedKeyPair::read(&path).err().expect("must be rejected").to_string().contains("x.pem"));
    }
}
