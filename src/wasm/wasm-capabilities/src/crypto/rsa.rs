//! RSA signatures (RFC 8017).

use std::ops::RangeInclusive;

use ring::{
    rand::SystemRandom,
    rsa::{KeyPair, KeyPairComponents, PublicKeyComponents},
    signature::{self, RsaEncoding},
};

use super::{Error, Hash, Scheme, operations::RsaKey};

/// The sizes of the moduli that ring verifies and signs with.
const PUBLIC_BITS: RangeInclusive<usize> = 2048..=8192;
const PRIVATE_BITS: RangeInclusive<usize> = 2048..=4096;
/// The public exponents that ring accepts.
const EXPONENTS: RangeInclusive<u64> = 3..=(1 << 33) - 1;

pub(super) fn validate(key: &RsaKey) -> Result<(), Error> {
    match key.secret {
        Some(_) => key_pair(key).map(drop),
        None => public_key(key, PUBLIC_BITS).map(drop),
    }
}

pub(super) fn sign(scheme: Scheme, key: &RsaKey, message: &[u8]) -> Result<Vec<u8>, Error> {
    let encoding: &dyn RsaEncoding = match scheme {
        Scheme::RsaPkcs1(Hash::Sha256) => &signature::RSA_PKCS1_SHA256,
        Scheme::RsaPkcs1(Hash::Sha384) => &signature::RSA_PKCS1_SHA384,
        Scheme::RsaPkcs1(Hash::Sha512) => &signature::RSA_PKCS1_SHA512,
        Scheme::RsaPss(Hash::Sha256) => &signature::RSA_PSS_SHA256,
        Scheme::RsaPss(Hash::Sha384) => &signature::RSA_PSS_SHA384,
        Scheme::RsaPss(Hash::Sha512) => &signature::RSA_PSS_SHA512,
        Scheme::RsaPkcs1(Hash::Sha1) | Scheme::RsaPss(Hash::Sha1) => return Err(unsupported_sha1()),
        Scheme::Ecdsa(_) | Scheme::Ed25519 => return Err(Error::wrong_scheme()),
    };

    let pair = key_pair(key)?;
    let mut signature = vec![0; pair.public().modulus_len()];
    // ring checks the signature, which reveals a wrong CRT exponent.
    let signed = pair.sign(encoding, &SystemRandom::new(), message, &mut signature);
    signed.map_err(|_| Error::invalid_key("the parts of the RSA key are inconsistent"))?;
    Ok(signature)
}

pub(super) fn verify(scheme: Scheme, key: &RsaKey, message: &[u8], signature: &[u8]) -> Result<bool, Error> {
    let parameters = match scheme {
        Scheme::RsaPkcs1(Hash::Sha1) => &signature::RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY,
        Scheme::RsaPkcs1(Hash::Sha256) => &signature::RSA_PKCS1_2048_8192_SHA256,
        Scheme::RsaPkcs1(Hash::Sha384) => &signature::RSA_PKCS1_2048_8192_SHA384,
        Scheme::RsaPkcs1(Hash::Sha512) => &signature::RSA_PKCS1_2048_8192_SHA512,
        Scheme::RsaPss(Hash::Sha256) => &signature::RSA_PSS_2048_8192_SHA256,
        Scheme::RsaPss(Hash::Sha384) => &signature::RSA_PSS_2048_8192_SHA384,
        Scheme::RsaPss(Hash::Sha512) => &signature::RSA_PSS_2048_8192_SHA512,
        Scheme::RsaPss(Hash::Sha1) => return Err(unsupported_sha1()),
        Scheme::Ecdsa(_) | Scheme::Ed25519 => return Err(Error::wrong_scheme()),
    };
    Ok(public_key(key, PUBLIC_BITS)?.verify(parameters, message, signature).is_ok())
}

/// Checks the key first, because ring reports one that it does not accept like a wrong signature.
fn public_key(key: &RsaKey, sizes: RangeInclusive<usize>) -> Result<PublicKeyComponents<&[u8]>, Error> {
    let n = without_leading_zeros(&key.n);
    let e = without_leading_zeros(&key.e);

    let bits = n.first().map_or(0, |first| n.len() * 8 - first.leading_zeros() as usize);
    if !sizes.contains(&bits) {
        let reason = format!("the RSA key has {bits} bits, and needs {} to {}", sizes.start(), sizes.end());
        return Err(Error::Unsupported(reason));
    }

    let is_odd = |number: &[u8]| number.last().is_some_and(|last| last % 2 == 1);
    let exponent = e.iter().try_fold(0_u64, |sum, byte| Some(sum.checked_mul(256)? + u64::from(*byte)));
    if !is_odd(n) || !is_odd(e) || !exponent.is_some_and(|exponent| EXPONENTS.contains(&exponent)) {
        return Err(Error::invalid_key("the modulus or the exponent of the RSA key is invalid"));
    }
    Ok(PublicKeyComponents { n, e })
}

fn key_pair(key: &RsaKey) -> Result<KeyPair, Error> {
    let secret = key.secret.as_ref().ok_or_else(Error::not_private)?;
    let components = KeyPairComponents {
        public_key: public_key(key, PRIVATE_BITS)?,
        d: without_leading_zeros(&secret.d),
        p: without_leading_zeros(&secret.p),
        q: without_leading_zeros(&secret.q),
        dP: without_leading_zeros(&secret.dp),
        dQ: without_leading_zeros(&secret.dq),
        qInv: without_leading_zeros(&secret.qi),
    };
    KeyPair::from_components(&components).map_err(|error| Error::invalid_key(format!("invalid RSA key: {error}")))
}

/// Some providers publish a JWK whose integers have a sign byte.
fn without_leading_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}

fn unsupported_sha1() -> Error {
    Error::Unsupported("SHA-1 can only verify RSASSA-PKCS1-v1_5 signatures".to_owned())
}
