//! Service account tokens for projected volumes, refreshed before they expire.

use std::{collections::HashMap, sync::Arc};

use component_base::SharedClock;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::{
    authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec},
    core::v1::{Pod, ServiceAccount},
};
use kube::{Api, Client, api::PostParams};
use parking_lot::Mutex;

use crate::pod::PodExt;

/// The token lifetime to request if the volume specifies none.
const SECONDS_DEFAULT: i64 = 3_600;
/// A token is refreshed after a day at the latest, whatever its lifetime.
const AGE_MAX: SignedDuration = SignedDuration::from_hours(24);

/// A cached token.
#[derive(Debug, Clone)]
pub struct Token {
    /// The JWT.
    pub token: String,
    /// When the token becomes invalid.
    pub expires_at: Timestamp,
    /// When to request a new token.
    pub renew_at: Timestamp,
    /// Whether it may come from the offline cache, and so may have expired or been signed by a retired key.
    is_provisional: bool,
}

/// The audience and lifetime of a token.
type Key = (Option<String>, Option<i64>);

type PodTokens = Vec<(Key, Token)>;

/// A token cache, keyed by Pod UID, audience and lifetime.
#[derive(Clone)]
pub struct Tokens {
    client: Client,
    clock: SharedClock,
    is_online: Arc<dyn Fn() -> bool + Send + Sync>,
    cache: Arc<Mutex<HashMap<String, PodTokens>>>,
}

impl Tokens {
    /// Creates an empty cache. Until `is_online` returns true, `client` may respond from the offline cache.
    pub fn new(client: Client, clock: SharedClock, is_online: Arc<dyn Fn() -> bool + Send + Sync>) -> Self {
        Self { client, clock, is_online, cache: Arc::default() }
    }

    /// Returns a token for the Pod's service account, bound to the Pod. Requests a new one if needed.
    pub async fn get(&self, pod: &Pod, audience: Option<&str>, seconds: Option<i64>) -> Result<Token, kube::Error> {
        let key = (audience.map(str::to_owned), seconds);
        let now = self.clock.now();
        let is_online = (self.is_online)();
        let is_valid = |(known, token): &&(Key, Token)| {
            *known == key && now < token.renew_at && !(token.is_provisional && is_online)
        };
        if let Some((_, token)) = self.cache.lock().get(pod.uid()).and_then(|tokens| tokens.iter().find(is_valid)) {
            return Ok(token.clone());
        }

        let account = pod.pod_spec().and_then(|spec| spec.service_account_name.as_deref()).unwrap_or("default");
        let request = TokenRequest {
            spec: Some(TokenRequestSpec {
                audiences: Some(audience.filter(|text| !text.is_empty()).map(str::to_owned).into_iter().collect()),
                expiration_seconds: Some(seconds.unwrap_or(SECONDS_DEFAULT)),
                bound_object_ref: Some(BoundObjectReference {
                    api_version: Some("v1".to_owned()),
                    kind: Some("Pod".to_owned()),
                    name: pod.metadata.name.clone(),
                    uid: pod.metadata.uid.clone(),
                }),
            }),
            ..Default::default()
        };

        let api: Api<ServiceAccount> = Api::namespaced(self.client.clone(), pod.namespace());
        let response: TokenRequest = api.create_subresource("token", account, &PostParams::default(), &request).await?;
        let status = response.status.unwrap_or_default();
        let expires_at =
            status.expiration_timestamp.map_or(now + SignedDuration::from_secs(SECONDS_DEFAULT), |time| time.0);
        // Refresh at 80 % of the lifetime. The granted one is right even if the server's clock differs from the node's.
        let granted = response.spec.and_then(|spec| spec.expiration_seconds).filter(|_| is_online);
        let lifetime = granted.map_or_else(|| expires_at.duration_since(now), SignedDuration::from_secs);
        let renew_at = now + (lifetime * 4 / 5).min(AGE_MAX);
        let token = Token { token: status.token.unwrap_or_default(), expires_at, renew_at, is_provisional: !is_online };

        let mut cache = self.cache.lock();
        let tokens = cache.entry(pod.uid().to_owned()).or_insert_with(|| Vec::with_capacity(1));
        tokens.retain(|(known, _)| *known != key);
        tokens.push((key, token.clone()));
        Ok(token)
    }

    /// Drops the tokens of a deleted Pod.
    pub fn forget(&self, uid: &str) {
        let mut cache = self.cache.lock();
        cache.remove(uid);
        if cache.len() * 4 < cache.capacity() {
            cache.shrink_to_fit();
        }
    }
}
