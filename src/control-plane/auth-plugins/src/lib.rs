//! External authenticators and authorizers, configured with kube-apiserver's flags and files.
//!
//! Loading reads and validates local files only. Issuers and webhooks are first contacted by a request that needs them,
//! so they cannot delay start-up, and an idle server sends them nothing.

#![forbid(unsafe_code)]

mod authentication;
mod authorization;
mod config;
mod expression;
mod http;
mod jwt;
mod kubeconfig;
mod reload;
mod token_webhook;
mod ttl_cache;

use std::{path::PathBuf, sync::Arc, time::Duration};

use arc_swap::ArcSwap;

use self::reload::Sources;
pub use self::{
    authentication::{Authentication, TokenRejection},
    authorization::{Authorizer, AuthorizerChain, Mode, WebhookAuthorizer},
    config::{ConfigError, ReviewVersion},
};

/// kube-apiserver's flags of the same names. `None` selects its default.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// `--authentication-config`.
    pub authentication_config: Option<PathBuf>,
    /// `--authentication-token-webhook-config-file`.
    pub token_webhook_config_file: Option<PathBuf>,
    /// `--authentication-token-webhook-version`.
    pub token_webhook_version: Option<ReviewVersion>,
    /// `--authentication-token-webhook-cache-ttl`.
    pub token_webhook_cache_ttl: Option<Duration>,
    /// `--authorization-config`.
    pub authorization_config: Option<PathBuf>,
    /// `--authorization-mode`. Empty means `Node,RBAC`.
    pub authorization_modes: Vec<Mode>,
    /// `--authorization-webhook-config-file`.
    pub authorization_webhook_config_file: Option<PathBuf>,
    /// `--authorization-webhook-version`.
    pub authorization_webhook_version: Option<ReviewVersion>,
    /// `--authorization-webhook-cache-authorized-ttl`.
    pub authorized_ttl: Option<Duration>,
    /// `--authorization-webhook-cache-unauthorized-ttl`.
    pub unauthorized_ttl: Option<Duration>,
}

/// The configured plugins. The default has no external ones.
#[derive(Default)]
pub struct Plugins {
    authentication: ArcSwap<Authentication>,
    authorizers: ArcSwap<AuthorizerChain>,
    sources: Sources,
}

impl Plugins {
    /// Loads the files that `options` names. `api_audiences` are the issuers and audiences of service account tokens.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or has a field that is not supported.
    pub fn load(options: &Options, api_audiences: &[String]) -> Result<Self, ConfigError> {
        // Read first, so that a change during the load is not missed.
        let sources = Sources::read(options, api_audiences);
        let authentication = Authentication::load(options, api_audiences, &Authentication::default())?;
        Ok(Self {
            authentication: ArcSwap::from_pointee(authentication),
            authorizers: ArcSwap::from_pointee(AuthorizerChain::load(options)?),
            sources,
        })
    }

    /// Returns the current external token authenticators and policy for anonymous requests.
    pub fn authentication(&self) -> Arc<Authentication> {
        self.authentication.load_full()
    }

    /// Returns the current authorizers.
    pub fn authorizers(&self) -> Arc<AuthorizerChain> {
        self.authorizers.load_full()
    }
}

#[cfg(test)]
mod tests;
