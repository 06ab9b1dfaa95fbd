//! Registry configuration and pull credentials.

use std::{collections::BTreeMap, fs, io, path::PathBuf, sync::Arc};

use net_utils::tls::{TrustBundle, TrustError};
use serde::Deserialize;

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
}

/// Settings of one registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Registry {
    /// Use plain HTTP. Pulls never fall back to plain HTTP without this setting.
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
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Basic { username, .. } => write!(formatter, "Basic({username}, …)"),
            Self::Bearer(_) => formatter.write_str("Bearer(…)"),
        }
    }
}

impl Registries {
    /// Returns the settings for `host`, or the defaults.
    pub(crate) fn for_host(&self, host: &str) -> Registry {
        self.registries.get(host).cloned().unwrap_or_default()
    }

    /// Loads the host's CA certificates and the additional ones for `registry`.
    pub(crate) fn trust_bundle(&self, registry: &Registry) -> Result<Arc<TrustBundle>, ImageError> {
        let mut extra = Vec::new();
        for path in registry.ca_file.iter().chain(&self.ca_files) {
            let pem = fs::read(path).map_err(ImageError::io("read", path))?;
            match TrustBundle::from_pem(&pem) {
                Ok(_) => extra.extend(pem.into_iter().chain([b'\n'])),
                // A placeholder must not prevent pulls from registries that need no additional CA.
                Err(TrustError::Empty) => tracing::warn!(path = %path.display(), "CA file has no PEM certificate"),
                Err(error) => return Err(ImageError::io("load", path)(io::Error::other(error))),
            }
        }
        Ok(TrustBundle::system_and(&extra).expect("every file has been parsed"))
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

    #[test]
    fn empty_ca_file_is_skipped() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let registries = Registries { ca_files: vec![file.path().to_owned()], ..Registries::default() };
        assert!(registries.trust_bundle(&Registry::default()).is_ok());
    }

    #[test]
    fn missing_or_invalid_ca_file_is_named() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::write(dir.path().join("invalid.pem"), "-----BEGIN CERTIFICATE-----\n").expect("write succeeds");

        for name in ["invalid.pem", "missing.pem"] {
            let registry = Registry { ca_file: Some(dir.path().join(name)), ..Registry::default() };
            let error = Registries::default().trust_bundle(&registry).expect_err("must be rejected");
            assert!(error.to_string().contains(name), "{error}");
        }
    }
}
