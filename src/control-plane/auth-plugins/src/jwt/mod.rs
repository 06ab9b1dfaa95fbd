//! Authentication with the JWTs of an OpenID Connect issuer.

mod distributed;
mod jws;
mod key_set;
mod mapping;

use std::{sync::Arc, time::Duration};

use auth::UserInfo;
use jiff::Timestamp;
use reqwest::Url;
use serde::Deserialize;
use serde_json::Value;

pub use self::jws::Token;
use self::{
    distributed::{ClaimError, ClaimResolver, is_distributed},
    key_set::RemoteKeySet,
    mapping::{ClaimMappings, ClaimRule, MappingError, UserMapper, UserRule},
};
use crate::{
    config::{FieldError, ensure},
    ttl_cache::{Key, TtlCache},
};

/// The tolerated clock skew for `nbf`, in seconds.
const NOT_BEFORE_LEEWAY: f64 = 60.0;
/// How long a verified token is cached, as in kube-apiserver.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// The reason that an issuer's token was rejected.
#[derive(Debug, thiserror::Error)]
pub enum JwtError {
    #[error("it has expired, or has no exp claim")]
    Expired,
    #[error("it is not yet valid")]
    NotYetValid,
    #[error("it has none of the configured audiences")]
    Audience,
    #[error("no key of the issuer verifies the signature")]
    Signature,
    #[error("failed to get the distributed claim {name:?}: {source}")]
    DistributedClaim { name: String, source: ClaimError },
    #[error(transparent)]
    Mapping(#[from] MappingError),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct JwtConfig {
    issuer: Issuer,
    #[serde(default)]
    claim_validation_rules: Vec<ClaimRule>,
    claim_mappings: ClaimMappings,
    #[serde(default)]
    user_validation_rules: Vec<UserRule>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Issuer {
    url: String,
    #[serde(rename = "discoveryURL")]
    discovery_url: String,
    certificate_authority: String,
    audiences: Vec<String>,
    audience_match_policy: String,
}

pub struct JwtAuthenticator {
    issuer: Issuer,
    keys: Arc<RemoteKeySet>,
    resolver: ClaimResolver,
    mapper: UserMapper,
    verified: TtlCache<UserInfo>,
}

impl JwtAuthenticator {
    /// Takes over the cached keys of the same issuer in `previous`, so that a reload does not depend on reaching it.
    pub fn new(config: JwtConfig, previous: &[Self]) -> Result<Self, FieldError> {
        let keys = config.issuer.key_set().map_err(|error| error.within("issuer"))?;
        let same = previous.iter().find(|other| other.issuer.key_source() == config.issuer.key_source());
        let keys = same.map_or_else(|| Arc::new(keys), |same| same.keys.clone());
        let mapper =
            UserMapper::new(config.claim_validation_rules, config.claim_mappings, config.user_validation_rules)?;
        Ok(Self { issuer: config.issuer, keys, resolver: ClaimResolver::default(), mapper, verified: TtlCache::new() })
    }

    pub fn issuer(&self) -> &str {
        self.keys.issuer()
    }

    /// Authenticates a token whose `iss` claim names this issuer.
    pub async fn authenticate(&self, token: &Token<'_>, now: Timestamp) -> Result<UserInfo, JwtError> {
        check_claims(&token.claims, &self.issuer.audiences, now)?;
        let key = Key::of(token.encoded.as_bytes());
        if let Some(user) = self.verified.get(key) {
            return Ok(user);
        }

        if !self.keys.verify(token).await {
            return Err(JwtError::Signature);
        }
        let mut claims = token.claims.clone();
        if let Some(name) = self.mapper.groups_claim().filter(|name| is_distributed(&token.claims, name)) {
            let groups = Box::pin(self.resolver.resolve(&self.issuer, &self.keys, &token.claims, name, now)).await;
            claims[name] = groups.map_err(|source| JwtError::DistributedClaim { name: name.to_owned(), source })?;
        }

        let user = self.mapper.map(&claims)?;
        self.verified.insert(key, user.clone(), CACHE_TTL);
        Ok(user)
    }
}

impl Issuer {
    /// Returns the fields that determine the keys.
    fn key_source(&self) -> [&str; 3] {
        [&self.url, &self.discovery_url, &self.certificate_authority]
    }

    /// Validates the fields, and creates the issuer's key set.
    fn key_set(&self) -> Result<RemoteKeySet, FieldError> {
        let has_audiences = !self.audiences.is_empty() && !self.audiences.iter().any(String::is_empty);
        ensure(has_audiences, "audiences", "at least one is required, and none may be empty")?;
        let policy = self.audience_match_policy.as_str();
        let is_valid_policy = policy == "MatchAny" || policy.is_empty() && self.audiences.len() == 1;
        ensure(is_valid_policy, "audienceMatchPolicy", "must be MatchAny, or empty for a single audience")?;

        let base = self.url.trim_end_matches('/');
        let mut discovery = discovery_url(&self.url)?;
        if !self.discovery_url.is_empty() {
            ensure(self.discovery_url.trim_end_matches('/') != base, "discoveryURL", "must be different from url")?;
            discovery = parse_url("discoveryURL", &self.discovery_url)?;
        }
        RemoteKeySet::new(&self.url, discovery, self.certificate_authority.as_bytes())
    }
}

fn discovery_url(issuer: &str) -> Result<Url, FieldError> {
    parse_url("url", &format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/')))
}

fn parse_url(field: &str, text: &str) -> Result<Url, FieldError> {
    let url: Url = text.parse().map_err(|error| FieldError::new(field, error))?;
    ensure(url.scheme() == "https", field, "URL scheme must be https")?;
    ensure(
        url.username().is_empty() && url.password().is_none(),
        field,
        "URL must not contain a username or password",
    )?;
    ensure(url.query().is_none() && url.fragment().is_none(), field, "URL must not contain a query or fragment")?;
    Ok(url)
}

/// Checks `exp`, `nbf` and `aud`.
fn check_claims(claims: &Value, audiences: &[String], now: Timestamp) -> Result<(), JwtError> {
    let now = now.as_second() as f64;
    if claims["exp"].as_f64().is_none_or(|expiry| expiry <= now) {
        return Err(JwtError::Expired);
    }
    if claims.get("nbf").is_some_and(|start| start.as_f64().is_none_or(|start| now + NOT_BEFORE_LEEWAY < start)) {
        return Err(JwtError::NotYetValid);
    }

    let actual = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
    let is_accepted = actual.iter().any(|actual| audiences.iter().any(|audience| actual == audience));
    if is_accepted { Ok(()) } else { Err(JwtError::Audience) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn token_needs_an_expiry_in_the_future_and_an_accepted_audience() {
        let audiences = ["a".to_owned(), "b".to_owned()];
        let now = Timestamp::from_second(1000).unwrap();
        for (claims, expected) in [
            (json!({"exp": 1001, "aud": "a"}), true),
            (json!({"exp": 1000.5, "aud": ["x", "b"], "nbf": 1060}), true),
            (json!({"exp": 1000, "aud": "a"}), false),
            (json!({"aud": "a"}), false),
            (json!({"exp": 2000, "aud": "a", "nbf": 1061}), false),
            (json!({"exp": 2000, "aud": "a", "nbf": "soon"}), false),
            (json!({"exp": 2000, "aud": ["x"]}), false),
            (json!({"exp": 2000}), false),
            (json!([]), false),
        ] {
            assert_eq!(check_claims(&claims, &audiences, now).is_ok(), expected, "{claims}");
        }
    }
}
