//! JSON Web Signatures (RFC 7515) in compact form, and the JSON Web Keys (RFC 7517) that verify them.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

/// A parsed JWT whose signature has not been verified.
pub struct Token<'a> {
    pub encoded: &'a str,
    pub claims: Value,
    header: Header,
    /// The signed part: the encoded header and claims.
    message: &'a str,
    signature: Vec<u8>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Extensions that a verifier must understand. None is supported.
    crit: Option<IgnoredAny>,
}

impl<'a> Token<'a> {
    pub fn parse(encoded: &'a str) -> Option<Self> {
        let (message, signature) = encoded.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        Some(Self {
            encoded,
            claims: serde_json::from_slice(&decode(claims)?).ok()?,
            header: serde_json::from_slice(&decode(header)?).ok()?,
            message,
            signature: decode(signature)?,
        })
    }
}

fn decode(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

pub struct Jwk {
    id: Option<String>,
    key: PublicKey,
}

enum PublicKey {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// An uncompressed curve point.
    P256(Vec<u8>),
    P384(Vec<u8>),
}

impl Jwk {
    /// Returns `None` for a key that is malformed, of another type, or meant for encryption.
    pub fn parse(jwk: &Value) -> Option<Self> {
        if jwk.get("use").is_some_and(|usage| usage != "sig") {
            return None;
        }

        let bytes = |field: &str| decode(jwk[field].as_str()?);
        // Some issuers encode a sign byte, which ring rejects.
        let integer = |field: &str| Some(bytes(field)?.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<_>>());
        let point = || Some([vec![4], bytes("x")?, bytes("y")?].concat());
        let key = match (jwk["kty"].as_str()?, jwk["crv"].as_str()) {
            ("RSA", _) => PublicKey::Rsa(RsaPublicKeyComponents { n: integer("n")?, e: integer("e")? }),
            ("EC", Some("P-256")) => PublicKey::P256(point()?),
            ("EC", Some("P-384")) => PublicKey::P384(point()?),
            _ => return None,
        };
        Some(Self { id: jwk["kid"].as_str().map(str::to_owned), key })
    }

    /// The algorithm must fit the key's type, so `none` and HMAC never verify.
    pub fn verifies(&self, token: &Token<'_>) -> bool {
        let Token { header, message, signature: signed, .. } = token;
        if header.crit.is_some() || header.kid.is_some() && header.kid != self.id {
            return false;
        }

        let rsa =
            |key: &RsaPublicKeyComponents<Vec<u8>>, scheme| key.verify(scheme, message.as_bytes(), signed).is_ok();
        let ecdsa = |point: &[u8], scheme: &'static signature::EcdsaVerificationAlgorithm| {
            UnparsedPublicKey::new(scheme, point).verify(message.as_bytes(), signed).is_ok()
        };
        match (&self.key, header.alg.as_str()) {
            (PublicKey::Rsa(key), "RS256") => rsa(key, &signature::RSA_PKCS1_2048_8192_SHA256),
            (PublicKey::Rsa(key), "RS384") => rsa(key, &signature::RSA_PKCS1_2048_8192_SHA384),
            (PublicKey::Rsa(key), "RS512") => rsa(key, &signature::RSA_PKCS1_2048_8192_SHA512),
            (PublicKey::Rsa(key), "PS256") => rsa(key, &signature::RSA_PSS_2048_8192_SHA256),
            (PublicKey::Rsa(key), "PS384") => rsa(key, &signature::RSA_PSS_2048_8192_SHA384),
            (PublicKey::Rsa(key), "PS512") => rsa(key, &signature::RSA_PSS_2048_8192_SHA512),
            (PublicKey::P256(point), "ES256") => ecdsa(point, &signature::ECDSA_P256_SHA256_FIXED),
            (PublicKey::P384(point), "ES384") => ecdsa(point, &signature::ECDSA_P384_SHA384_FIXED),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A JWKS, and a token for each algorithm, signed with OpenSSL.
    const SAMPLES: &str = include_str!("../../data/signed-tokens.json");

    #[test]
    fn every_algorithm_verifies_and_no_changed_token_does() {
        let samples: Value = serde_json::from_str(SAMPLES).unwrap();
        let keys: Vec<_> = samples["keys"].as_array().unwrap().iter().filter_map(Jwk::parse).collect();
        let verifies = |token: &str| Token::parse(token).is_some_and(|jwt| keys.iter().any(|key| key.verifies(&jwt)));

        let tokens = samples["tokens"].as_object().unwrap();
        assert_eq!(tokens.len(), 8);
        for (algorithm, token) in tokens {
            let token = token.as_str().unwrap();
            assert!(verifies(token), "{algorithm}");

            for index in (0..token.len()).step_by(7) {
                let other = if &token[index..=index] == "A" { "B" } else { "A" };
                assert!(!verifies(&[&token[..index], other, &token[index + 1..]].concat()), "{algorithm} at {index}");
                assert!(!verifies(&token[..index]), "{algorithm} up to {index}");
            }
        }

        assert!(!verifies(&format!("{}.e30.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#))));
    }
}
