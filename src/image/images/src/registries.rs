//! Registry configuration and pull credentials.
//!
//! `registries.yaml` is read again for each pull, so a change needs no restart. A registry's mirrors are tried in order.

mod endpoint;
mod file;
#[cfg(test)]
mod file_tests;
#[cfg(test)]
mod fuzz;
mod schema;
mod tls;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use parking_lot::Mutex;
use serde::Deserialize;

use self::file::RegistriesFile;
pub(crate) use self::{
    endpoint::{Endpoint, Scheme},
    tls::Tls,
};
use crate::ImageError;

/// The warnings of the last `registries.yaml` that this process read, so that each pull does not repeat them.
static LOGGED_WARNINGS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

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

/// The `auth` field of Docker's `AuthConfig` is malformed. The error omits the value, which is a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("auth is not the base64 form of user:password")]
pub struct InvalidAuth;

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
    ) -> Result<Option<Self>, InvalidAuth> {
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
        let (username, password) = pair.ok_or(InvalidAuth)?;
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
    /// Checks `registries.yaml`, which is otherwise read only by pulls. Logs a warning for each setting that has no
    /// effect, and for each unusable certificate file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or malformed.
    pub fn validate(&self) -> Result<(), ImageError> {
        let file = self.read_file()?;
        for (host, config) in file.configs().filter(|(_, config)| config.tls != Tls::default()) {
            if let Err(error) = config.tls.client_config() {
                tracing::warn!(host, %error, "pulls from this registry will fail");
            }
        }
        Ok(())
    }

    fn read_file(&self) -> Result<RegistriesFile, ImageError> {
        let Some(path) = &self.file else { return Ok(RegistriesFile::default()) };
        let file = RegistriesFile::read(path)?;

        let mut logged = LOGGED_WARNINGS.lock();
        for warning in file.warnings.0.difference(&logged) {
            tracing::warn!(path = %path.display(), "{warning}");
        }
        logged.clone_from(&file.warnings.0);
        Ok(file)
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
