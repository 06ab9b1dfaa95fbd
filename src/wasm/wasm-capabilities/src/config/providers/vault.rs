//! Reads variables from Vault's key-value secrets engine, version 2.

use std::sync::Arc;

use bytes::Bytes;
use http::Request;
use spin_app::VaultConfig;
use url::Url;

use super::{RequestError, SettingError, fetch_field, join, parse_url};
use crate::Host;

pub(super) struct Vault {
    host: Arc<dyn Host>,
    /// The URL below which each variable is a secret.
    secrets: Url,
    token: String,
}

impl Vault {
    pub(super) fn new(config: &VaultConfig, host: Arc<dyn Host>) -> Result<Self, SettingError> {
        let server = parse_url("url", &config.url, &["http", "https"])?;
        let path = format!("v1/{}/data/{}", config.mount, config.prefix.as_deref().unwrap_or_default());
        Ok(Self { host, secrets: join(&server, path.split('/')), token: config.token.trim().to_owned() })
    }

    pub(super) async fn get(&self, name: &str) -> Result<Option<String>, RequestError> {
        let request = Request::get(join(&self.secrets, [name]).as_str()).header("x-vault-token", &self.token);
        fetch_field(&*self.host, request.body(Bytes::new())?, "/data/data/value").await
    }
}
