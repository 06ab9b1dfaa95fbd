//! Serving certificates, CA bundles and revocation lists.

use std::{fmt, sync::Arc};

use rustls::{
    RootCertStore,
    crypto::ring,
    pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, pem::PemObject},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::{CertifiedKey, SigningKey},
};
use serde::{Deserialize, Serialize};
use x509_parser::public_key::PublicKey;

use crate::{ClientValidation, ClientValidationMode, p521_key::P521Key};

/// The limit on the CA names that a handshake lists. TLS allows 64 KiB, and small clients accept less.
const MAX_CA_NAMES_BYTES: usize = 8 * 1024;

/// A certificate chain and its private key, in PEM.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Certificate {
    chain: String,
    key: String,
}

/// The reason that a certificate cannot be used. Messages contain no part of the input, so they are safe for statuses and Events.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCertificate {
    /// The chain is empty or malformed.
    #[error("tls.crt does not contain a valid PEM certificate")]
    Chain,
    /// The key is missing, malformed, encrypted or of an unsupported type.
    #[error(
        "tls.key does not contain an unencrypted PEM key of type RSA (2048 to 4096 bits), P-256, P-384, P-521 or Ed25519"
    )]
    Key,
    /// ring signs with no other sizes, and the `rsa` crate leaks keys through timing (RUSTSEC-2023-0071).
    #[error(
        "tls.crt has an RSA key of {0} bits; reissue it with an ECDSA key, or an RSA key of 2048, 3072 or 4096 bits"
    )]
    RsaKeySize(usize),
    /// The key belongs to another certificate.
    #[error("tls.key does not match the first certificate in tls.crt")]
    KeyMismatch,
    /// A CA bundle is empty, or one of its certificates is malformed.
    #[error("ca.crt does not consist of one or more valid PEM certificates")]
    CaBundle,
    /// A revocation list is malformed or of an unsupported kind.
    #[error("ca.crl does not consist of valid PEM revocation lists of version 2")]
    Crl,
}

impl Certificate {
    /// Validates the `tls.crt` and `tls.key` of a Secret.
    ///
    /// # Errors
    /// Fails if a proxy could not serve the certificate. Its names and validity period are not checked.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, InvalidCertificate> {
        let chain = str::from_utf8(chain).map_err(|_| InvalidCertificate::Chain)?.to_owned();
        let key = str::from_utf8(key).map_err(|_| InvalidCertificate::Key)?.to_owned();
        let certificate = Self { chain, key };
        certificate.certified_key()?;
        Ok(certificate)
    }

    /// Loads the certificate for rustls.
    ///
    /// # Errors
    /// Fails like [`Self::from_pem`], because deserialization does not validate.
    pub fn certified_key(&self) -> Result<CertifiedKey, InvalidCertificate> {
        let chain: Vec<_> = CertificateDer::pem_slice_iter(self.chain.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|_| InvalidCertificate::Chain)?;
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).map_err(|_| InvalidCertificate::Key)?;
        let key: Arc<dyn SigningKey> = match ring::sign::any_supported_type(&key) {
            Ok(key) => key,
            Err(_) => Arc::new(P521Key::parse(&key).ok_or_else(|| unusable_key(&chain))?),
        };

        let certified = CertifiedKey::new(chain, key);
        let public_key = certified.key.public_key().ok_or(InvalidCertificate::Key)?;

        // `CertifiedKey::keys_match` parses with webpki, which rejects X.509 version 1 and unknown critical extensions.
        let leaf = certified.cert.first().ok_or(InvalidCertificate::Chain)?;
        let Ok(([], leaf)) = x509_parser::parse_x509_certificate(leaf) else { return Err(InvalidCertificate::Chain) };
        if leaf.public_key().raw != public_key.as_ref() {
            return Err(InvalidCertificate::KeyMismatch);
        }
        Ok(certified)
    }

    /// Returns the first certificate of the chain.
    pub fn leaf(&self) -> Option<CertificateDer<'static>> {
        CertificateDer::from_pem_slice(self.chain.as_bytes()).ok()
    }
}

/// The error for a key that could not be loaded.
fn unusable_key(chain: &[CertificateDer<'_>]) -> InvalidCertificate {
    let Some(Ok((_, leaf))) = chain.first().map(|leaf| x509_parser::parse_x509_certificate(leaf)) else {
        return InvalidCertificate::Key;
    };
    let Ok(PublicKey::RSA(key)) = leaf.public_key().parsed() else { return InvalidCertificate::Key };
    match key.key_size() {
        2048 | 3072 | 4096 => InvalidCertificate::Key,
        bits => InvalidCertificate::RsaKeySize(bits),
    }
}

impl ClientValidation {
    /// Checks the CA bundle and the revocation lists.
    ///
    /// # Errors
    /// Fails if a proxy could not load them.
    pub fn validate(&self) -> Result<(), InvalidCertificate> {
        self.verifier().map(drop)
    }

    /// Builds a verifier that rejects invalid certificates in every mode. If there are revocation lists, each issuer in a client's
    /// chain needs one that has not expired, as in nginx.
    ///
    /// # Errors
    /// Fails like [`Self::validate`].
    pub fn verifier(&self) -> Result<Arc<dyn ClientCertVerifier>, InvalidCertificate> {
        let roots = parse_ca_bundle(&self.ca_bundle)?;
        let names_bytes: usize = roots.roots.iter().map(|root| root.subject.len()).sum();
        let crls: Vec<_> = CertificateRevocationListDer::pem_slice_iter(self.crls.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|_| InvalidCertificate::Crl)?;
        if crls.is_empty() && !self.crls.is_empty() {
            return Err(InvalidCertificate::Crl);
        }

        let mut builder =
            WebPkiClientVerifier::builder_with_provider(roots.into(), net_utils::tls::crypto_provider().into())
                .with_crls(crls)
                .enforce_revocation_expiration();
        if self.mode != ClientValidationMode::Required {
            builder = builder.allow_unauthenticated();
        }
        if names_bytes > MAX_CA_NAMES_BYTES {
            builder = builder.clear_root_hint_subjects();
        }
        builder.build().map_err(|_| InvalidCertificate::Crl)
    }
}

/// Loads a bundle of CA certificates in PEM. Other PEM sections are skipped.
///
/// # Errors
/// Fails if there is no certificate, or one is malformed.
fn parse_ca_bundle(pem: &str) -> Result<RootCertStore, InvalidCertificate> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let certificate = certificate.map_err(|_| InvalidCertificate::CaBundle)?;
        roots.add(certificate).map_err(|_| InvalidCertificate::CaBundle)?;
    }
    if roots.is_empty() { Err(InvalidCertificate::CaBundle) } else { Ok(roots) }
}

/// Omits the chain too, since some tools put the key in the same file.
impl fmt::Debug for Certificate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Certificate").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generate() -> (Vec<u8>, Vec<u8>) {
        let generated = rcgen::generate_simple_self_signed(["example.com".to_owned()]).expect("a certificate");
        (generated.cert.pem().into(), generated.signing_key.serialize_pem().into())
    }

    fn pem(label: &str, base64: &str) -> String {
        format!("-----BEGIN {label}-----\n{base64}\n-----END {label}-----\n")
    }

    #[test]
    fn validation_names_the_invalid_part() {
        let (chain, key) = generate();
        let (_, other_key) = generate();

        assert_eq!(Certificate::from_pem(b"text", &key), Err(InvalidCertificate::Chain));
        assert_eq!(Certificate::from_pem(&chain, &chain), Err(InvalidCertificate::Key));
        assert_eq!(Certificate::from_pem(&chain, &other_key), Err(InvalidCertificate::KeyMismatch));
    }

    #[test]
    fn version_1_certificate_is_accepted_with_its_own_key_only() {
        let chain = include_bytes!("../samples/version-1.crt");
        // The Ed25519 key whose seed is all zeros.
        let key = pem("PRIVATE KEY", &format!("MC4CAQAwBQYDK2VwBCIEI{}", "A".repeat(43)));

        assert_eq!(Certificate::from_pem(chain, key.as_bytes()).err(), None);
        assert_eq!(Certificate::from_pem(chain, &generate().1), Err(InvalidCertificate::KeyMismatch));
    }

    #[test]
    fn p521_key_is_accepted() {
        // The private key is the number 1.
        let pem = include_bytes!("../samples/p521.pem");

        assert_eq!(Certificate::from_pem(pem, pem).err(), None);
    }

    #[test]
    fn unsupported_rsa_key_size_is_named() {
        let chain = include_bytes!("../samples/rsa-8192.crt");
        let key = pem("RSA PRIVATE KEY", "AAAA");

        assert_eq!(Certificate::from_pem(chain, key.as_bytes()), Err(InvalidCertificate::RsaKeySize(8192)));
    }

    #[test]
    fn client_validation_names_the_invalid_part() {
        let ca = String::from_utf8(generate().0).expect("PEM");

        for (ca_bundle, crls, expected) in [
            (ca.clone(), String::new(), Ok(())),
            (String::new(), String::new(), Err(InvalidCertificate::CaBundle)),
            (ca.clone() + &pem("CERTIFICATE", "AAAA"), String::new(), Err(InvalidCertificate::CaBundle)),
            (ca.clone(), ca.clone(), Err(InvalidCertificate::Crl)),
            (ca.clone(), pem("X509 CRL", "AAAA"), Err(InvalidCertificate::Crl)),
        ] {
            let mode = ClientValidationMode::Required;
            let validation = ClientValidation { ca_bundle, crls, mode, forwards_certificate: false, max_depth: None };
            assert_eq!(validation.validate(), expected);
        }
    }

    #[test]
    fn debug_output_omits_the_key() {
        let (chain, key) = generate();
        let certificate = Certificate::from_pem(&chain, &key).expect("valid");

        assert_eq!(format!("{certificate:?}"), "Certificate { .. }");
    }
}
