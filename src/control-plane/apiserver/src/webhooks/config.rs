//! The webhooks of a MutatingWebhookConfiguration or ValidatingWebhookConfiguration.
//!
//! Unknown fields are ignored, and an invalid setting reads as its default. A malformed list of webhooks, rules or match
//! conditions is an error instead, because its default would change which requests are admitted without a call.

use std::sync::Arc;

use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::{
    call::ClientConfig,
    matcher::{MatchPolicy, Rule, Selector},
};
use crate::{
    derived::DerivedCache,
    lenient,
    policies::{CompiledExpressions, MatchCondition},
};

const DEFAULT_TIMEOUT_SECONDS: u64 = 10;

/// The decoded webhooks of each configuration.
pub type WebhookCache = DerivedCache<Result<Vec<Arc<Webhook>>, serde_json::Error>>;

/// A mutating or validating webhook.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Webhook {
    #[serde(deserialize_with = "lenient::field")]
    pub(super) name: String,
    #[serde(deserialize_with = "lenient::field")]
    pub(super) client_config: ClientConfig,
    #[serde(deserialize_with = "nullable_list")]
    pub(super) rules: Vec<Rule>,
    #[serde(deserialize_with = "lenient::field")]
    pub(super) match_policy: MatchPolicy,
    pub(super) namespace_selector: Selector,
    pub(super) object_selector: Selector,
    #[serde(deserialize_with = "compile_conditions")]
    pub(super) match_conditions: CompiledExpressions,
    #[serde(deserialize_with = "lenient::field")]
    failure_policy: FailurePolicy,
    #[serde(deserialize_with = "lenient::field")]
    side_effects: SideEffects,
    #[serde(deserialize_with = "lenient::field")]
    reinvocation_policy: ReinvocationPolicy,
    #[serde(deserialize_with = "lenient::field")]
    timeout_seconds: Option<u64>,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
enum FailurePolicy {
    #[default]
    Fail,
    Ignore,
}

#[derive(Debug, Default, Deserialize)]
enum SideEffects {
    #[default]
    Unknown,
    Some,
    None,
    NoneOnDryRun,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
enum ReinvocationPolicy {
    #[default]
    Never,
    IfNeeded,
}

impl Webhook {
    /// Whether a request is admitted when the call or the evaluation of `matchConditions` fails.
    pub(super) fn fails_open(&self) -> bool {
        self.failure_policy == FailurePolicy::Ignore
    }

    pub(super) fn supports_dry_run(&self) -> bool {
        matches!(self.side_effects, SideEffects::None | SideEffects::NoneOnDryRun)
    }

    /// Whether the webhook is called again after a later one has changed the object.
    pub(super) fn is_reinvocable(&self) -> bool {
        self.reinvocation_policy == ReinvocationPolicy::IfNeeded
    }

    pub(super) fn timeout_seconds(&self) -> u64 {
        self.timeout_seconds.unwrap_or(DEFAULT_TIMEOUT_SECONDS)
    }
}

/// Decodes the webhooks of a configuration, in call order.
pub(super) fn decode(configuration: &Value) -> Result<Vec<Arc<Webhook>>, serde_json::Error> {
    nullable_list(&configuration["webhooks"])
}

/// Decodes a list that may be `null` or contain `null`, as Go allows.
fn nullable_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    let items = Option::<Vec<Option<T>>>::deserialize(deserializer)?;
    Ok(items.into_iter().flatten().flatten().collect())
}

fn compile_conditions<'de, D: Deserializer<'de>>(deserializer: D) -> Result<CompiledExpressions, D::Error> {
    let conditions: Vec<MatchCondition> = nullable_list(deserializer)?;
    Ok(CompiledExpressions::of_webhook(&conditions))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn decode_one(webhook: Value) -> Arc<Webhook> {
        decode(&json!({"webhooks": [webhook]})).unwrap().remove(0)
    }

    #[test]
    fn settings_are_decoded() {
        let webhook = decode_one(json!({
            "name": "w", "rules": [{}], "matchPolicy": "Exact", "matchConditions": [{"name": "c", "expression": "true"}],
            "failurePolicy": "Ignore", "sideEffects": "NoneOnDryRun", "reinvocationPolicy": "IfNeeded", "timeoutSeconds": 3,
        }));

        assert_eq!(webhook.name, "w");
        assert_eq!(webhook.rules.len(), 1);
        assert_eq!(webhook.match_policy, MatchPolicy::Exact);
        assert!(matches!(&webhook.match_conditions.conditions[..], [(name, Ok(_))] if name == "c"));
        assert!(webhook.fails_open() && webhook.supports_dry_run() && webhook.is_reinvocable());
        assert_eq!(webhook.timeout_seconds(), 3);
    }

    #[test]
    fn missing_null_and_invalid_settings_read_as_defaults() {
        let with_all = |value: Value| {
            json!({"clientConfig": value, "matchPolicy": value, "objectSelector": value, "failurePolicy": value,
                "sideEffects": value, "reinvocationPolicy": value, "timeoutSeconds": value, "futureField": value})
        };

        for webhook in [json!({}), with_all(Value::Null), with_all(json!("Other")), with_all(json!(-1))] {
            let webhook = decode_one(webhook);
            assert_eq!(webhook.match_policy, MatchPolicy::Equivalent);
            assert!(webhook.object_selector.matches_any(&[]));
            assert!(!webhook.fails_open() && !webhook.supports_dry_run() && !webhook.is_reinvocable());
            assert_eq!(webhook.timeout_seconds(), DEFAULT_TIMEOUT_SECONDS);
        }
    }

    #[test]
    fn null_lists_and_items_are_skipped() {
        for configuration in [json!({}), json!({"webhooks": null}), json!({"webhooks": [null]})] {
            assert!(decode(&configuration).unwrap().is_empty());
        }
        assert!(decode_one(json!({"rules": [null], "matchConditions": null})).rules.is_empty());
    }

    #[test]
    fn malformed_list_is_an_error() {
        for webhooks in [json!("w"), json!([1]), json!([{"rules": {}}]), json!([{"matchConditions": [1]}])] {
            assert!(decode(&json!({"webhooks": webhooks})).is_err(), "{webhooks}");
        }
    }
}
