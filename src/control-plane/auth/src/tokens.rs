//! Service account tokens: JWTs with the same claims as kube-apiserver's, signed with the cluster's ES256 key.

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jiff::Timestamp;
use parking_lot::RwLock;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData};
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, UnparsedPublicKey},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{credential_cache::CredentialCache, pki::PkiError};

/// The lifetime that the ServiceAccount admission plugin requests for a Pod's default token.
const POD_TOKEN_SECONDS: i64 = 3607;
/// The actual lifetime of that token, so that applications that never reload it keep working.
const EXTENDED_SECONDS: i64 = 365 * 24 * 3600;

/// The service account that a token is issued for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceAccountRef {
    /// The namespace of the service account.
    pub namespace: String,
    /// The name of the service account.
    pub name: String,
    /// The UID, which distinguishes a re-created account from its predecessor.
    pub uid: String,
}

/// The object that a token is bound to. Deleting it invalidates the token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BoundObject {
    /// `Pod`, `Secret` or `Node`.
    pub kind: String,
    /// The object name. A Pod or Secret is in the service account's namespace.
    pub name: String,
    /// The object UID.
    pub uid: String,
    /// The name and UID of the node that a bound Pod runs on.
    pub node: Option<(String, String)>,
}

/// A reference to an object in the token's claims.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reference {
    /// The object name.
    pub name: String,
    /// The object UID. If empty, any object of that name matches.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

/// The private claims under `kubernetes.io`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesClaims {
    /// The namespace of the service account.
    pub namespace: String,
    /// The service account that the token authenticates as.
    pub serviceaccount: Reference,
    /// The bound Pod, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Reference>,
    /// The bound Secret, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Reference>,
    /// The bound Node, or the node of the bound Pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Reference>,
    /// The requested expiry time of a token whose lifetime was extended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

/// The JWT claims of a service account token. Times are Unix timestamps in seconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The audiences that the token is valid for.
    pub aud: Vec<String>,
    /// The expiry time.
    pub exp: i64,
    /// The time of issue.
    pub iat: i64,
    /// The issuer.
    pub iss: String,
    /// The unique token ID.
    pub jti: String,
    /// The service account and bound objects.
    #[serde(rename = "kubernetes.io")]
    pub kubernetes: KubernetesClaims,
    /// The time before which the token is not valid.
    pub nbf: i64,
    /// The subject, `system:serviceaccount:NAMESPACE:NAME`.
    pub sub: String,
}

/// An error from signing or verifying a token.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The token is not a JWT with a valid signature from this cluster.
    #[error("token is malformed or has an invalid signature")]
    Signature,
    /// The claims could not be encoded or decoded.
    #[error("invalid token claims: {0}")]
    Claims(#[from] serde_json::Error),
    /// The token has another issuer.
    #[error("token has the unknown issuer {0:?}")]
    Issuer(String),
    /// The system's random number generator failed.
    #[error("failed to sign token")]
    Signing,
    /// The token has none of the accepted audiences.
    #[error("token audiences {actual:?} do not include any of {expected:?}")]
    Audience {
        /// The token's `aud` claim.
        actual: Vec<String>,
        /// The audiences that the verifier accepts.
        expected: Vec<String>,
    },
    /// The token has expired or is not valid yet.
    #[error("token has expired or is not yet valid")]
    Time,
}

/// Generates a signing key, as PKCS #8 PEM.
///
/// # Errors
/// Fails if the system's random number generator does.
pub fn generate_key() -> Result<String, PkiError> {
    Ok(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?.serialize_pem())
}

/// Returns the `kid` of a signing key.
///
/// # Errors
/// Fails if it is not a P-256 key.
pub fn key_id(pem: &str) -> Result<String, PkiError> {
    SigningKey::parse(pem).map(|key| key.id)
}

/// Returns the `kid` in a token's header, without verifying the token.
pub fn signer_id(token: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Header {
        kid: String,
    }

    let header = URL_SAFE_NO_PAD.decode(token.split_once('.')?.0).ok()?;
    serde_json::from_slice::<Header>(&header).ok().map(|header| header.kid)
}

struct SigningKey {
    id: String,
    pair: EcdsaKeyPair,
    /// The uncompressed public point.
    point: Vec<u8>,
    /// The encoded JOSE header of its tokens.
    header: String,
}

impl SigningKey {
    fn parse(pem: &str) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(pem)?;
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, key.serialized_der(), &SystemRandom::new());
        let id = URL_SAFE_NO_PAD.encode(Sha256::digest(key.subject_public_key_info()));
        let header = URL_SAFE_NO_PAD.encode(json!({"typ": "JWT", "alg": "ES256", "kid": id}).to_string());
        Ok(Self { id, pair: pair.map_err(|_| PkiError::TokenKey)?, point: key.public_key_raw().to_vec(), header })
    }

    fn jwk(&self) -> Value {
        let [x, y] = [&self.point[1..33], &self.point[33..]].map(|coordinate| URL_SAFE_NO_PAD.encode(coordinate));
        json!({"use": "sig", "kty": "EC", "kid": self.id, "crv": "P-256", "alg": "ES256", "x": x, "y": y})
    }
}

struct KeySet {
    /// The first key signs, and all of them verify.
    keys: Vec<SigningKey>,
    /// Tokens with a valid signature and issuer. It is dropped together with the keys.
    verified: CredentialCache<Claims>,
}

impl KeySet {
    fn parse(pems: &[&str]) -> Result<Arc<Self>, PkiError> {
        let keys: Vec<_> = pems.iter().map(|pem| SigningKey::parse(pem)).collect::<Result<_, _>>()?;
        if keys.is_empty() {
            Err(PkiError::TokenKey)
        } else {
            Ok(Arc::new(Self { keys, verified: CredentialCache::new() }))
        }
    }
}

/// Signs and verifies service account tokens.
pub struct TokenSigner {
    issuers: Vec<String>,
    keys: RwLock<Arc<KeySet>>,
    entropy: component_base::SharedEntropy,
}

impl TokenSigner {
    /// Creates a signer from PEM keys and issuers. The first of each signs, and all of them are accepted.
    ///
    /// # Errors
    /// Fails if there is no key, or one that is not a P-256 key.
    pub fn new(keys: &[&str], issuers: &[String], entropy: component_base::SharedEntropy) -> Result<Self, PkiError> {
        Ok(Self { issuers: issuers.to_vec(), keys: RwLock::new(KeySet::parse(keys)?), entropy })
    }

    /// Replaces the keys.
    ///
    /// # Errors
    /// As for [`Self::new`]. The keys are then unchanged.
    pub fn set_keys(&self, keys: &[&str]) -> Result<(), PkiError> {
        *self.keys.write() = KeySet::parse(keys)?;
        Ok(())
    }

    /// Returns the `iss` claim of new tokens.
    pub fn issuer(&self) -> &str {
        self.issuers.first().map_or("", String::as_str)
    }

    /// Returns the API server's audiences, which are the accepted issuers.
    pub fn api_audiences(&self) -> &[String] {
        &self.issuers
    }

    /// Returns the public keys as a JSON Web Key Set, for OIDC discovery.
    pub fn jwks(&self) -> Value {
        json!({"keys": self.keys.read().keys.iter().map(SigningKey::jwk).collect::<Vec<_>>()})
    }

    /// Issues a token for `account` that is valid for `seconds` from `now`. A Pod's default token for the API server
    /// is valid for a year instead (upstream: `--service-account-extend-token-expiration`).
    ///
    /// # Errors
    /// Fails if the JWT cannot be encoded or signed.
    pub fn sign(
        &self,
        account: &ServiceAccountRef,
        bound: Option<&BoundObject>,
        audiences: &[String],
        seconds: i64,
        now: Timestamp,
    ) -> Result<String, TokenError> {
        let bound_ref = |kind: &str| {
            let bound = bound.filter(|bound| bound.kind == kind)?;
            Some(Reference { name: bound.name.clone(), uid: bound.uid.clone() })
        };

        let pod_node = bound.and_then(|bound| bound.node.clone()).map(|(name, uid)| Reference { name, uid });
        let now = now.as_second();
        let is_extended = seconds == POD_TOKEN_SECONDS
            && bound.is_some_and(|bound| bound.kind == "Pod")
            && audiences.iter().all(|audience| self.issuers.contains(audience));
        let claims = Claims {
            aud: audiences.to_vec(),
            exp: now.saturating_add(if is_extended { EXTENDED_SECONDS } else { seconds }),
            iat: now,
            iss: self.issuer().to_owned(),
            jti: self.entropy.uuid(),
            kubernetes: KubernetesClaims {
                namespace: account.namespace.clone(),
                serviceaccount: Reference { name: account.name.clone(), uid: account.uid.clone() },
                pod: bound_ref("Pod"),
                secret: bound_ref("Secret"),
                node: bound_ref("Node").or(pod_node),
                warnafter: is_extended.then(|| now.saturating_add(seconds)),
            },
            nbf: now,
            sub: format!("system:serviceaccount:{}:{}", account.namespace, account.name),
        };

        let set = self.keys.read().clone();
        let key = &set.keys[0];
        let mut token = format!("{}.", key.header);
        URL_SAFE_NO_PAD.encode_string(serde_json::to_vec(&claims)?, &mut token);
        let signature = key.pair.sign(&SystemRandom::new(), token.as_bytes()).map_err(|_| TokenError::Signing)?;
        token.push('.');
        URL_SAFE_NO_PAD.encode_string(signature, &mut token);
        Ok(token)
    }

    /// Verifies the token's signature, issuer, validity at `now` and audience, and returns its claims. Does not check
    /// that the service account or bound object still exists.
    ///
    /// # Errors
    /// Fails if any of these checks fails.
    pub fn verify(&self, token: &str, audiences: &[String], now: Timestamp) -> Result<Arc<Claims>, TokenError> {
        let set = self.keys.read().clone();
        let claims = set.verified.get_or_verify(token.as_bytes(), || self.verify_signature(token, &set.keys))?;

        // Servers whose clocks are a day apart still form a cluster, so they must accept each other's new tokens.
        const NOT_BEFORE_LEEWAY_SECONDS: i64 = 24 * 3600;
        let now = now.as_second();
        if now >= claims.exp || now + NOT_BEFORE_LEEWAY_SECONDS < claims.nbf {
            return Err(TokenError::Time);
        }
        if !claims.aud.iter().any(|audience| audiences.contains(audience)) {
            return Err(TokenError::Audience { actual: claims.aud.clone(), expected: audiences.to_vec() });
        }
        Ok(claims)
    }

    /// The header only selects the key, since there is one algorithm. The claims are parsed after they are verified.
    fn verify_signature(&self, token: &str, keys: &[SigningKey]) -> Result<Claims, TokenError> {
        let id = signer_id(token).ok_or(TokenError::Signature)?;
        let key = keys.iter().find(|key| key.id == id).ok_or(TokenError::Signature)?;
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, &key.point);

        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).map_err(|_| TokenError::Signature);
        let (message, signature) = token.rsplit_once('.').ok_or(TokenError::Signature)?;
        key.verify(message.as_bytes(), &decode(signature)?).map_err(|_| TokenError::Signature)?;

        let (_header, payload) = message.split_once('.').ok_or(TokenError::Signature)?;
        let claims: Claims = serde_json::from_slice(&decode(payload)?)?;
        if self.issuers.contains(&claims.iss) { Ok(claims) } else { Err(TokenError::Issuer(claims.iss)) }
    }
}

#[cfg(test)]
mod tests {
    use component_base::OsEntropy;

    use super::*;

    #[test]
    fn token_is_valid_only_within_lifetime_and_for_its_audience() {
        let key = generate_key().expect("create key");
        let open = || TokenSigner::new(&[&key], &["me".to_owned()], Arc::new(OsEntropy)).expect("valid key");
        let signer = open();
        let now = Timestamp::from_second(1_000_000).expect("valid timestamp");
        let account = ServiceAccountRef { namespace: "default".into(), name: "a".into(), uid: "1".into() };
        let audiences = ["me".to_owned()];
        let token = signer.sign(&account, None, &audiences, 600, now).expect("sign");
        let later = |seconds: i64| Timestamp::from_second(1_000_000 + seconds).expect("valid timestamp");
        let claims = open().verify(&token, &audiences, later(599)).expect("reloaded key verifies the token");
        assert_eq!(claims.sub, "system:serviceaccount:default:a");

        signer.verify(&token, &audiences, later(-86_400)).expect("a server that is a day behind accepts the token");

        // These checks must also fail once the token is cached.
        signer.verify(&token, &audiences, now).expect("valid token");
        assert!(matches!(signer.verify(&token, &audiences, later(-86_401)), Err(TokenError::Time)));
        assert!(matches!(signer.verify(&token, &audiences, later(600)), Err(TokenError::Time)));
        assert!(matches!(signer.verify(&token, &["other".into()], now), Err(TokenError::Audience { .. })));
        assert!(signer.verify(&format!("{token}x"), &audiences, now).is_err());
    }

    #[test]
    fn token_needs_the_signature_and_issuer_of_this_cluster() {
        let [a, b] = [(); 2].map(|()| generate_key().expect("create key"));
        let open = |key: &str, issuer: &str| {
            TokenSigner::new(&[key], &[issuer.to_owned()], Arc::new(OsEntropy)).expect("valid key")
        };
        let signer = open(&a, "me");
        let now = Timestamp::UNIX_EPOCH;
        let audiences = ["me".to_owned()];
        let sign = |signer: &TokenSigner, name: &str| {
            let account = ServiceAccountRef { namespace: "default".into(), name: name.into(), uid: "1".into() };
            signer.sign(&account, None, &audiences, 600, now).expect("sign")
        };
        let token = sign(&signer, "a");
        let other = sign(&signer, "b");
        signer.verify(&token, &audiences, now).expect("valid token");

        let [header, payload, signature] = token.split('.').collect::<Vec<_>>()[..] else { panic!("three parts") };
        let other_payload = other.split('.').nth(1).expect("payload");
        for invalid in [
            sign(&open(&b, "me"), "a"),
            format!("{header}.{other_payload}.{signature}"),
            format!("{}.{payload}.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#)),
            format!("{header}.{payload}"),
            String::new(),
        ] {
            assert!(matches!(signer.verify(&invalid, &audiences, now), Err(TokenError::Signature)), "{invalid}");
        }
        let foreign = sign(&open(&a, "other"), "a");
        assert!(matches!(signer.verify(&foreign, &audiences, now), Err(TokenError::Issuer(_))));
    }

    #[test]
    fn first_issuer_signs_and_all_are_accepted() {
        let key = generate_key().expect("create key");
        let issuers = ["new", "old"].map(str::to_owned);
        let open = |issuers: &[String]| TokenSigner::new(&[&key], issuers, Arc::new(OsEntropy)).expect("valid key");
        let account = ServiceAccountRef { namespace: "default".into(), name: "a".into(), uid: "1".into() };
        let now = Timestamp::UNIX_EPOCH;
        let changed = open(&issuers);

        for (signer, issuer) in [(&open(&issuers[1..]), "old"), (&changed, "new")] {
            let token = signer.sign(&account, None, signer.api_audiences(), 600, now).expect("sign");
            assert_eq!(changed.verify(&token, changed.api_audiences(), now).expect("valid token").iss, issuer);
        }
    }
}
