//! `runtime-config.toml`, with which an operator selects the backends of an application's stores, models and variables.

use std::{collections::BTreeMap, path::PathBuf};

use serde::{Deserialize, de::DeserializeOwned};

use crate::{App, AppError, Component, VariablesProvider, manifest::parse_toml};

/// The path in the container, as in SpinKube.
pub const RUNTIME_CONFIG_PATH: &str = "/runtime-config.toml";

/// The backends that an application uses. It has no `Debug`, because it holds credentials.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct RuntimeConfig {
    /// By label.
    pub key_value_stores: BTreeMap<String, KeyValueStore>,
    /// By label.
    pub sqlite_databases: BTreeMap<String, SqliteDatabase>,
    /// The server for all models.
    pub llm: Option<LlmServer>,
    /// In order of decreasing precedence.
    pub variables_providers: Vec<VariablesProvider>,
    /// In order of decreasing precedence.
    pub client_tls: Vec<ClientTls>,
    /// The settings that tune Spin's own process, and so have no effect.
    pub ignored: Vec<String>,
}

/// The backend of a key-value store.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum KeyValueStore {
    /// The host's own.
    Spin {
        /// The database file, if the store is not to use the Pod's backend.
        path: Option<String>,
    },
    /// A Redis database, in which keys have no prefix.
    Redis {
        /// The server's URL.
        url: String,
    },
}

/// The backend of a SQLite database.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum SqliteDatabase {
    /// The host's own.
    Spin {
        /// The database file, if the database is not to be with the Pod's others.
        path: Option<String>,
    },
    /// A database on a libSQL server.
    Libsql {
        /// The server's URL.
        url: String,
        /// The bearer token, if it is not empty.
        #[serde(default)]
        token: String,
    },
}

/// A server with OpenAI's API.
#[derive(Clone, PartialEq, Eq)]
pub struct LlmServer {
    /// Any URL on the server. As in Spin, its path is replaced.
    pub url: String,
    /// The bearer token, if it is not empty.
    pub auth_token: String,
}

/// A `[[client_tls]]` table: the client certificate and CAs with which some components connect to some hosts.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientTls {
    /// The components to which the table applies.
    pub component_ids: Vec<String>,
    /// Names or IPs, without ports.
    pub hosts: Vec<String>,
    /// Whether to trust the public CAs.
    pub ca_use_webpki_roots: Option<bool>,
    /// Whether to trust the operating system's CAs.
    pub ca_use_platform_roots: Option<bool>,
    /// CA certificates, as PEM.
    pub ca_roots_file: Option<PathBuf>,
    /// The certificate chain, as PEM. It is set if the key is.
    pub client_cert_file: Option<PathBuf>,
    /// The private key, as PEM.
    pub client_private_key_file: Option<PathBuf>,
}

impl ClientTls {
    /// Returns whether the host's default CAs are trusted. They stand for both the public and the system's CAs.
    pub fn uses_default_roots(&self) -> bool {
        let is_default = self.ca_roots_file.is_none();
        self.ca_use_webpki_roots.unwrap_or(is_default) || self.ca_use_platform_roots.unwrap_or(is_default)
    }

    fn validate(&self) -> Result<(), String> {
        if self.component_ids.is_empty() || self.hosts.is_empty() {
            return Err("component_ids and hosts must not be empty".to_owned());
        }
        if let Some(host) = self.hosts.iter().find(|host| url::Host::parse(host).is_err()) {
            return Err(format!("{host:?} is not a host name or IP without a port"));
        }
        if self.client_cert_file.is_some() != self.client_private_key_file.is_some() {
            return Err("client_cert_file and client_private_key_file must be set together".to_owned());
        }
        if self.ca_roots_file.is_none() && !self.uses_default_roots() {
            return Err("no CA is trusted; set ca_roots_file".to_owned());
        }
        Ok(())
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Document {
    key_value_store: BTreeMap<String, toml::Table>,
    sqlite_database: BTreeMap<String, toml::Table>,
    llm_compute: Option<toml::Table>,
    #[serde(alias = "config_provider")]
    variables_provider: Vec<toml::Table>,
    client_tls: Vec<toml::Table>,
    #[serde(flatten)]
    others: toml::Table,
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
enum LlmCompute {
    RemoteHttp {
        url: String,
        #[serde(default)]
        auth_token: String,
        api_type: Option<String>,
    },
}

impl RuntimeConfig {
    /// Parses the file. Only the backends that a component of `app` may open are checked, so applications can share one file.
    ///
    /// # Errors
    /// Fails if the file is malformed, or selects a backend or restriction that this host lacks.
    pub fn parse(text: &str, app: &App) -> Result<Self, AppError> {
        let document: Document = parse_toml(text, "the file")?;
        let is_used = |uses: &dyn Fn(&Component) -> bool| app.components.iter().any(uses);
        let mut config = Self::default();

        for (label, table) in document.key_value_store {
            if is_used(&|component| component.key_value_stores.contains(&label)) {
                let store = backend(&format!("key_value_store.{label}"), table, &["spin", "redis"])?;
                config.key_value_stores.insert(label, store);
            }
        }
        for (label, table) in document.sqlite_database {
            if is_used(&|component| component.sqlite_databases.contains(&label)) {
                let database = backend(&format!("sqlite_database.{label}"), table, &["spin", "libsql"])?;
                config.sqlite_databases.insert(label, database);
            }
        }
        if let Some(table) = document.llm_compute.filter(|_| is_used(&|component| !component.ai_models.is_empty())) {
            let LlmCompute::RemoteHttp { url, auth_token, api_type } = backend("llm_compute", table, &["remote_http"])?;
            if api_type.as_deref() != Some("open_ai") {
                return Err(AppError::invalid("table", "llm_compute", r#"only api_type = "open_ai" is supported"#));
            }
            config.llm = Some(LlmServer { url, auth_token });
        }
        for table in document.variables_provider {
            config.variables_providers.push(backend("variables_provider", table, VariablesProvider::TYPES)?);
        }
        for table in document.client_tls {
            let tls: ClientTls = backend("client_tls", table, &[])?;
            tls.validate().map_err(|problem| AppError::invalid("table", "client_tls", problem))?;
            if is_used(&|component| tls.component_ids.contains(&component.id)) {
                config.client_tls.push(tls);
            }
        }

        for (key, _) in document.others {
            if !matches!(key.as_str(), "state_dir" | "log_dir" | "outbound_http") {
                return Err(AppError::invalid("key", &key, "it is not supported"));
            }
            config.ignored.push(key);
        }
        Ok(config)
    }
}

fn backend<T: DeserializeOwned>(name: &str, table: toml::Table, types: &[&str]) -> Result<T, AppError> {
    if let Some(kind) = table.get("type").and_then(toml::Value::as_str).filter(|kind| !types.contains(kind)) {
        let problem = format!("type {kind:?} is not supported; use {}", types.join(" or "));
        return Err(AppError::invalid("table", name, problem));
    }
    table.try_into().map_err(|error| AppError::invalid("table", name, error.message()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<RuntimeConfig, AppError> {
        let manifest = r#"spin_manifest_version = 2
            application.name = "app"
            trigger.http = [{ route = "/", component = "a" }]
            component.a = { source = "a", key_value_stores = ["default"], sqlite_databases = ["default"], ai_models = ["m"] }"#;
        RuntimeConfig::parse(text, &App::from_manifest(manifest).expect("a valid manifest"))
    }

    #[test]
    fn unused_backends_are_not_checked() {
        let text = "log_dir = 'x'\nkey_value_store.other.type = 'aws_dynamo'\nsqlite_database.default = { type = 'spin', path = '/a' }";
        let config = parse(text).expect("a valid file");

        assert!(config.key_value_stores.is_empty());
        assert!(config.sqlite_databases["default"] == SqliteDatabase::Spin { path: Some("/a".to_owned()) });
        assert_eq!(config.ignored, ["log_dir"]);
    }

    #[test]
    fn libsql_database_has_a_url_and_an_optional_token() {
        for (line, token) in [("token = 't'", "t"), ("", "")] {
            let config = parse(&format!("[sqlite_database.default]\ntype = 'libsql'\nurl = 'https://db'\n{line}"));
            let expected = SqliteDatabase::Libsql { url: "https://db".to_owned(), token: token.to_owned() };
            assert!(config.expect("a valid file").sqlite_databases["default"] == expected);
        }
    }

    #[test]
    fn ca_roots_file_replaces_the_default_roots_unless_they_are_requested() {
        for (keys, expected) in [
            ("", true),
            ("ca_roots_file = 'ca.pem'", false),
            ("ca_roots_file = 'ca.pem'\nca_use_webpki_roots = true", true),
            ("ca_roots_file = 'ca.pem'\nca_use_platform_roots = true", true),
        ] {
            let config = parse(&format!("[[client_tls]]\ncomponent_ids = ['a']\nhosts = ['h']\n{keys}"));
            assert_eq!(config.expect("a valid file").client_tls[0].uses_default_roots(), expected, "{keys}");
        }
    }

    #[test]
    fn errors_name_the_setting() {
        for (text, message) in [
            ("\n[key_value_store", "line 2 of the file"),
            ("key_value_store.default.type = 'aws_dynamo'", "type \"aws_dynamo\" is not supported; use spin or redis"),
            ("key_value_store.default.type = 'redis'", "\"key_value_store.default\": missing field `url`"),
            ("sqlite_database.default.type = 'd1'", "type \"d1\" is not supported; use spin or libsql"),
            ("sqlite_database.default.type = 'libsql'", "\"sqlite_database.default\": missing field `url`"),
            ("llm_compute = { type = 'remote_http', url = 'http://a' }", "only api_type"),
            ("[[config_provider]]\ntype = 'consul'", "type \"consul\" is not supported"),
            ("[[config_provider]]\ntype = 'vault'\nurl = 'u'\ntoken = 't'", "missing field `mount`"),
            ("[[variables_provider]]\ntype = 'env'\ndotenv_path = '.env'", "unknown field `dotenv_path`"),
            ("[[client_tls]]\ncomponent_ids = ['a']\nhosts = []", "must not be empty"),
            ("[[client_tls]]\ncomponent_ids = ['a']\nhosts = ['h:443']", "without a port"),
            ("[[client_tls]]\ncomponent_ids = ['a']\nhosts = ['h']\nclient_cert_file = 'c'", "must be set together"),
            ("outbound_networking.block_networks = ['private']", "key \"outbound_networking\": it is not supported"),
        ] {
            let error = parse(text).err().expect(text).to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
