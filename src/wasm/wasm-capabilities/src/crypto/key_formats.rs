//! Keys in DER: SubjectPublicKeyInfo (RFC 5280) and PKCS #8 (RFC 5958).

use pkcs1::{RsaPrivateKeyRef, RsaPublicKeyRef, UintRef};
use pkcs8::{
    AlgorithmIdentifierRef, ObjectIdentifier, PrivateKeyInfoRef, SubjectPublicKeyInfoRef,
    der::{
        self, AnyRef, Decode, Encode,
        asn1::{BitStringRef, OctetStringRef},
    },
};
use sec1::EcPrivateKey;

use super::{
    Curve, Error, Key, KeyFormat, curves,
    operations::{CurveKey, RsaKey, RsaSecret},
    rsa,
};

const RSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
const EC: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
const ED25519: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.101.112");
static NIST_CURVES: [(Curve, ObjectIdentifier); 3] = [
    (Curve::P256, ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.7")),
    (Curve::P384, ObjectIdentifier::new_unwrap("1.3.132.0.34")),
    (Curve::P521, ObjectIdentifier::new_unwrap("1.3.132.0.35")),
];

impl From<der::Error> for Error {
    fn from(error: der::Error) -> Self {
        Self::invalid_key(format!("the key is malformed: {error}"))
    }
}

pub(super) fn decode(format: KeyFormat, der: &[u8]) -> Result<Key, Error> {
    let key = match format {
        KeyFormat::Spki => decode_public(&SubjectPublicKeyInfoRef::from_der(der)?)?,
        KeyFormat::Pkcs8 => decode_private(&PrivateKeyInfoRef::from_der(der)?)?,
    };
    if let Key::Rsa(key) = &key {
        rsa::validate(key)?;
    }
    Ok(key)
}

pub(super) fn encode(format: KeyFormat, key: &Key) -> Result<Vec<u8>, Error> {
    let (algorithm, bytes) = match key {
        Key::Rsa(key) => {
            rsa::validate(key)?;
            (AlgorithmIdentifierRef { oid: RSA, parameters: Some(AnyRef::NULL) }, encode_rsa(format, key)?)
        }
        Key::Curve(key) => (curve_algorithm(key.curve), encode_curve(format, curves::normalize(key)?)?),
    };

    Ok(match format {
        KeyFormat::Spki => {
            SubjectPublicKeyInfoRef { algorithm, subject_public_key: BitStringRef::from_bytes(&bytes)? }.to_der()?
        }
        KeyFormat::Pkcs8 => PrivateKeyInfoRef::new(algorithm, OctetStringRef::new(&bytes)?).to_der()?,
    })
}

fn decode_public(info: &SubjectPublicKeyInfoRef<'_>) -> Result<Key, Error> {
    let bytes = info.subject_public_key.raw_bytes();
    if info.algorithm.oid != RSA {
        return curves::from_point(curve_of(&info.algorithm)?, bytes).map(Key::Curve);
    }

    let key = RsaPublicKeyRef::from_der(bytes)?;
    Ok(Key::Rsa(RsaKey { n: to_vec(key.modulus), e: to_vec(key.public_exponent), secret: None }))
}

fn decode_private(info: &PrivateKeyInfoRef<'_>) -> Result<Key, Error> {
    if info.algorithm.oid != RSA {
        let curve = curve_of(&info.algorithm)?;
        let secret = match curve {
            Curve::Ed25519 => <&OctetStringRef>::from_der(info.private_key.as_bytes())?.as_bytes(),
            _ => EcPrivateKey::from_der(info.private_key.as_bytes())?.private_key,
        };
        return curves::from_secret(curve, secret).map(Key::Curve);
    }

    let key = RsaPrivateKeyRef::from_der(info.private_key.as_bytes())?;
    let secret = RsaSecret {
        d: to_vec(key.private_exponent),
        p: to_vec(key.prime1),
        q: to_vec(key.prime2),
        dp: to_vec(key.exponent1),
        dq: to_vec(key.exponent2),
        qi: to_vec(key.coefficient),
    };
    Ok(Key::Rsa(RsaKey { n: to_vec(key.modulus), e: to_vec(key.public_exponent), secret: Some(secret) }))
}

fn encode_rsa(format: KeyFormat, key: &RsaKey) -> Result<Vec<u8>, Error> {
    let modulus = UintRef::new(&key.n)?;
    let public_exponent = UintRef::new(&key.e)?;
    if format == KeyFormat::Spki {
        return Ok(RsaPublicKeyRef { modulus, public_exponent }.to_der()?);
    }

    let secret = key.secret.as_ref().ok_or_else(Error::not_private)?;
    let key = RsaPrivateKeyRef {
        modulus,
        public_exponent,
        private_exponent: UintRef::new(&secret.d)?,
        prime1: UintRef::new(&secret.p)?,
        prime2: UintRef::new(&secret.q)?,
        exponent1: UintRef::new(&secret.dp)?,
        exponent2: UintRef::new(&secret.dq)?,
        coefficient: UintRef::new(&secret.qi)?,
        other_prime_infos: None,
    };
    Ok(key.to_der()?)
}

fn encode_curve(format: KeyFormat, key: CurveKey) -> Result<Vec<u8>, Error> {
    if format == KeyFormat::Spki {
        return Ok(key.point);
    }

    let secret = key.secret.as_deref().ok_or_else(Error::not_private)?;
    Ok(match key.curve {
        Curve::Ed25519 => OctetStringRef::new(secret)?.to_der()?,
        _ => EcPrivateKey { private_key: secret, parameters: None, public_key: Some(&key.point) }.to_der()?,
    })
}

fn curve_of(algorithm: &AlgorithmIdentifierRef<'_>) -> Result<Curve, Error> {
    let oid = match algorithm.oid {
        ED25519 => return Ok(Curve::Ed25519),
        EC => algorithm.parameters_oid().map_err(|_| Error::invalid_key("the key names no curve"))?,
        other => return Err(Error::Unsupported(format!("keys of the algorithm {other} are not supported"))),
    };
    let curve = NIST_CURVES.iter().find(|(_, known)| *known == oid).map(|(curve, _)| *curve);
    curve.ok_or_else(|| Error::Unsupported(format!("the curve {oid} is not supported")))
}

fn curve_algorithm(curve: Curve) -> AlgorithmIdentifierRef<'static> {
    match NIST_CURVES.iter().find(|(known, _)| *known == curve) {
        Some((_, oid)) => AlgorithmIdentifierRef { oid: EC, parameters: Some(AnyRef::from(oid)) },
        None => AlgorithmIdentifierRef { oid: ED25519, parameters: None },
    }
}

fn to_vec(number: UintRef<'_>) -> Vec<u8> {
    number.as_bytes().to_vec()
}
