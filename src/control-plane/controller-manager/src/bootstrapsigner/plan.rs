//! Computes the JWS signatures in the `cluster-info` ConfigMap.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use hmac::{Hmac, KeyInit, Mac};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use sha2::Sha256;

/// The Secret type of bootstrap tokens.
pub const TYPE: &str = "bootstrap.kubernetes.io/token";
/// The ConfigMap key whose value is signed.
const KUBECONFIG: &str = "kubeconfig";
/// Prefix of a signature's ConfigMap key, followed by the token ID.
const SIGNATURE_PREFIX: &str = "jws-kubeconfig-";
/// Prefix of a token Secret's name, followed by the token ID.
const SECRET_NAME_PREFIX: &str = "bootstrap-token-";

/// A bootstrap token that is valid for signing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token {
    id: String,
    secret: String,
    /// When the token expires, if ever.
    pub expiry: Option<Timestamp>,
}

/// Parses a token Secret. Returns `None` if it is malformed, expired or not enabled for signing.
pub fn token(secret: &Secret, now: Timestamp) -> Option<Token> {
    let field = |name: &str| {
        let value = secret.data.as_ref()?.get(name)?;
        std::str::from_utf8(&value.0).ok().map(str::to_owned).filter(|value| !value.is_empty())
    };
    let id = field("token-id")?;
    let value = field("token-secret")?;
    let expiry = match field("expiration") {
        Some(expiry) => Some(expiry.parse::<Timestamp>().ok()?),
        None => None,
    };

    let name_matches =
        secret.metadata.name.as_deref().and_then(|name| name.strip_prefix(SECRET_NAME_PREFIX)) == Some(&id);
    let valid = secret.type_.as_deref() == Some(TYPE)
        && name_matches
        && field("usage-bootstrap-signing").as_deref() == Some("true")
        && expiry.is_none_or(|expiry| expiry > now);
    valid.then_some(Token { id, secret: value, expiry })
}

/// Returns the ConfigMap data with exactly one signature per token, or `None` if it is already up to date.
pub fn signed_data(info: &ConfigMap, tokens: &[Token]) -> Option<BTreeMap<String, String>> {
    let current = info.data.clone().unwrap_or_default();
    let mut desired: BTreeMap<_, _> = current
        .iter()
        .filter(|(key, _)| !key.starts_with(SIGNATURE_PREFIX))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    if let Some(content) = current.get(KUBECONFIG) {
        desired
            .extend(tokens.iter().map(|token| (format!("{SIGNATURE_PREFIX}{}", token.id), signature(content, token))));
    }
    (desired != current).then_some(desired)
}

/// Returns a detached HS256 JWS of `content`.
fn signature(content: &str, token: &Token) -> String {
    let header = URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"HS256","kid":{:?}}}"#, token.id));
    let mut mac = Hmac::<Sha256>::new_from_slice(token.secret.as_bytes()).expect("HMAC accepts any key length");
    mac.update(format!("{header}.{}", URL_SAFE_NO_PAD.encode(content)).as_bytes());
    format!("{header}..{}", URL_SAFE_NO_PAD.encode(mac.finalize().into_bytes()))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::{from_value, json};

    use super::*;

    fn secret(change: &[(&str, &str)]) -> Secret {
        let mut fields = BTreeMap::from([
            ("token-id", "abcdef"),
            ("token-secret", "0123456789abcdef"),
            ("usage-bootstrap-signing", "true"),
        ]);
        fields.extend(change.iter().copied());
        let mut secret: Secret =
            from_value(json!({"metadata": {"name": "bootstrap-token-abcdef"}, "type": TYPE})).expect("a secret");
        let data = fields.into_iter().map(|(key, value)| (key.to_owned(), ByteString(value.as_bytes().to_vec())));
        secret.data = Some(data.collect());
        secret
    }

    #[test]
    fn only_unexpired_signing_tokens_are_used() {
        let now = Timestamp::from_second(1_767_225_600).expect("2026");
        let signs = |change: &[(&str, &str)]| token(&secret(change), now).is_some();
        assert!(signs(&[]));
        assert!(signs(&[("expiration", "2026-01-01T00:00:01Z")]));
        assert!(!signs(&[("expiration", "2026-01-01T00:00:00Z")]));
        assert!(!signs(&[("expiration", "soon")]));
        assert!(!signs(&[("usage-bootstrap-signing", "false")]));
        assert!(!signs(&[("token-id", "fedcba")]), "the token ID must match the Secret name");
    }

    #[test]
    fn signatures_are_added_and_stale_ones_removed() {
        let now = Timestamp::from_second(0).expect("zero");
        let tokens = [token(&secret(&[]), now).expect("a token")];
        let info = |data| -> ConfigMap { from_value(json!({"metadata": {}, "data": data})).expect("a config map") };
        let data = signed_data(&info(json!({"kubeconfig": "payload", "jws-kubeconfig-fedcba": "old"})), &tokens)
            .expect("a change");
        // Computed with `openssl dgst -sha256 -hmac 0123456789abcdef`.
        let jws = "eyJhbGciOiJIUzI1NiIsImtpZCI6ImFiY2RlZiJ9..pQpAf41KnbpDpf53Otu_ufAeAbWD9CSytTS_WpoG4Mc";
        assert_eq!(json!(data), json!({"kubeconfig": "payload", "jws-kubeconfig-abcdef": jws}));
        assert_eq!(signed_data(&info(json!(data)), &tokens), None);
        assert_eq!(signed_data(&info(json!({"other": "x"})), &tokens), None, "there is nothing to sign");
    }
}
