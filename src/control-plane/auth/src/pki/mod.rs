//! A CA, and the certificates and kubeconfigs that it issues.
//!
//! Leaf certificates are issued on demand: at every start, at every rotation, and when they near expiry.

mod subject;

use std::{
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use apimachinery::SERVERS_EXTENSION;
use base64::{Engine, engine::general_purpose::STANDARD};
use component_base::{Clock, clock::EARLIEST_PLAUSIBLE_TIME};
use fs_utils::files;
use jiff::{SignedDuration, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SubjectPublicKeyInfo,
};
use ring::digest::{SHA256, digest};
use x509_parser::{
    certification_request::X509CertificationRequest,
    extensions::{GeneralName, ParsedExtension},
    prelude::FromDer,
};

use crate::keyring::Key;

/// Validity of the CA certificate, chosen to outlast the hardware.
const CA_VALIDITY_DAYS: i64 = 3650 * 2;
/// Validity of a leaf certificate.
const LEAF_VALIDITY_DAYS: i64 = 365;
/// How far `notBefore` is backdated for a CSR with `expirationSeconds`, to tolerate clock skew.
const BACKDATE: SignedDuration = SignedDuration::from_mins(5);

/// An error from loading, storing or issuing certificates and keys.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file or directory could not be read or written.
    #[error("failed to access {}: {source}", path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file does not contain a valid key or certificate.
    #[error("failed to parse {}: {reason}", path.display())]
    Corrupt {
        /// The key or certificate file.
        path: PathBuf,
        /// The parser's error message.
        reason: String,
    },
    /// Key generation or signing failed, or the CSR or a name is invalid.
    #[error("failed to create certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// A service account key is not on the P-256 curve.
    #[error("failed to load service account key: expected a P-256 key")]
    TokenKey,
    /// A CSR is malformed, or has a subject that this CA does not sign.
    #[error("failed to sign CSR: {0}")]
    Request(String),
    /// A CSR requests a key usage that this CA does not sign.
    #[error("failed to sign CSR: unsupported usage {0:?}; request \"client auth\" or \"server auth\"")]
    Usage(String),
}

/// A leaf certificate and its private key.
#[derive(Debug, Clone)]
pub struct CertKeyPair {
    /// The certificate chain, as PEM.
    pub certificate: String,
    /// The private key, as PKCS #8 PEM.
    pub key: String,
}

/// A self-signed CA that issues client, serving and peer certificates.
pub struct ClusterCa {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    /// Appended to every issued certificate, for verifiers that trust only the previous CA.
    cross_certificate: String,
}

impl ClusterCa {
    /// Parses a CA.
    ///
    /// # Errors
    /// Fails if its key or certificate is invalid.
    pub fn new(key: &Key) -> Result<Self, PkiError> {
        let issuer = Issuer::from_ca_cert_pem(&key.certificate, KeyPair::from_pem(&key.private_key)?)?;
        Ok(Self { issuer, certificate: key.certificate.clone(), cross_certificate: key.cross_certificate.clone() })
    }

    /// Generates a CA for `purpose`, cross-signed by `previous`. Its name is unique, so that verifiers tell them apart.
    pub(crate) fn generate(purpose: &str, previous: Option<&Self>, now: Timestamp) -> Result<Key, PkiError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let suffix: String =
            digest(&SHA256, key.public_key_raw()).as_ref()[..4].iter().map(|byte| format!("{byte:02x}")).collect();

        let mut params = CertificateParams::default();
        params.distinguished_name = distinguished_name(&format!("coracle-{purpose}-ca-{suffix}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages =
            vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
        // Counted from an unset clock, the CA would have expired in 1990 once the clock is set.
        set_validity(&mut params, now.max(EARLIEST_PLAUSIBLE_TIME), CA_VALIDITY_DAYS);
        // Valid from the Unix epoch, because the clock may also be set back.
        params.not_before = rcgen::date_time_ymd(1970, 1, 1);
        let certificate = params.self_signed(&key)?.pem();

        params.use_authority_key_identifier_extension = true;
        let cross = previous.map(|previous| params.signed_by(&key, &previous.issuer)).transpose()?;
        let cross_certificate = cross.map(|cross| cross.pem()).unwrap_or_default();
        Ok(Key { private_key: key.serialize_pem(), certificate, cross_certificate })
    }

    /// Loads `ca.crt` and `ca.key` from `dir`, creating them on first use.
    ///
    /// # Errors
    /// Fails if the directory is not accessible or the files are corrupt.
    pub fn open_or_create(dir: &Path, clock: &dyn Clock) -> Result<Self, PkiError> {
        let certificate_path = dir.join("ca.crt");
        let key_path = dir.join("ca.key");
        create_private_dir(dir)?;

        if !certificate_path.exists() {
            let key = Self::generate("cluster", None, clock.now())?;
            // Write the key first: the presence of the certificate marks the CA as complete.
            write_private(&key_path, key.private_key.as_bytes())?;
            write_private(&certificate_path, key.certificate.as_bytes())?;
        }

        let certificate = read(&certificate_path)?;
        let corrupt =
            |path: &Path, error: rcgen::Error| PkiError::Corrupt { path: path.to_owned(), reason: error.to_string() };
        let key = KeyPair::from_pem(&read(&key_path)?).map_err(|error| corrupt(&key_path, error))?;
        let issuer = Issuer::from_ca_cert_pem(&certificate, key).map_err(|error| corrupt(&certificate_path, error))?;
        Ok(Self { issuer, certificate, cross_certificate: String::new() })
    }

    pub(crate) fn key(&self) -> Key {
        let certificate = self.certificate.clone();
        let cross_certificate = self.cross_certificate.clone();
        Key { private_key: self.issuer.key().serialize_pem(), certificate, cross_certificate }
    }

    /// Returns the CA certificate as PEM.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate
    }

    /// Issues a client certificate with `user` as the common name and `groups` as the organizations.
    ///
    /// # Errors
    /// Fails if a name is not valid in a certificate.
    pub fn client(&self, user: &str, groups: &[&str], now: Timestamp) -> Result<CertKeyPair, PkiError> {
        let mut params = CertificateParams::default();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue_leaf(params, &subject::encode(user, groups), now)
    }

    /// Issues a serving certificate with `names` (DNS names and IP addresses) as its SANs.
    ///
    /// # Errors
    /// Fails if a name is not valid in a certificate.
    pub fn server(&self, common_name: &str, names: &[String], now: Timestamp) -> Result<CertKeyPair, PkiError> {
        let mut params = CertificateParams::default();
        for san in names {
            params.subject_alt_names.push(match san.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(san.as_str().try_into()?),
            });
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        self.issue_leaf(params, &subject::encode(common_name, &[]), now)
    }

    /// Issues a peer certificate for `name`, valid for both client and server authentication.
    ///
    /// # Errors
    /// Fails if the name is not valid in a certificate.
    pub fn peer(&self, name: &str, now: Timestamp) -> Result<CertKeyPair, PkiError> {
        let mut params = CertificateParams::default();
        params.subject_alt_names.push(SanType::DnsName(name.try_into()?));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        self.issue_leaf(params, &subject::encode(name, &[]), now)
    }

    /// Signs a PEM CSR, keeping its subject, SANs and public key, and no other extension. `usages`
    /// are the names of the Kubernetes CSR API.
    ///
    /// The certificate is valid for `seconds`, capped at a year. Without `seconds` it is backdated by a day like every
    /// other leaf, so a node's certificate stays valid when a server clock that was on local time is corrected.
    ///
    /// # Errors
    /// Fails if the CSR is malformed or requests a usage other than those of TLS clients and servers.
    pub fn sign_request(
        &self,
        request: &str,
        usages: &[String],
        seconds: Option<i64>,
        now: Timestamp,
    ) -> Result<String, PkiError> {
        let invalid = |error: &dyn std::error::Error| PkiError::Request(error.to_string());
        let (_, pem) = x509_parser::pem::parse_x509_pem(request.as_bytes()).map_err(|error| invalid(&error))?;
        let (_, request) = X509CertificationRequest::from_der(&pem.contents).map_err(|error| invalid(&error))?;
        request.verify_signature().map_err(|error| invalid(&error))?;
        let info = &request.certification_request_info;
        subject::check_unambiguous(&info.subject)?;

        let mut params = CertificateParams::default();
        params.subject_alt_names = requested_names(&request)?;
        set_validity(&mut params, now, LEAF_VALIDITY_DAYS);

        // Use second rather than day precision: clients that renew at a fraction of the lifetime depend on both bounds.
        let from_unix = |second: i64| {
            let second = u64::try_from(second).unwrap_or_default();
            rcgen::date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(second)
        };
        if let Some(seconds) = seconds {
            params.not_before = from_unix(now.as_second().saturating_sub(BACKDATE.as_secs()));
            params.not_after = params.not_after.min(from_unix(now.as_second().saturating_add(seconds)));
        }

        for usage in usages {
            match usage.as_str() {
                "digital signature" | "signing" => params.key_usages.push(KeyUsagePurpose::DigitalSignature),
                "key encipherment" => params.key_usages.push(KeyUsagePurpose::KeyEncipherment),
                "client auth" => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth),
                "server auth" => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth),
                other => return Err(PkiError::Usage(other.to_owned())),
            }
        }
        self.sign(&params, info.subject.as_raw(), &SubjectPublicKeyInfo::from_der(info.subject_pki.raw)?)
    }

    fn issue_leaf(
        &self,
        mut params: CertificateParams,
        subject: &[u8],
        now: Timestamp,
    ) -> Result<CertKeyPair, PkiError> {
        set_validity(&mut params, now, LEAF_VALIDITY_DAYS);
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Ok(CertKeyPair { certificate: self.sign(&params, subject, &key)?, key: key.serialize_pem() })
    }

    /// Signs a certificate with the DER `subject`, and returns its chain as PEM.
    fn sign(&self, params: &CertificateParams, subject: &[u8], key: &impl PublicKeyData) -> Result<String, PkiError> {
        let der = subject::replace(&params.signed_by(key, &self.issuer)?, subject, self.issuer.key())?;
        let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        Ok(pem::encode_config(&pem::Pem::new("CERTIFICATE", der), config) + &self.cross_certificate)
    }
}

fn distinguished_name(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

/// Returns the SANs of the four types that Kubernetes' signers copy.
fn requested_names(request: &X509CertificationRequest<'_>) -> Result<Vec<SanType>, PkiError> {
    let mut names = Vec::new();
    for extension in request.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(requested) = extension else { continue };
        for name in &requested.general_names {
            names.push(match *name {
                GeneralName::DNSName(name) => SanType::DnsName(name.try_into()?),
                GeneralName::RFC822Name(name) => SanType::Rfc822Name(name.try_into()?),
                GeneralName::URI(uri) => SanType::URI(uri.try_into()?),
                GeneralName::IPAddress(bytes) => {
                    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                    let ip = ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                    SanType::IpAddress(ip.map_err(|_| rcgen::Error::InvalidIpAddressOctetLength(bytes.len()))?)
                }
                _ => continue,
            });
        }
    }
    Ok(names)
}

/// Returns the subject organizations (Kubernetes groups) of a PEM CSR, or none if it cannot be parsed.
pub fn csr_organizations(csr_pem: &[u8]) -> Vec<String> {
    let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(csr_pem) else { return Vec::new() };
    let Ok((_, request)) = X509CertificationRequest::from_der(&pem.contents) else { return Vec::new() };
    let organizations = request.certification_request_info.subject.iter_organization();
    organizations.filter_map(|name| name.as_str().ok().map(str::to_owned)).collect()
}

/// Sets a validity of `days`, with day precision. `notBefore` is backdated by a day to tolerate clock skew.
fn set_validity(params: &mut CertificateParams, now: Timestamp, days: i64) {
    let date_after = |hours: i64| {
        // The TLS library rejects times before 1970, which backdating would produce on an unset clock.
        let time = now.checked_add(SignedDuration::from_hours(hours)).unwrap_or(now).max(Timestamp::UNIX_EPOCH);
        let date = time.to_zoned(jiff::tz::TimeZone::UTC).date();
        rcgen::date_time_ymd(
            i32::from(date.year()),
            u8::try_from(date.month()).unwrap_or(1),
            u8::try_from(date.day()).unwrap_or(1),
        )
    };
    params.not_before = date_after(-24);
    params.not_after = date_after(days * 24);
}

/// Renders a YAML kubeconfig that points at the first URL in `servers` and lists all of them in [`SERVERS_EXTENSION`].
pub fn kubeconfig(servers: &[String], ca_pem: &str, user: &str, client: &CertKeyPair) -> String {
    let encode = |pem: &str| STANDARD.encode(pem);
    let server = servers.first().map_or("", String::as_str);
    let all: String = servers.iter().map(|server| format!("      - {server}\n")).collect();
    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- name: coracle\n  cluster:\n    certificate-authority-data: {}\n    \
         server: {server}\n    extensions:\n    - name: {SERVERS_EXTENSION}\n      extension:\n{all}contexts:\n- name: coracle\n  context:\n    cluster: coracle\n    user: {user}\n\
         current-context: coracle\npreferences: {{}}\nusers:\n- name: {user}\n  user:\n    \
         client-certificate-data: {}\n    client-key-data: {}\n",
        encode(ca_pem),
        encode(&client.certificate),
        encode(&client.key),
    )
}

pub(crate) fn read(path: &Path) -> Result<String, PkiError> {
    fs::read_to_string(path).map_err(|source| PkiError::File { path: path.to_owned(), source })
}

/// Creates a directory that only its owner can access.
///
/// # Errors
/// Fails on I/O errors.
pub fn create_private_dir(dir: &Path) -> Result<(), PkiError> {
    files::create_private_dir(dir).map_err(|source| PkiError::File { path: dir.to_owned(), source })
}

/// Atomically writes a file that only its owner can read.
///
/// # Errors
/// Fails on I/O errors.
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<(), PkiError> {
    files::write_private(path, bytes).map_err(|source| PkiError::File { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use component_base::{SystemClock, clock::ManualClock};

    use super::*;

    #[test]
    fn ca_is_created_once_with_private_key_file() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let first = ClusterCa::open_or_create(dir.path(), &SystemClock).expect("create CA");
        let again = ClusterCa::open_or_create(dir.path(), &SystemClock).expect("load CA");
        assert_eq!(first.certificate_pem(), again.certificate_pem());
        let mode = fs::metadata(dir.path().join("ca.key")).expect("must exist").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn certificates_issued_in_1970_parse_and_ca_survives_clock_correction() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let clock = ManualClock::new(Timestamp::UNIX_EPOCH + SignedDuration::from_mins(1));
        let ca = ClusterCa::open_or_create(dir.path(), &clock).expect("create CA");

        let validity_bounds = |pem: &str| {
            let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).expect("PEM");
            let certificate = pem.parse_x509().expect("parse certificate");
            (certificate.validity().not_before.timestamp(), certificate.validity().not_after.timestamp())
        };
        let (not_before, not_after) = validity_bounds(ca.certificate_pem());
        assert!(
            not_before == 0 && not_after > EARLIEST_PLAUSIBLE_TIME.as_second() + 19 * 365 * 86_400,
            "{not_before} {not_after}"
        );
        assert_eq!(validity_bounds(&ca.peer("1.x", clock.now()).expect("sign").certificate).0, 0);
    }

    #[test]
    fn csr_is_signed_with_requested_usages_and_lifetime() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let ca = ClusterCa::open_or_create(dir.path(), &SystemClock).expect("create CA");
        let key = KeyPair::generate().expect("create key");
        let mut params = CertificateParams::default();
        params.distinguished_name = distinguished_name("system:node:n");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);

        let request = params.serialize_request(&key).and_then(|request| request.pem()).expect("create CSR");
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().expect("valid timestamp");
        let usages = |usages: &[&str]| usages.iter().map(|usage| (*usage).to_owned()).collect::<Vec<_>>();
        let signed = ca.sign_request(&request, &usages(&["digital signature", "client auth"]), Some(600), now);
        let (_, pem) =
            x509_parser::pem::parse_x509_pem(signed.expect("sign").as_bytes()).map(|it| ((), it.1)).expect("PEM");
        let certificate = pem.parse_x509().expect("parse certificate");
        assert_eq!(certificate.validity().not_before.timestamp(), now.as_second() - 300);
        assert_eq!(certificate.validity().not_after.timestamp(), now.as_second() + 600);
        assert!(!certificate.is_ca());

        let extended = certificate.extended_key_usage().expect("parse extension").expect("must exist").value;
        assert!(extended.client_auth && !extended.server_auth);
        let signed = ca.sign_request(&request, &usages(&["server auth"]), None, now).expect("sign");
        let (_, pem) = x509_parser::pem::parse_x509_pem(signed.as_bytes()).expect("PEM");
        let not_before = pem.parse_x509().expect("parse certificate").validity().not_before.timestamp();
        assert_eq!(not_before, now.as_second() - 86_400, "the clock may have been a time zone ahead");
        assert!(matches!(ca.sign_request(&request, &usages(&["cert sign"]), None, now), Err(PkiError::Usage(_))));
    }

    #[test]
    fn corrupt_ca_error_names_the_file() {
        let dir = tempfile::tempdir().expect("create temp dir");
        ClusterCa::open_or_create(dir.path(), &SystemClock).expect("create CA");
        fs::write(dir.path().join("ca.key"), "nonsense").expect("write file");
        let error = ClusterCa::open_or_create(dir.path(), &SystemClock).err().expect("must be rejected");
        assert!(error.to_string().contains("ca.key"), "{error}");
    }
}
