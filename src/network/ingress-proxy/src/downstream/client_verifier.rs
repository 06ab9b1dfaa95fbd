//! Adds to webpki's validation of client certificates what nginx has: a limit on the chain's depth, and X.509 version 1.
//!
//! `openssl x509 -req` creates version 1 before OpenSSL 3.2. Such a certificate is accepted only as a leaf that a trusted CA has signed
//! directly. webpki cannot apply name constraints or revocation lists to it, so it is rejected if there are any.

use std::sync::Arc;

use ingress_config::{ClientValidation, InvalidCertificate};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerifier},
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{CertificateDer, UnixTime, pem::PemObject},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use x509_parser::{certificate::X509Certificate, x509::X509Version};

/// Ends the search in a cycle of issuers. webpki accepts fewer intermediates.
const MAX_DEPTH: u32 = 16;

#[derive(Debug)]
pub(super) struct ClientVerifier {
    webpki: Arc<dyn ClientCertVerifier>,
    /// Checks handshake signatures, also for version 1.
    handshake: Arc<dyn ServerCertVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
    cas: Vec<TrustedCa>,
    has_crls: bool,
    max_depth: Option<u32>,
}

/// A certificate of the CA bundle. The names are in DER.
#[derive(Debug)]
struct TrustedCa {
    subject: Vec<u8>,
    issuer: Vec<u8>,
    public_key: Vec<u8>,
    has_name_constraints: bool,
}

impl TrustedCa {
    fn parse(der: &[u8]) -> Option<Self> {
        let certificate = parse(der)?;
        Some(Self {
            subject: certificate.subject().as_raw().to_vec(),
            issuer: certificate.issuer().as_raw().to_vec(),
            public_key: certificate.public_key().subject_public_key.data.to_vec(),
            has_name_constraints: !matches!(certificate.name_constraints(), Ok(None)),
        })
    }
}

impl ClientVerifier {
    pub fn new(config: &ClientValidation) -> Result<Self, InvalidCertificate> {
        let cas = CertificateDer::pem_slice_iter(config.ca_bundle.as_bytes());
        Ok(Self {
            webpki: config.verifier()?,
            handshake: net_utils::tls::insecure_verifier(),
            algorithms: net_utils::tls::crypto_provider().signature_verification_algorithms,
            cas: cas.filter_map(|der| TrustedCa::parse(&der.ok()?)).collect(),
            has_crls: !config.crls.is_empty(),
            max_depth: config.max_depth,
        })
    }

    /// Follows the issuers' names to a root CA, and returns the client's certificates on the way. Validation with only those cannot find
    /// a longer chain. As in OpenSSL, the intermediates in the CA bundle count too.
    fn chain_within<'a>(
        &self,
        max_depth: u32,
        leaf: &X509Certificate<'_>,
        intermediates: &[CertificateDer<'a>],
    ) -> Option<Vec<CertificateDer<'a>>> {
        let trusted = |name: &[u8]| self.cas.iter().find(|ca| ca.subject == name);
        let presented: Vec<_> = intermediates.iter().filter_map(|der| Some((der, parse(der)?))).collect();

        let mut chain = Vec::new();
        let mut issuer = leaf.issuer().as_raw();
        for _ in 0..=max_depth.min(MAX_DEPTH) {
            match trusted(issuer) {
                Some(ca) if ca.issuer == ca.subject || trusted(&ca.issuer).is_none() => return Some(chain),
                Some(ca) => issuer = ca.issuer.as_slice(),
                None => {
                    let (der, next) = presented.iter().find(|(_, next)| next.subject().as_raw() == issuer)?;
                    chain.push(CertificateDer::clone(der));
                    issuer = next.issuer().as_raw();
                }
            }
        }
        None
    }

    fn verify_version_1(&self, leaf: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
        if !leaf.extensions().is_empty() || leaf.signature_algorithm != leaf.tbs_certificate.signature {
            return Err(CertificateError::BadEncoding);
        }

        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        if now < leaf.validity().not_before.timestamp() {
            return Err(CertificateError::NotValidYet);
        }
        if now > leaf.validity().not_after.timestamp() {
            return Err(CertificateError::Expired);
        }

        let signed: &[u8] = leaf.tbs_certificate.as_ref();
        let is_issuer = |ca: &&TrustedCa| {
            let mut algorithms = self.algorithms.all.iter();
            ca.subject == leaf.issuer().as_raw()
                && algorithms.any(|algorithm| {
                    algorithm.verify_signature(&ca.public_key, signed, &leaf.signature_value.data).is_ok()
                })
        };
        match self.cas.iter().find(is_issuer) {
            None => Err(CertificateError::UnknownIssuer),
            Some(ca) if ca.has_name_constraints => Err(CertificateError::UnhandledCriticalExtension),
            Some(_) if self.has_crls => Err(CertificateError::UnknownRevocationStatus),
            Some(_) => Ok(()),
        }
    }
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    let (rest, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    rest.is_empty().then_some(certificate)
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.webpki.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let leaf = parse(end_entity);
        let chain = self.max_depth.map(|max_depth| {
            let chain = leaf.as_ref().and_then(|leaf| self.chain_within(max_depth, leaf, intermediates));
            chain.ok_or(CertificateError::UnknownIssuer)
        });
        let chain = chain.transpose()?;

        if let Some(leaf) = leaf.filter(|leaf| leaf.version() == X509Version::V1) {
            self.verify_version_1(&leaf, now)?;
            return Ok(ClientCertVerified::assertion());
        }
        self.webpki.verify_client_cert(end_entity, chain.as_deref().unwrap_or(intermediates), now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.handshake.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.handshake.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}
