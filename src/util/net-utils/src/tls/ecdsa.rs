//! Verification of the ECDSA signatures that Go accepts and ring lacks: those on the curve P-521, and those over SHA-512.

use p521::ecdsa::signature::{Error, hazmat::PrehashVerifier};
use rustls::{
    SignatureScheme,
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id},
};
use sha2::{Digest, Sha256, Sha384, Sha512};

type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

/// In TLS 1.2 the scheme names only the hash, so a server with any curve may select it. TLS 1.3 uses the first one.
const WITH_SHA512: Algorithms =
    &[&Ecdsa(Curve::P521, Hash::Sha512), &Ecdsa(Curve::P384, Hash::Sha512), &Ecdsa(Curve::P256, Hash::Sha512)];
/// A CA may sign with any hash. OpenSSL's default is SHA-256.
const ONLY_IN_CERTIFICATES: Algorithms = &[&Ecdsa(Curve::P521, Hash::Sha256), &Ecdsa(Curve::P521, Hash::Sha384)];

/// Adds P-521 as the least preferred scheme. The lists are leaked, so call it once.
pub(super) fn extend(base: WebPkiSupportedAlgorithms) -> WebPkiSupportedAlgorithms {
    let mut mapping = base.mapping.to_vec();
    mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, WITH_SHA512));
    let all = [base.all, WITH_SHA512, ONLY_IN_CERTIFICATES].concat();
    WebPkiSupportedAlgorithms { all: all.leak(), mapping: mapping.leak() }
}

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Debug)]
struct Ecdsa(Curve, Hash);

impl Curve {
    fn verify(&self, key: &[u8], digest: &[u8], signature: &[u8]) -> Result<(), Error> {
        match self {
            Self::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(digest, &p256::ecdsa::Signature::from_der(signature)?),
            Self::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(digest, &p384::ecdsa::Signature::from_der(signature)?),
            Self::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(digest, &p521::ecdsa::Signature::from_der(signature)?),
        }
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, public_key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let Self(curve, hash) = self;
        let digest = match hash {
            Hash::Sha256 => Sha256::digest(message).to_vec(),
            Hash::Sha384 => Sha384::digest(message).to_vec(),
            Hash::Sha512 => Sha512::digest(message).to_vec(),
        };
        curve.verify(public_key, &digest, signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.1 {
            Hash::Sha256 => alg_id::ECDSA_SHA256,
            Hash::Sha384 => alg_id::ECDSA_SHA384,
            Hash::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

#[cfg(test)]
mod tests {
    use p256::ecdsa::signature::hazmat::PrehashSigner;

    use super::*;

    #[test]
    fn tls_1_2_server_with_a_smaller_curve_may_sign_over_sha512() {
        let digest = Sha512::digest(b"handshake");
        let p256_key = p256::ecdsa::SigningKey::from_slice(&[7; 32]).expect("a scalar");
        let p256_signature: p256::ecdsa::Signature = p256_key.sign_prehash(&digest).expect("signs");
        let p384_key = p384::ecdsa::SigningKey::from_slice(&[7; 48]).expect("a scalar");
        let p384_signature: p384::ecdsa::Signature = p384_key.sign_prehash(&digest).expect("signs");

        let verifies = |key: &[u8], message: &[u8], signature: &[u8]| {
            WITH_SHA512.iter().any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
        };
        for (key, signature) in [
            (p256_key.verifying_key().to_sec1_point(false).as_bytes(), p256_signature.to_der().as_bytes()),
            (p384_key.verifying_key().to_sec1_point(false).as_bytes(), p384_signature.to_der().as_bytes()),
        ] {
            assert!(verifies(key, b"handshake", signature));
            assert!(!verifies(key, b"another", signature));
        }
    }
}
