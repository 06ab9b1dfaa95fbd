//! ECDSA on the NIST curves, and Ed25519 (RFC 8032).

use p521::{
    ecdsa::signature::hazmat::{PrehashSigner, PrehashVerifier},
    elliptic_curve::Generate,
};
use ring::{
    digest,
    signature::{ED25519, ED25519_PUBLIC_KEY_LEN, Ed25519KeyPair, KeyPair, UnparsedPublicKey},
};

use super::{Curve, Error, Hash, Scheme, operations::CurveKey};

const ED25519_SEED_BYTES: usize = 32;

/// Evaluates `$nist` with `$module` as the crate of a NIST curve, or else `$ed25519`. The crates' ECDSA types share no trait.
macro_rules! by_curve {
    ($curve:expr, $module:ident => $nist:expr, Ed25519 => $ed25519:expr $(,)?) => {
        match $curve {
            Curve::P256 => {
                use p256 as $module;
                $nist
            }
            Curve::P384 => {
                use p384 as $module;
                $nist
            }
            Curve::P521 => {
                use p521 as $module;
                $nist
            }
            Curve::Ed25519 => $ed25519,
        }
    };
}

pub(super) fn generate(curve: Curve) -> Result<CurveKey, Error> {
    let secret = by_curve!(curve,
        nist => nist::SecretKey::generate().to_bytes().to_vec(),
        Ed25519 => <[u8; ED25519_SEED_BYTES]>::generate().to_vec(),
    );
    from_secret(curve, &secret)
}

/// Completes a private key with its public point.
pub(super) fn from_secret(curve: Curve, secret: &[u8]) -> Result<CurveKey, Error> {
    by_curve!(curve,
        nist => {
            let key = nist::ecdsa::SigningKey::from_slice(secret).map_err(|_| invalid_secret())?;
            let point = nist::ecdsa::VerifyingKey::from(&key).to_sec1_point(false).as_bytes().to_vec();
            Ok(CurveKey { curve, point, secret: Some(key.to_bytes().to_vec()) })
        },
        Ed25519 => {
            let point = ed25519_pair(secret)?.public_key().as_ref().to_vec();
            Ok(CurveKey { curve, point, secret: Some(secret.to_vec()) })
        },
    )
}

/// Validates a public key, whose point may be compressed.
pub(super) fn from_point(curve: Curve, point: &[u8]) -> Result<CurveKey, Error> {
    let point = by_curve!(curve,
        nist => {
            let key = nist::ecdsa::VerifyingKey::from_sec1_bytes(point).map_err(|_| invalid_point())?;
            key.to_sec1_point(false).as_bytes().to_vec()
        },
        Ed25519 => {
            if point.len() != ED25519_PUBLIC_KEY_LEN {
                return Err(invalid_point());
            }
            point.to_vec()
        },
    );
    Ok(CurveKey { curve, point, secret: None })
}

/// Validates a key, and returns it in canonical form.
pub(super) fn normalize(key: &CurveKey) -> Result<CurveKey, Error> {
    let public = from_point(key.curve, &key.point)?;
    let Some(secret) = &key.secret else { return Ok(public) };

    let private = from_secret(key.curve, secret)?;
    if private.point != public.point {
        return Err(Error::invalid_key("the public key does not belong to the private key"));
    }
    Ok(private)
}

pub(super) fn sign(scheme: Scheme, key: &CurveKey, message: &[u8]) -> Result<Vec<u8>, Error> {
    let secret = key.secret.as_deref().ok_or_else(Error::not_private)?;
    by_curve!(key.curve,
        nist => {
            let digest = prehash(scheme, message)?;
            let key = nist::ecdsa::SigningKey::from_slice(secret).map_err(|_| invalid_secret())?;
            let signature: nist::ecdsa::Signature = key.sign_prehash(digest.as_ref()).map_err(|_| invalid_secret())?;
            Ok(signature.to_bytes().to_vec())
        },
        Ed25519 => {
            require_ed25519(scheme)?;
            Ok(ed25519_pair(secret)?.sign(message).as_ref().to_vec())
        },
    )
}

pub(super) fn verify(scheme: Scheme, key: &CurveKey, message: &[u8], signature: &[u8]) -> Result<bool, Error> {
    by_curve!(key.curve,
        nist => {
            let digest = prehash(scheme, message)?;
            let key = nist::ecdsa::VerifyingKey::from_sec1_bytes(&key.point).map_err(|_| invalid_point())?;
            let signature = nist::ecdsa::Signature::from_slice(signature);
            Ok(signature.and_then(|signature| key.verify_prehash(digest.as_ref(), &signature)).is_ok())
        },
        Ed25519 => {
            require_ed25519(scheme)?;
            Ok(UnparsedPublicKey::new(&ED25519, &key.point).verify(message, signature).is_ok())
        },
    )
}

/// Hashes a message for ECDSA.
fn prehash(scheme: Scheme, message: &[u8]) -> Result<digest::Digest, Error> {
    let algorithm = match scheme {
        Scheme::Ecdsa(Hash::Sha1) => &digest::SHA1_FOR_LEGACY_USE_ONLY,
        Scheme::Ecdsa(Hash::Sha256) => &digest::SHA256,
        Scheme::Ecdsa(Hash::Sha384) => &digest::SHA384,
        Scheme::Ecdsa(Hash::Sha512) => &digest::SHA512,
        _ => return Err(Error::wrong_scheme()),
    };
    Ok(digest::digest(algorithm, message))
}

fn require_ed25519(scheme: Scheme) -> Result<(), Error> {
    if scheme == Scheme::Ed25519 { Ok(()) } else { Err(Error::wrong_scheme()) }
}

fn ed25519_pair(seed: &[u8]) -> Result<Ed25519KeyPair, Error> {
    Ed25519KeyPair::from_seed_unchecked(seed).map_err(|_| invalid_secret())
}

fn invalid_secret() -> Error {
    Error::invalid_key("the private key is invalid for its curve")
}

fn invalid_point() -> Error {
    Error::invalid_key("the public key is not a point of its curve")
}
