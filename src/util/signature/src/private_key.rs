//! Creates the signatures that [`crate::PublicKeys`] verifies.

use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, Ed25519KeyPair},
};

const PEM_LABEL: &str = "PRIVATE KEY";

/// An Ed25519 or ECDSA P-256 key.
pub struct PrivateKey(Kind);

enum Kind {
    Ed25519(Ed25519KeyPair),
    P256(EcdsaKeyPair),
}

/// The reason that nothing can be signed.
#[derive(Debug, thiserror::Error)]
pub enum SigningError {
    /// The key is encrypted, or has another format or algorithm.
    #[error(
        "expected an unencrypted Ed25519 or ECDSA P-256 key in PKCS #8 PEM, as from `openssl genpkey -algorithm ed25519`"
    )]
    Key,
    /// The system has no source of randomness.
    #[error("failed to get random numbers")]
    Randomness,
}

impl PrivateKey {
    /// Parses a PEM `PRIVATE KEY` block.
    pub fn from_pem(text: &str) -> Result<Self, SigningError> {
        let block = pem::parse(text).ok().filter(|block| block.tag() == PEM_LABEL).ok_or(SigningError::Key)?;
        let der = block.contents();

        let p256 =
            |_| EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, der, &SystemRandom::new()).map(Kind::P256);
        let kind = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).map(Kind::Ed25519).or_else(p256);
        kind.map(Self).map_err(|_| SigningError::Key)
    }

    /// Returns the signature of `message`, in binary form.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, SigningError> {
        let signature = match &self.0 {
            Kind::Ed25519(key) => key.sign(message),
            Kind::P256(key) => key.sign(&SystemRandom::new(), message).map_err(|_| SigningError::Randomness)?,
        };
        Ok(signature.as_ref().to_vec())
    }
}
