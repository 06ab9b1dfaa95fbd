//! Reads variables from Azure Key Vault, with a token from OAuth 2's client credentials grant.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use parking_lot::Mutex;
use spin_app::{AzureCloud, AzureKeyVaultConfig};
use url::{Url, form_urlencoded};

use super::{RequestError, SettingError, fetch_field, join, parse_url};
use crate::{ContainerContext, Host};

const API_VERSION: &str = "api-version=7.4";
const AUTHORITY_VARIABLE: &str = "AZURE_AUTHORITY_HOST";

pub(super) struct KeyVault {
    host: Arc<dyn Host>,
    vault: Url,
    token_endpoint: Url,
    /// The form that requests a token.
    grant: Bytes,
    /// It is used until the vault rejects it, which needs no correct clock.
    token: Mutex<Option<String>>,
}

impl KeyVault {
    pub(super) fn new(
        config: &AzureKeyVaultConfig,
        context: &ContainerContext<'_>,
        host: Arc<dyn Host>,
    ) -> Result<Self, SettingError> {
        let credential = |value: &Option<String>, key, variable| {
            let value = value.as_deref().or_else(|| context.env_var(variable));
            value.map(str::to_owned).ok_or(SettingError::MissingCredential { key, variable })
        };
        let tenant = credential(&config.tenant_id, "tenant_id", "AZURE_TENANT_ID")?;
        let client = credential(&config.client_id, "client_id", "AZURE_CLIENT_ID")?;
        let secret = credential(&config.client_secret, "client_secret", "AZURE_CLIENT_SECRET")?;

        let authority = config.authority_host.map(AzureCloud::authority).or(context.env_var(AUTHORITY_VARIABLE));
        let authority = authority.unwrap_or(AzureCloud::AzurePublicCloud.authority());
        let authority = parse_url(AUTHORITY_VARIABLE, authority, &["https"])?;
        let token_endpoint = join(&authority, [&tenant, "oauth2", "v2.0", "token"]);

        // A token is valid for all vaults of one cloud, whose domain follows the vault's name.
        let vault = parse_url("vault_url", &config.vault_url, &["https"])?;
        let domain = vault.host_str().unwrap_or_default();
        let scope = format!("https://{}/.default", domain.split_once('.').map_or(domain, |(_, cloud)| cloud));

        let grant = form_urlencoded::Serializer::new(String::new())
            .append_pair("grant_type", "client_credentials")
            .append_pair("client_id", &client)
            .append_pair("client_secret", &secret)
            .append_pair("scope", &scope)
            .finish();
        Ok(Self { host, vault, token_endpoint, grant: grant.into(), token: Mutex::default() })
    }

    pub(super) async fn get(&self, name: &str) -> Result<Option<String>, RequestError> {
        // No secret can have such a name, and the vault would respond with 400.
        if name.contains('_') {
            return Ok(None);
        }

        let cached = self.token.lock().clone();
        if let Some(token) = cached {
            match self.read_secret(name, &token).await {
                Err(RequestError::Status { status: StatusCode::UNAUTHORIZED, .. }) => {}
                result => return result,
            }
        }

        let token = self.request_token().await.map_err(|error| RequestError::Token(error.into()))?;
        *self.token.lock() = Some(token.clone());
        self.read_secret(name, &token).await
    }

    async fn read_secret(&self, name: &str, token: &str) -> Result<Option<String>, RequestError> {
        let mut url = join(&self.vault, ["secrets", name]);
        url.set_query(Some(API_VERSION));
        let request = Request::get(url.as_str()).header(header::AUTHORIZATION, format!("Bearer {token}"));
        fetch_field(&*self.host, request.body(Bytes::new())?, "/value").await
    }

    async fn request_token(&self) -> Result<String, RequestError> {
        const FIELD: &str = "/access_token";

        let request = Request::post(self.token_endpoint.as_str())
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let token = fetch_field(&*self.host, request.body(self.grant.clone())?, FIELD).await?;
        token.ok_or(RequestError::MissingField(FIELD))
    }
}
