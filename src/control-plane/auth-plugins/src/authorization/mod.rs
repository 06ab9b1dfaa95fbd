//! The authorizer chain, from `AuthorizationConfiguration` or from `--authorization-mode`.

mod review;
mod webhook;

use std::{collections::BTreeSet, path::PathBuf, str::FromStr, time::Duration};

use apimachinery::names;
use serde::Deserialize;

pub use self::webhook::WebhookAuthorizer;
use self::webhook::{FailurePolicy, Settings};
use crate::{
    ConfigError, Options, ReviewVersion,
    config::{self, FieldError, ITEMS_MAX, each, ensure},
    expression::Expression,
    kubeconfig::WebhookClient,
};

const TIMEOUT_MAX: Duration = Duration::from_secs(30);
const DEFAULT_AUTHORIZED_TTL: Duration = Duration::from_secs(300);
const DEFAULT_UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);
const NEEDS_BUILTINS: &str =
    "must include Node and RBAC once each, because the cluster's own components depend on them";

/// The type of an authorizer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Mode {
    /// The Node authorizer.
    Node,
    /// Role-based access control.
    #[serde(rename = "RBAC")]
    Rbac,
    /// A remote service that responds to SubjectAccessReviews.
    Webhook,
}

impl FromStr for Mode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "Node" => Ok(Self::Node),
            "RBAC" => Ok(Self::Rbac),
            "Webhook" => Ok(Self::Webhook),
            _ => Err("expected Node, RBAC or Webhook"),
        }
    }
}

/// One link of the chain. The API server implements the built-in ones.
pub enum Authorizer {
    /// The Node authorizer.
    Node,
    /// Role-based access control.
    Rbac,
    /// An authorization webhook.
    Webhook(Box<WebhookAuthorizer>),
}

/// The authorizers in the order in which they are consulted. The default is `Node,RBAC`.
pub struct AuthorizerChain(Vec<Authorizer>);

impl Default for AuthorizerChain {
    fn default() -> Self {
        Self(vec![Authorizer::Node, Authorizer::Rbac])
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AuthorizationConfiguration {
    api_version: String,
    kind: String,
    authorizers: Vec<AuthorizerConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AuthorizerConfig {
    #[serde(rename = "type")]
    mode: Mode,
    name: String,
    webhook: Option<WebhookConfig>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WebhookConfig {
    timeout: String,
    #[serde(rename = "authorizedTTL")]
    authorized_ttl: Option<String>,
    #[serde(rename = "unauthorizedTTL")]
    unauthorized_ttl: Option<String>,
    cache_authorized_requests: Option<bool>,
    cache_unauthorized_requests: Option<bool>,
    subject_access_review_version: ReviewVersion,
    match_condition_subject_access_review_version: Option<ReviewVersion>,
    failure_policy: FailurePolicy,
    connection_info: ConnectionInfo,
    #[serde(default)]
    match_conditions: Vec<MatchCondition>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ConnectionInfo {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    kube_config_file: PathBuf,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MatchCondition {
    expression: String,
}

impl AuthorizerChain {
    /// Returns the authorizers in order.
    pub fn as_slice(&self) -> &[Authorizer] {
        &self.0
    }

    /// Returns whether any authorizer is a webhook.
    pub fn has_webhooks(&self) -> bool {
        self.0.iter().any(|authorizer| matches!(authorizer, Authorizer::Webhook(_)))
    }

    pub(crate) fn load(options: &Options) -> Result<Self, ConfigError> {
        let invalid = |message: &str| Err(ConfigError::Flags(message.to_owned()));
        let modes = &options.authorization_modes;
        let has_webhook_flags = options.authorization_webhook_config_file.is_some()
            || options.authorization_webhook_version.is_some()
            || options.authorized_ttl.or(options.unauthorized_ttl).is_some();

        if let Some(path) = &options.authorization_config {
            if has_webhook_flags || !modes.is_empty() {
                return invalid("--authorization-config cannot be combined with other --authorization-* flags");
            }
            return config::load(path, Self::from_file);
        }
        if has_webhook_flags && !modes.contains(&Mode::Webhook) {
            return invalid("the --authorization-webhook-* flags require --authorization-mode=Node,RBAC,Webhook");
        }
        if modes.is_empty() {
            return Ok(Self::default());
        }
        if !has_builtins(modes) {
            return invalid(&format!("--authorization-mode {NEEDS_BUILTINS}"));
        }

        let authorizers = modes.iter().map(|mode| match mode {
            Mode::Node => Ok(Authorizer::Node),
            Mode::Rbac => Ok(Authorizer::Rbac),
            Mode::Webhook => webhook_from_flags(options).map(|webhook| Authorizer::Webhook(Box::new(webhook))),
        });
        authorizers.collect::<Result<_, _>>().map(Self)
    }

    fn from_file(file: AuthorizationConfiguration) -> Result<Self, FieldError> {
        config::check_type(&file.api_version, &file.kind, "AuthorizationConfiguration")?;
        let modes: Vec<_> = file.authorizers.iter().map(|authorizer| authorizer.mode).collect();
        ensure(has_builtins(&modes), "authorizers", NEEDS_BUILTINS)?;

        let mut used_names = BTreeSet::new();
        let authorizers = each("authorizers", file.authorizers, |AuthorizerConfig { mode, name, webhook }| {
            ensure(names::is_dns1123_subdomain(&name).is_empty(), "name", "must be a DNS subdomain")?;
            ensure(used_names.insert(name.clone()), "name", "must be unique")?;
            match (mode, webhook) {
                (Mode::Node, None) => Ok(Authorizer::Node),
                (Mode::Rbac, None) => Ok(Authorizer::Rbac),
                (Mode::Webhook, Some(webhook)) => {
                    Ok(Authorizer::Webhook(Box::new(webhook.build(name).map_err(|error| error.within("webhook"))?)))
                }
                _ => Err(FieldError::new("webhook", "must be set if and only if the type is Webhook")),
            }
        });
        authorizers.map(Self)
    }
}

fn has_builtins(modes: &[Mode]) -> bool {
    [Mode::Node, Mode::Rbac].iter().all(|builtin| modes.iter().filter(|mode| *mode == builtin).count() == 1)
}

fn webhook_from_flags(options: &Options) -> Result<WebhookAuthorizer, ConfigError> {
    let missing = || ConfigError::Flags("the Webhook mode requires --authorization-webhook-config-file".to_owned());
    let client = WebhookClient::load(options.authorization_webhook_config_file.as_ref().ok_or_else(missing)?)?;
    let settings = Settings {
        name: "default".to_owned(),
        version: options.authorization_webhook_version.unwrap_or(ReviewVersion::V1beta1),
        timeout: TIMEOUT_MAX,
        authorized_ttl: options.authorized_ttl.unwrap_or(DEFAULT_AUTHORIZED_TTL),
        unauthorized_ttl: options.unauthorized_ttl.unwrap_or(DEFAULT_UNAUTHORIZED_TTL),
        failure_policy: FailurePolicy::NoOpinion,
        match_conditions: Vec::new(),
    };
    Ok(WebhookAuthorizer::new(client, settings))
}

impl WebhookConfig {
    fn build(self, name: String) -> Result<WebhookAuthorizer, FieldError> {
        let duration = |field: &str, text: &str| {
            apimachinery::duration::parse(text).map_err(|error| FieldError::new(field, error))
        };
        // As in Kubernetes, zero selects the default, and only the separate switch disables caching.
        let ttl = |field: &str, text: Option<String>, is_cached: Option<bool>, default: Duration| {
            let ttl = text.map(|text| duration(field, &text)).transpose()?.filter(|ttl| !ttl.is_zero());
            Ok::<_, FieldError>(if is_cached == Some(false) { Duration::ZERO } else { ttl.unwrap_or(default) })
        };

        let timeout = duration("timeout", &self.timeout)?;
        ensure(!timeout.is_zero() && timeout <= TIMEOUT_MAX, "timeout", "must be > 0s and <= 30s")?;
        ensure(self.match_conditions.len() <= ITEMS_MAX, "matchConditions", "must have at most 64 items")?;
        let version = self.match_condition_subject_access_review_version;
        let is_valid_version = version.map_or(self.match_conditions.is_empty(), |version| version == ReviewVersion::V1);
        ensure(is_valid_version, "matchConditionSubjectAccessReviewVersion", "must be v1")?;
        ensure(self.connection_info.kind == "KubeConfigFile", "connectionInfo.type", "must be KubeConfigFile")?;

        let settings = Settings {
            name,
            version: self.subject_access_review_version,
            timeout,
            authorized_ttl: ttl(
                "authorizedTTL",
                self.authorized_ttl,
                self.cache_authorized_requests,
                DEFAULT_AUTHORIZED_TTL,
            )?,
            unauthorized_ttl: ttl(
                "unauthorizedTTL",
                self.unauthorized_ttl,
                self.cache_unauthorized_requests,
                DEFAULT_UNAUTHORIZED_TTL,
            )?,
            failure_policy: self.failure_policy,
            match_conditions: each("matchConditions", self.match_conditions, |condition| {
                Expression::compile_condition(&condition.expression, review::variable())
            })?,
        };

        let field = "connectionInfo.kubeConfigFile";
        let path = &self.connection_info.kube_config_file;
        ensure(path.is_absolute(), field, "must be an absolute path")?;
        Ok(WebhookAuthorizer::new(WebhookClient::load(path).map_err(|error| FieldError::new(field, error))?, settings))
    }
}
