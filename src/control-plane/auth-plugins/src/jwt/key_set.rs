//! An issuer's signing keys, found through OpenID Connect discovery.

use std::{sync::Arc, time::Duration};

use net_utils::tls::TrustBundle;
use parking_lot::Mutex;
use reqwest::{Client, ClientBuilder, Url};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;

use super::jws::{Jwk, Token};
use crate::{
    config::FieldError,
    http::{self, HttpError},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest pause between fetches. Any client can cause one with an unknown key ID.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The age at which a token triggers a fetch in the background, so that withdrawn keys stop working.
const REFRESH_AGE: Duration = Duration::from_secs(300);

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("discovery: {0}")]
    Discovery(HttpError),
    #[error("the discovery document names the issuer {0:?}")]
    OtherIssuer(String),
    #[error("jwks_uri: {0}")]
    Keys(HttpError),
}

/// The cached keys. They stay in use for as long as the issuer is unreachable.
pub struct RemoteKeySet {
    issuer: String,
    discovery: Url,
    http: Client,
    keys: Mutex<Arc<[Jwk]>>,
    /// The time of the last attempt. It is locked during a fetch, so concurrent requests share one.
    fetched_at: tokio::sync::Mutex<Option<Instant>>,
}

impl RemoteKeySet {
    /// Creates an empty set. Without `ca_pem`, the issuer is verified against the host's CAs.
    pub fn new(issuer: &str, discovery: Url, ca_pem: &[u8]) -> Result<Self, FieldError> {
        let http = https_client(ca_pem)?.build();
        let http = http.map_err(|error| FieldError::new("url", HttpError::transport(&error)))?;
        Ok(Self { issuer: issuer.to_owned(), discovery, http, keys: Mutex::default(), fetched_at: None.into() })
    }

    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Verifies the token's signature. If no cached key does, the keys are fetched again.
    pub async fn verify(self: &Arc<Self>, token: &Token<'_>) -> bool {
        let verifies = || {
            let keys = self.keys.lock().clone();
            keys.iter().any(|key| key.verifies(token))
        };
        if !verifies() {
            self.refresh(FETCH_INTERVAL_MIN).await;
            return verifies();
        }

        if self.fetched_at.try_lock().is_ok_and(|at| at.is_none_or(|at| at.elapsed() >= REFRESH_AGE)) {
            let keys = self.clone();
            tokio::spawn(async move { keys.refresh(REFRESH_AGE).await });
        }
        true
    }

    /// Fetches the keys, unless the last attempt is more recent than `age`.
    async fn refresh(&self, age: Duration) {
        let mut fetched_at = self.fetched_at.lock().await;
        if fetched_at.is_some_and(|at| at.elapsed() < age) {
            return;
        }

        // Also set beforehand, because the client may disconnect and so cancel the fetch.
        *fetched_at = Some(Instant::now());
        match self.fetch().await {
            Ok(keys) => *self.keys.lock() = keys,
            Err(error) => tracing::warn!(issuer = self.issuer, %error, "failed to fetch the keys of a JWT issuer"),
        }
        *fetched_at = Some(Instant::now());
    }

    async fn fetch(&self) -> Result<Arc<[Jwk]>, FetchError> {
        let Discovery { issuer, jwks_uri } =
            http::fetch(self.http.get(self.discovery.clone())).await.map_err(FetchError::Discovery)?;
        if issuer != self.issuer {
            return Err(FetchError::OtherIssuer(issuer));
        }

        let KeySet { keys } = http::fetch(self.http.get(jwks_uri)).await.map_err(FetchError::Keys)?;
        Ok(keys.iter().filter_map(Jwk::parse).collect())
    }
}

/// Starts a client for an issuer. Without `ca_pem`, it trusts the host's CAs.
pub fn https_client(ca_pem: &[u8]) -> Result<ClientBuilder, FieldError> {
    let trust = TrustBundle::from_pem_or_system(ca_pem);
    let trust = trust.map_err(|error| FieldError::new("certificateAuthority", error))?;
    Ok(http::client(trust.client_config().with_no_client_auth()).https_only(true).timeout(REQUEST_TIMEOUT))
}
