//! Registry configuration and pull credentials.

mod endpoint;
mod file;
mod tls;

use std::{collections::BTreeMap, path::PathBuf};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde::Deserialize;

use self::file::RegistriesFile;
pub(crate) use self::{
    endpoint::{Endpoint, Scheme},
    tls::Tls,
};
use crate::ImageError;

/// Registry settings by host (`registry.local:5000`). Unlisted registries use HTTPS and the system's CA roots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Registries {
    /// Settings keyed by `HOST[:PORT]`.
    pub registries: BTreeMap<String, Registry>,
    /// Additional CA certificate files (PEM) to trust for all registries.
    pub ca_files: Vec<PathBuf>,
    /// The Unix socket on which the agent relays requests to the cluster registry.
    #[serde(skip)]
    pub cluster_socket: Option<PathBuf>,
    /// The path of `registries.yaml`, which is read for each pull and need not exist.
    #[serde(skip)]
    pub file: Option<PathBuf>,
    /// Never contact a registry for which `file` lists mirrors.
    #[serde(skip)]
    pub disable_default_endpoint: bool,
}

/// Settings of one registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Registry {
    /// Use plain HTTP. Without this setting, only loopback hosts fall back to it.
    pub plain_http: bool,
    /// An additional CA certificate file (PEM) to trust for this registry.
    pub ca_file: Option<PathBuf>,
    /// Default credentials, used when a pull request has none.
    pub credentials: Option<Credentials>,
}

/// Credentials for a registry.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum Credentials {
    /// HTTP basic authentication.
    Basic {
        /// The user name.
        username: String,
        /// The password.
        password: String,
    },
    /// A bearer token, sent unchanged.
    Bearer(String),
    /// An OAuth 2 refresh token, which the registry's token service exchanges for a bearer token.
    IdentityToken(String),
}

impl Credentials {
    /// Selects among the fields of Docker's `AuthConfig`, each of which may be empty. `None` means anonymous.
    ///
    /// # Errors
    /// Fails if `auth` is needed and invalid.
    pub fn from_docker(
        username: String,
        password: String,
        auth: &str,
        identity_token: String,
    ) -> Result<Option<Self>, &'static str> {
        // `docker login` stores a placeholder user name beside an identity token.
        if !identity_token.is_empty() && password.is_empty() {
            return Ok(Some(Self::IdentityToken(identity_token)));
        }
        if !username.is_empty() {
            return Ok(Some(Self::Basic { username, password }));
        }
        if auth.is_empty() {
            return Ok(None);
        }

        let decoded = STANDARD.decode(auth.trim()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let pair = decoded.as_deref().and_then(|text| text.trim_end_matches('\0').split_once(':'));
        let (username, password) = pair.ok_or("auth is not the base64 form of user:password")?;
        Ok(Some(Self::Basic { username: username.to_owned(), password: password.to_owned() }))
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Basic { username, .. } => write!(formatter, "Basic({username}, …)"),
            Self::Bearer(_) => formatter.write_str("Bearer(…)"),
            Self::IdentityToken(_) => formatter.write_str("IdentityToken(…)"),
        }
    }
}

impl Registries {
    /// Checks `registries.yaml` and the certificates that it names, which are otherwise read only by pulls.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn validate(&self) -> Result<(), ImageError> {
        let file = self.read_file()?;
        let mut customized = file.configs().map(|config| &config.tls).filter(|tls| **tls != Tls::default());
        customized.try_for_each(|tls| tls.client_config().map(drop))
    }

    fn read_file(&self) -> Result<RegistriesFile, ImageError> {
        self.file.as_deref().map_or_else(|| Ok(RegistriesFile::default()), RegistriesFile::read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_settings_and_rejects_unknown_fields() {
        let text = r#"{"registries":{"registry.local:5000":{"plainHttp":true,
            "credentials":{"basic":{"username":"u","password":"secret"}}}}}"#;
        let registries: Registries = serde_json::from_str(text).expect("settings");
        let registry = &registries.registries["registry.local:5000"];
        assert!(registry.plain_http);
        assert!(!format!("{registry:?}").contains("secret"));
        assert!(serde_json::from_str::<Registries>(r#"{"registries":{"a":{"plainhttp":true}}}"#).is_err());
    }
}
