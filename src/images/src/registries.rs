//! Registry configuration and pull credentials.

use std::{collections::BTreeMap, fs, path::PathBuf};

use serde::Deserialize;

use crate::ImageError;

/// A CA file may hold several certificates, but the HTTP client takes them one at a time.
const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";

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

    /// Loads the additional CA certificates for `registry`, each as PEM.
    pub(crate) fn ca_certificates(&self, registry: &Registry) -> Result<Vec<Vec<u8>>, ImageError> {
        let mut ca_certificates = Vec::new();
        for path in registry.ca_file.iter().chain(&self.ca_files) {
            let text = fs::read_to_string(path).map_err(ImageError::io("read", path))?;
            let certificates = text.split_inclusive(CERTIFICATE_END).filter(|part| part.ends_with(CERTIFICATE_END));
            ca_certificates.extend(certificates.map(|certificate| certificate.as_bytes().to_vec()));
        }
        Ok(ca_certificates)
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
    fn loads_ca_bundle_and_reports_missing_file() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("ca.pem");
        let one = |body: &str| format!("-----BEGIN CERTIFICATE-----\n{body}\n{CERTIFICATE_END}\n");
        fs::write(&path, format!("{}{}", one("YQ=="), one("Yg=="))).expect("write succeeds");
        let all = Registries { ca_files: vec![path], ..Registries::default() };
        assert_eq!(all.ca_certificates(&Registry::default()).expect("read succeeds").len(), 2);
        let missing = Registry { ca_file: Some(dir.path().join("none.pem")), ..Registry::default() };
        assert!(all.ca_certificates(&missing).expect_err("missing").to_string().contains("none.pem"));
    }
}
