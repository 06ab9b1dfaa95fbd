//! The `[[variables_provider]]` tables of a runtime configuration. They hold credentials, and so have no `Debug`.

use std::collections::BTreeMap;

use serde::Deserialize;

/// A source of values for an application's variables.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum VariablesProvider {
    /// The container's environment.
    Env {
        /// Replaces `SPIN_VARIABLE` in the names.
        prefix: Option<String>,
    },
    /// The file itself.
    Static {
        /// By variable name.
        values: BTreeMap<String, String>,
    },
    /// Version 2 of the key-value secrets engine of HashiCorp Vault or OpenBao.
    Vault(VaultConfig),
    /// The secrets of an Azure Key Vault.
    AzureKeyVault(AzureKeyVaultConfig),
}

impl VariablesProvider {
    pub(crate) const TYPES: &[&str] = &["env", "static", "vault", "azure_key_vault"];
}

/// The variable `NAME` is the field `value` of the secret `[PREFIX/]NAME`.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VaultConfig {
    /// The server's address.
    pub url: String,
    /// The token that authenticates each request.
    pub token: String,
    /// The path of the secrets engine.
    pub mount: String,
    /// A path within the engine.
    pub prefix: Option<String>,
}

/// The credentials are those of a service principal. Each defaults to its standard environment variable.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AzureKeyVaultConfig {
    /// Such as `https://NAME.vault.azure.net`.
    pub vault_url: String,
    /// Replaces `AZURE_TENANT_ID`.
    pub tenant_id: Option<String>,
    /// Replaces `AZURE_CLIENT_ID`.
    pub client_id: Option<String>,
    /// Replaces `AZURE_CLIENT_SECRET`.
    pub client_secret: Option<String>,
    /// Replaces `AZURE_AUTHORITY_HOST`.
    pub authority_host: Option<AzureCloud>,
}

/// A deployment of Azure, which has its own identity service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[expect(missing_docs, reason = "each is the value of that name")]
pub enum AzureCloud {
    AzurePublicCloud,
    AzureChina,
    AzureGermany,
    AzureGovernment,
}

impl AzureCloud {
    /// Returns the URL of the identity service.
    pub fn authority(self) -> &'static str {
        match self {
            Self::AzurePublicCloud => "https://login.microsoftonline.com",
            Self::AzureChina => "https://login.chinacloudapi.cn",
            Self::AzureGermany => "https://login.microsoftonline.de",
            Self::AzureGovernment => "https://login.microsoftonline.us",
        }
    }
}
