//! Certificate verification against a bundle of trusted certificates.

use std::sync::{Arc, LazyLock, PoisonError, RwLock};

use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, RootCertStore,
    client::{
        WantsClientCert, danger::ServerCertVerified, verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::CryptoProvider,
    pki_types::{CertificateDer, UnixTime, pem::PemObject},
    server::{ParsedCertificate, WebPkiClientVerifier, danger::ClientCertVerified},
};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{CertificateCheck, ServerCertificate, server_verifier};

pub(super) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = super::crypto_provider();
    provider.signature_verification_algorithms = super::ecdsa::extend(provider.signature_verification_algorithms);
    Arc::new(provider)
});

/// A CA bundle is unusable.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// The bundle is not valid PEM.
    #[error("failed to parse CA bundle: {0}")]
    Pem(#[from] rustls::pki_types::pem::Error),
    /// The bundle has no certificate that can be parsed.
    #[error("failed to parse CA bundle: it contains no valid PEM certificate")]
    Empty,
}

/// A set of trusted certificates, which can be replaced while TLS configurations use it.
///
/// As in Go, a server certificate that is itself in the bundle needs no chain. This admits the self-signed `CA:TRUE`
/// certificate that `openssl req -x509` creates, which webpki rejects as an end entity.
#[derive(Debug)]
pub struct TrustBundle(RwLock<Arc<Roots>>);

#[derive(Debug)]
struct Roots {
    anchors: Arc<RootCertStore>,
    certificates: Vec<CertificateDer<'static>>,
}

impl Roots {
    /// Skips the certificates that cannot be parsed, as Go does.
    fn new(certificates: Vec<CertificateDer<'static>>) -> Self {
        let mut anchors = RootCertStore::empty();
        anchors.add_parsable_certificates(certificates.iter().cloned());
        Self { anchors: Arc::new(anchors), certificates }
    }

    fn from_pem(pem: &[u8]) -> Result<Self, TrustError> {
        let roots = Self::new(CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>()?);
        if roots.anchors.is_empty() { Err(TrustError::Empty) } else { Ok(roots) }
    }
}

impl TrustBundle {
    /// Trusts the certificates in `pem`.
    ///
    /// # Errors
    /// Fails if there is no valid one.
    pub fn from_pem(pem: impl AsRef<[u8]>) -> Result<Arc<Self>, TrustError> {
        Roots::from_pem(pem.as_ref()).map(Self::new)
    }

    /// Reads the host's CA certificates, and trusts them and those in `extra_pem`, which may be empty.
    ///
    /// # Errors
    /// Fails if `extra_pem` is not empty and has no valid certificate.
    pub fn system_and(extra_pem: &[u8]) -> Result<Arc<Self>, TrustError> {
        let mut certificates = if extra_pem.is_empty() { Vec::new() } else { Roots::from_pem(extra_pem)?.certificates };

        let system = rustls_native_certs::load_native_certs();
        for error in system.errors {
            tracing::warn!(%error, "failed to load the host's CA certificates");
        }
        certificates.extend(system.certs);
        Ok(Self::new(Roots::new(certificates)))
    }

    /// Trusts the certificates in `pem` or, if it is empty, the host's CAs, which are read once per process.
    ///
    /// # Errors
    /// Fails if `pem` is not empty and has no valid certificate.
    pub fn from_pem_or_system(pem: &[u8]) -> Result<Arc<Self>, TrustError> {
        static SYSTEM: LazyLock<Arc<TrustBundle>> =
            LazyLock::new(|| TrustBundle::system_and(&[]).expect("there is nothing to parse"));
        if pem.is_empty() { Ok(SYSTEM.clone()) } else { Self::from_pem(pem) }
    }

    fn new(roots: Roots) -> Arc<Self> {
        Arc::new(Self(RwLock::new(Arc::new(roots))))
    }

    /// Replaces the certificates for all later handshakes.
    ///
    /// # Errors
    /// Fails if `pem` has no valid certificate. The bundle is then unchanged.
    pub fn replace(&self, pem: impl AsRef<[u8]>) -> Result<(), TrustError> {
        let roots = Arc::new(Roots::from_pem(pem.as_ref())?);
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = roots;
        Ok(())
    }

    /// Starts a client configuration that verifies servers against this bundle.
    pub fn client_config(self: Arc<Self>) -> ConfigBuilder<ClientConfig, WantsClientCert> {
        super::client_config(server_verifier(self))
    }

    fn roots(&self) -> Arc<Roots> {
        // The value is only ever replaced whole.
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn verify_client(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        WebPkiClientVerifier::builder_with_provider(self.roots().anchors.clone(), PROVIDER.clone())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?
            .verify_client_cert(end_entity, intermediates, now)
            .inspect_err(super::time::report_skew)
    }
}

impl CertificateCheck for TrustBundle {
    fn check(&self, server: ServerCertificate<'_>) -> Result<ServerCertVerified, rustls::Error> {
        let ServerCertificate { end_entity, intermediates, server_name, now, .. } = server;
        let roots = self.roots();
        let parsed = ParsedCertificate::try_from(end_entity)?;
        if roots.certificates.contains(end_entity) {
            check_trusted_leaf(end_entity, now)?;
        } else {
            let algorithms = PROVIDER.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots.anchors, intermediates, now, algorithms)
                .inspect_err(super::time::report_skew)
                .map_err(
                    // webpki reports `CA:TRUE` first, which hides that the certificate is missing from the bundle.
                    |error| if is_self_issued(end_entity) { CertificateError::UnknownIssuer.into() } else { error },
                )?;
        }

        verify_server_name(&parsed, server_name)?;
        Ok(ServerCertVerified::assertion())
    }
}

/// Checks the validity period and the extended key usage of a server certificate that is in the bundle.
fn check_trusted_leaf(der: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }

    match certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)? {
        Some(usage) if !usage.value.server_auth && !usage.value.any => Err(CertificateError::InvalidPurpose),
        _ => Ok(()),
    }
}

fn is_self_issued(der: &[u8]) -> bool {
    X509Certificate::from_der(der).is_ok_and(|(_, parsed)| parsed.issuer().as_raw() == parsed.subject().as_raw())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, Certificate, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair};
    use rustls::pki_types::ServerName;

    use super::*;

    /// Creates a `CA:TRUE` certificate for `hook.test` that is valid during 2026.
    fn self_signed(usages: &[ExtendedKeyUsagePurpose]) -> Certificate {
        let mut params = CertificateParams::new(["hook.test".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        (params.not_before, params.not_after) = (rcgen::date_time_ymd(2026, 1, 1), rcgen::date_time_ymd(2027, 1, 1));
        params.extended_key_usages = usages.to_vec();
        params.self_signed(&KeyPair::generate().unwrap()).unwrap()
    }

    fn verify(bundle: &TrustBundle, certificate: &Certificate, name: &str, year: i32) -> Result<(), CertificateError> {
        let now = u64::try_from(rcgen::date_time_ymd(year, 6, 1).unix_timestamp()).unwrap();
        let name = ServerName::try_from(name).unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
        let server = ServerCertificate {
            end_entity: certificate.der(),
            intermediates: &[],
            server_name: &name,
            ocsp_response: &[],
            now,
        };
        match bundle.check(server) {
            Ok(_) => Ok(()),
            Err(rustls::Error::InvalidCertificate(error)) => Err(error),
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn certificate_in_the_bundle_needs_no_chain_but_name_time_and_usage() {
        let trusted = self_signed(&[]);
        let client_only = self_signed(&[ExtendedKeyUsagePurpose::ClientAuth]);
        let bundle = TrustBundle::from_pem(trusted.pem() + &client_only.pem()).unwrap();

        assert_eq!(verify(&bundle, &trusted, "hook.test", 2026), Ok(()));
        assert!(verify(&bundle, &trusted, "other.test", 2026).is_err());
        assert_eq!(verify(&bundle, &trusted, "hook.test", 2025), Err(CertificateError::NotValidYet));
        assert_eq!(verify(&bundle, &trusted, "hook.test", 2027), Err(CertificateError::Expired));
        assert_eq!(verify(&bundle, &client_only, "hook.test", 2026), Err(CertificateError::InvalidPurpose));
        assert_eq!(verify(&bundle, &self_signed(&[]), "hook.test", 2026), Err(CertificateError::UnknownIssuer));
    }

    #[test]
    fn replacement_applies_only_if_it_is_valid() {
        let old = self_signed(&[]);
        let new = self_signed(&[]);
        let bundle = TrustBundle::from_pem(old.pem()).unwrap();

        assert!(matches!(bundle.replace("nonsense"), Err(TrustError::Empty)));
        assert_eq!(verify(&bundle, &old, "hook.test", 2026), Ok(()));

        bundle.replace(new.pem()).unwrap();
        assert_eq!(verify(&bundle, &new, "hook.test", 2026), Ok(()));
        assert_eq!(verify(&bundle, &old, "hook.test", 2026), Err(CertificateError::UnknownIssuer));
    }
}
