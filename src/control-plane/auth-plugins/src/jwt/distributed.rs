//! Distributed claims (OpenID Connect Core, section 5.6.2): a token names an endpoint that returns a claim in another JWT.
//!
//! The endpoint is part of a verified token, so it is trusted to name that JWT's issuer, as in kube-apiserver.

use std::{collections::HashMap, sync::Arc};

use jiff::Timestamp;
use parking_lot::Mutex;
use reqwest::{Url, redirect};
use serde_json::Value;

use super::{
    Issuer, JwtError, Token, check_claims, discovery_url,
    key_set::{RemoteKeySet, https_client},
};
use crate::{
    config::{FieldError, ITEMS_MAX},
    http::{self, HttpError},
};

/// The reason that a distributed claim is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error("_claim_sources has no valid endpoint for it")]
    NoEndpoint,
    #[error("{0}")]
    Client(String),
    #[error(transparent)]
    Request(#[from] HttpError),
    #[error("the response is not a JWT with that claim")]
    Response,
    #[error("the returned JWT is invalid: {0}")]
    Invalid(#[source] Box<JwtError>),
}

impl From<FieldError> for ClaimError {
    fn from(error: FieldError) -> Self {
        Self::Client(error.to_string())
    }
}

/// Resolves the distributed claims of one issuer's tokens.
#[derive(Default)]
pub struct ClaimResolver {
    /// The keys of the other issuers that have signed a claim.
    key_sets: Mutex<HashMap<String, Arc<RemoteKeySet>>>,
}

/// Returns whether the claim `name` is absent from `claims` and has a source instead.
pub fn is_distributed(claims: &Value, name: &str) -> bool {
    claims.get(name).is_none() && claims["_claim_names"].get(name).is_some()
}

impl ClaimResolver {
    /// Fetches and verifies the claim `name` of a token that `keys`, those of `issuer`, have verified.
    pub async fn resolve(
        &self,
        issuer: &Issuer,
        keys: &Arc<RemoteKeySet>,
        claims: &Value,
        name: &str,
        now: Timestamp,
    ) -> Result<Value, ClaimError> {
        let source = &claims["_claim_sources"][claims["_claim_names"][name].as_str().unwrap_or_default()];
        let endpoint: Url =
            source["endpoint"].as_str().and_then(|url| url.parse().ok()).ok_or(ClaimError::NoEndpoint)?;
        let ca_pem = issuer.certificate_authority.as_bytes();

        // A redirect could pass the access token on.
        let client = https_client(ca_pem)?.redirect(redirect::Policy::none()).build();
        let mut request = client.map_err(|error| HttpError::transport(&error))?.get(endpoint);
        if let Some(access_token) = source["access_token"].as_str() {
            request = request.bearer_auth(access_token);
        }
        let body = http::fetch_bytes(request).await?;

        let token =
            str::from_utf8(&body).ok().and_then(|text| Token::parse(text.trim())).ok_or(ClaimError::Response)?;
        check_claims(&token.claims, &issuer.audiences, now).map_err(|error| ClaimError::Invalid(error.into()))?;
        let signer = token.claims["iss"].as_str().ok_or(ClaimError::Response)?;
        let keys = if signer == keys.issuer() { keys.clone() } else { self.key_set(signer, ca_pem)? };
        if !keys.verify(&token).await {
            return Err(ClaimError::Invalid(JwtError::Signature.into()));
        }
        token.claims.get(name).cloned().ok_or(ClaimError::Response)
    }

    fn key_set(&self, issuer: &str, ca_pem: &[u8]) -> Result<Arc<RemoteKeySet>, FieldError> {
        let mut key_sets = self.key_sets.lock();
        if let Some(keys) = key_sets.get(issuer) {
            return Ok(keys.clone());
        }

        let keys = Arc::new(RemoteKeySet::new(issuer, discovery_url(issuer)?, ca_pem)?);
        if key_sets.len() >= ITEMS_MAX {
            key_sets.clear();
        }
        key_sets.insert(issuer.to_owned(), keys.clone());
        Ok(keys)
    }
}
