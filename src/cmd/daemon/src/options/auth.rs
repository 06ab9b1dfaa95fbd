//! The flags for external authenticators and authorizers, named as in kube-apiserver.

use std::{path::PathBuf, time::Duration};

use apimachinery::duration;
use auth_plugins::{Mode, Options, ReviewVersion};
use clap::Args;
use cli_base::{heading, values};

/// Authentication and authorization options of a server.
#[derive(Debug, Args, Clone)]
#[command(next_help_heading = heading::AUTH)]
pub struct AuthOptions {
    /// Issuers of ServiceAccount tokens. The first one signs. All of them and the default,
    /// `https://kubernetes.default.svc.cluster.local`, are accepted
    #[arg(long, env = "CORACLE_SERVICE_ACCOUNT_ISSUER", value_name = "URL", value_delimiter = ',', value_parser = values::issuer)]
    pub service_account_issuer: Vec<String>,
    /// AuthenticationConfiguration with OIDC and other JWT issuers, and the policy for anonymous requests
    #[arg(long, env = "CORACLE_AUTHENTICATION_CONFIG", value_name = "FILE")]
    authentication_config: Option<PathBuf>,
    /// Kubeconfig of a webhook that authenticates bearer tokens
    #[arg(long, env = "CORACLE_AUTHENTICATION_TOKEN_WEBHOOK_CONFIG_FILE", value_name = "FILE")]
    authentication_token_webhook_config_file: Option<PathBuf>,
    /// TokenReview version for the token webhook: v1 or v1beta1. Defaults to v1beta1
    #[arg(long, env = "CORACLE_AUTHENTICATION_TOKEN_WEBHOOK_VERSION", value_name = "VERSION")]
    authentication_token_webhook_version: Option<ReviewVersion>,
    /// How long the token webhook's responses are cached. Defaults to 2m
    #[arg(long, env = "CORACLE_AUTHENTICATION_TOKEN_WEBHOOK_CACHE_TTL", value_name = "DURATION", value_parser = duration::parse)]
    authentication_token_webhook_cache_ttl: Option<Duration>,
    /// AuthorizationConfiguration with the chain of authorizers. Excludes the other --authorization flags
    #[arg(long, env = "CORACLE_AUTHORIZATION_CONFIG", value_name = "FILE")]
    authorization_config: Option<PathBuf>,
    /// Authorizers in order: Node, RBAC and optionally Webhook. Defaults to Node,RBAC
    #[arg(long, env = "CORACLE_AUTHORIZATION_MODE", value_name = "MODE", value_delimiter = ',')]
    authorization_mode: Vec<Mode>,
    /// Kubeconfig of the webhook for the Webhook authorization mode
    #[arg(long, env = "CORACLE_AUTHORIZATION_WEBHOOK_CONFIG_FILE", value_name = "FILE")]
    authorization_webhook_config_file: Option<PathBuf>,
    /// SubjectAccessReview version for the authorization webhook: v1 or v1beta1. Defaults to v1beta1
    #[arg(long, env = "CORACLE_AUTHORIZATION_WEBHOOK_VERSION", value_name = "VERSION")]
    authorization_webhook_version: Option<ReviewVersion>,
    /// How long the authorization webhook's approvals are cached. Defaults to 5m
    #[arg(long, env = "CORACLE_AUTHORIZATION_WEBHOOK_CACHE_AUTHORIZED_TTL", value_name = "DURATION", value_parser = duration::parse)]
    authorization_webhook_cache_authorized_ttl: Option<Duration>,
    /// How long the authorization webhook's other responses are cached. Defaults to 30s
    #[arg(long, env = "CORACLE_AUTHORIZATION_WEBHOOK_CACHE_UNAUTHORIZED_TTL", value_name = "DURATION", value_parser = duration::parse)]
    authorization_webhook_cache_unauthorized_ttl: Option<Duration>,
}

impl From<AuthOptions> for Options {
    fn from(flags: AuthOptions) -> Self {
        Self {
            authentication_config: flags.authentication_config,
            token_webhook_config_file: flags.authentication_token_webhook_config_file,
            token_webhook_version: flags.authentication_token_webhook_version,
            token_webhook_cache_ttl: flags.authentication_token_webhook_cache_ttl,
            authorization_config: flags.authorization_config,
            authorization_modes: flags.authorization_mode,
            authorization_webhook_config_file: flags.authorization_webhook_config_file,
            authorization_webhook_version: flags.authorization_webhook_version,
            authorized_ttl: flags.authorization_webhook_cache_authorized_ttl,
            unauthorized_ttl: flags.authorization_webhook_cache_unauthorized_ttl,
        }
    }
}
