//! Webhook authorization: a remote service responds to SubjectAccessReviews.

use std::{fmt::Display, time::Duration};

use auth::{Attributes, Decision};
use serde::Deserialize;
use serde_json::Value;

use super::review;
use crate::{
    ReviewVersion,
    expression::Expression,
    kubeconfig::WebhookClient,
    ttl_cache::{Key, TtlCache},
};

/// The decision when the webhook or a match condition fails.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) enum FailurePolicy {
    NoOpinion,
    Deny,
}

pub(super) struct Settings {
    pub name: String,
    pub version: ReviewVersion,
    pub timeout: Duration,
    /// Zero disables caching.
    pub authorized_ttl: Duration,
    pub unauthorized_ttl: Duration,
    pub failure_policy: FailurePolicy,
    pub match_conditions: Vec<Expression>,
}

#[derive(Deserialize)]
struct Review {
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    allowed: bool,
    denied: bool,
    reason: Option<String>,
}

/// An authorization webhook with its match conditions and cache.
pub struct WebhookAuthorizer {
    client: WebhookClient,
    settings: Settings,
    cache: TtlCache<Decision>,
}

impl WebhookAuthorizer {
    pub(super) fn new(client: WebhookClient, settings: Settings) -> Self {
        Self { client, settings, cache: TtlCache::new() }
    }

    /// Returns the webhook's decision or, after a failure, that of its failure policy.
    pub async fn authorize(&self, attributes: &Attributes) -> Decision {
        let spec = review::spec(attributes);
        match self.matches(&spec) {
            Ok(true) => {}
            Ok(false) => return Decision::NoOpinion(String::new()),
            Err(error) => return self.failed(error),
        }

        let request = review::encode(spec, self.settings.version);
        let key = Key::of(request.as_bytes());
        if let Some(cached) = self.cache.get(key) {
            return cached;
        }

        let Status { allowed, denied, reason } = match self.client.post(request.into(), self.settings.timeout).await {
            Ok(Review { status }) => status,
            Err(error) => return self.failed(error),
        };
        let (decision, ttl) = match (allowed, denied, reason.unwrap_or_default()) {
            (_, true, reason) => (Decision::Deny(reason), self.settings.unauthorized_ttl),
            (true, false, reason) => (Decision::Allow(reason), self.settings.authorized_ttl),
            (false, false, reason) => (Decision::NoOpinion(reason), self.settings.unauthorized_ttl),
        };
        self.cache.insert(key, decision.clone(), ttl);
        decision
    }

    /// A false condition takes precedence over one that fails.
    fn matches(&self, spec: &Value) -> Result<bool, String> {
        let (mut result, mut request) = (Ok(true), None);
        for condition in &self.settings.match_conditions {
            match condition.holds(request.get_or_insert_with(|| cel::Value::from_json(spec))) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// The cause is only logged, because the reason reaches unauthorized clients.
    fn failed(&self, error: impl Display) -> Decision {
        let name = &self.settings.name;
        tracing::warn!(webhook = name, %error, "failed to call an authorization webhook");

        let reason = format!("authorization webhook {name:?} failed");
        match self.settings.failure_policy {
            FailurePolicy::NoOpinion => Decision::NoOpinion(reason),
            FailurePolicy::Deny => Decision::Deny(reason),
        }
    }
}
