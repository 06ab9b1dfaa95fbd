//! Serving certificates.

use std::fmt;

use rustls::{
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};
use serde::{Deserialize, Serialize};

/// A certificate chain and its private key, in PEM.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Certificate {
    chain: String,
    key: String,
}

/// The reason that a certificate cannot be served. Messages contain no part of the input, so they are safe for statuses and Events.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCertificate {
    /// The chain is empty or malformed.
    #[error("tls.crt does not contain a valid PEM certificate")]
    Chain,
    /// The key is missing, malformed, encrypted or of an unsupported type.
    #[error("tls.key does not contain an unencrypted PEM key of type RSA (2048 to 4096 bits), P-256, P-384 or Ed25519")]
    Key,
    /// The key belongs to another certificate.
    #[error("tls.key does not match the first certificate in tls.crt")]
    KeyMismatch,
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
        let chain = CertificateDer::pem_slice_iter(self.chain.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|_| InvalidCertificate::Chain)?;
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).map_err(|_| InvalidCertificate::Key)?;
        let key = ring::sign::any_supported_type(&key).map_err(|_| InvalidCertificate::Key)?;

        let certified = CertifiedKey::new(chain, key);
        match certified.keys_match() {
            Ok(()) => Ok(certified),
            Err(rustls::Error::InconsistentKeys(_)) => Err(InvalidCertificate::KeyMismatch),
            Err(_) => Err(InvalidCertificate::Chain),
        }
    }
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

    #[test]
    fn validation_names_the_invalid_part() {
        let ((chain, key), (_, other_key)) = (generate(), generate());

        assert_eq!(Certificate::from_pem(b"text", &key), Err(InvalidCertificate::Chain));
        assert_eq!(Certificate::from_pem(&chain, &chain), Err(InvalidCertificate::Key));
        assert_eq!(Certificate::from_pem(&chain, &other_key), Err(InvalidCertificate::KeyMismatch));
    }

    #[test]
    fn debug_output_omits_the_key() {
        let (chain, key) = generate();
        let certificate = Certificate::from_pem(&chain, &key).expect("valid");

        assert_eq!(format!("{certificate:?}"), "Certificate { .. }");
    }
}
