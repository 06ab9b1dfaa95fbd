//! Webhook token authentication: a remote service responds to TokenReviews.

use std::{collections::BTreeMap, time::Duration};

use auth::UserInfo;
use serde::Deserialize;
use serde_json::json;

use crate::{
    ConfigError, Options, ReviewVersion,
    http::HttpError,
    kubeconfig::WebhookClient,
    ttl_cache::{Key, TtlCache},
};

const TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_TTL: Duration = Duration::from_secs(120);

pub struct TokenWebhook {
    client: WebhookClient,
    version: ReviewVersion,
    ttl: Duration,
    /// Both acceptances and rejections are cached, but not failures.
    cache: TtlCache<Option<Authenticated>>,
}

/// A user, and the audiences that the webhook confirmed, if it knows about audiences.
pub type Authenticated = (UserInfo, Vec<String>);

#[derive(Deserialize)]
struct Review {
    status: Status,
}

/// Go encodes an empty list or map as `null`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    authenticated: bool,
    user: Option<User>,
    audiences: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct User {
    username: String,
    uid: String,
    groups: Option<Vec<String>>,
    extra: Option<BTreeMap<String, Option<Vec<String>>>>,
}

impl TokenWebhook {
    pub fn load(options: &Options) -> Result<Option<Self>, ConfigError> {
        let (version, ttl) = (options.token_webhook_version, options.token_webhook_cache_ttl);
        match &options.token_webhook_config_file {
            Some(path) => Ok(Some(Self {
                client: WebhookClient::load(path)?,
                version: version.unwrap_or(ReviewVersion::V1beta1),
                ttl: ttl.unwrap_or(DEFAULT_TTL),
                cache: TtlCache::new(),
            })),
            None if version.is_none() && ttl.is_none() => Ok(None),
            None => Err(ConfigError::Flags(
                "the --authentication-token-webhook-* flags require --authentication-token-webhook-config-file".into(),
            )),
        }
    }

    /// Returns `None` if the webhook rejects the token.
    pub async fn review(&self, token: &str, audiences: &[String]) -> Result<Option<Authenticated>, HttpError> {
        let api_version = format!("authentication.k8s.io/{}", self.version.as_str());
        let spec = json!({"token": token, "audiences": audiences});
        let review =
            json!({"apiVersion": api_version, "kind": "TokenReview", "metadata": {}, "spec": spec}).to_string();
        let key = Key::of(review.as_bytes());
        if let Some(cached) = self.cache.get(key) {
            return Ok(cached);
        }

        let Review { status } = self.client.post(review.into(), TIMEOUT).await?;
        let authenticated = status.user.filter(|user| status.authenticated && !user.username.is_empty()).map(|user| {
            let extra = user.extra.into_iter().flatten().map(|(key, values)| (key, values.unwrap_or_default()));
            let groups = user.groups.unwrap_or_default();
            let user = UserInfo { name: user.username, uid: user.uid, groups, extra: extra.collect() };
            (user, status.audiences.unwrap_or_default())
        });
        self.cache.insert(key, authenticated.clone(), self.ttl);
        Ok(authenticated)
    }
}
