//! Finds the data locations that an environment would share with another app by inheriting them.

use pod_annotations::{BLOBSTORE, KEY_VALUE, SQLITE, key_value, sqlite};

use super::{ProjectFile, settings::Settings};
use crate::Error;

/// The name by which [`ProjectFile::check_inherited_data`] refers to that key.
pub const RUNTIME_CONFIG: &str = "runtime_config";

/// An environment, and the keys that it sets itself.
#[derive(Debug)]
pub(super) struct Environment {
    pub name: String,
    pub own: Settings,
    /// Whether another app of the file is in its namespace.
    pub shares_namespace: bool,
}

impl ProjectFile {
    /// Checks the annotations and the key `runtime_config`, as far as they are `is_used`.
    ///
    /// # Errors
    /// Fails if the environment inherits one that names another app's data. Dropping it silently would not do, because a deployed
    /// environment keeps its locations.
    pub fn check_inherited_data(&self, is_used: impl Fn(&str) -> bool) -> Result<(), Error> {
        let Some(environment) = &self.environment else { return Ok(()) };
        let annotations = [SQLITE.key, KEY_VALUE.key, BLOBSTORE.key].into_iter();
        let shared = annotations.filter(|name| self.inherits_shared_location(environment, name));
        let config = (environment.own.runtime_config.is_none() && self.names_server()).then_some(RUNTIME_CONFIG);
        let Some(key) = shared.chain(config).find(|key| is_used(key)) else { return Ok(()) };

        let key = if key == RUNTIME_CONFIG { key.to_owned() } else { format!("annotations.{key:?}") };
        Err(Error::InheritedData { environment: environment.name.clone(), key })
    }

    fn inherits_shared_location(&self, environment: &Environment, annotation: &str) -> bool {
        let inherited =
            self.settings.annotation(annotation).filter(|_| environment.own.annotation(annotation).is_none());
        let Some(value) = inherited.map(str::trim) else { return false };
        if let Some(variable) = value.strip_prefix("env:") {
            return self.inherits_variable(environment, variable);
        }

        // A directory is on the environment's own volume, and `cluster` selects its own databases.
        let is_in_namespace = if annotation == KEY_VALUE.key {
            key_value::Scope::parse(value).is_some()
        } else {
            value != sqlite::CLUSTER && sqlite::is_replicated(value)
        };
        (is_in_namespace && environment.shares_namespace) || (value.contains("://") && !value.starts_with("file:"))
    }

    /// Whether the top level gives the variable its value. A secret is the environment's own.
    fn inherits_variable(&self, environment: &Environment, variable: &str) -> bool {
        let sets = |settings: &Settings| {
            let file = settings.env_file.as_ref().and_then(|path| fs_utils::env_file::read(&self.resolve(path)).ok());
            settings.env.keys().any(|name| name.0 == variable)
                || file.iter().flatten().any(|(name, _)| name == variable)
        };
        let is_secret = self.settings.secrets.iter().flatten().any(|name| name.0 == variable);
        !is_secret && sets(&self.settings) && !sets(&environment.own)
    }

    /// Whether the runtime configuration puts a store or a database on a server. The build reports an invalid file.
    fn names_server(&self) -> bool {
        let text =
            self.settings.runtime_config.as_ref().and_then(|path| fs_utils::text::read(&self.resolve(path)).ok());
        let config: toml::Table = text.and_then(|text| toml::from_str(&text).ok()).unwrap_or_default();
        let kinds = ["key_value_store", "sqlite_database"].into_iter().filter_map(|kind| config.get(kind)?.as_table());
        kinds.flat_map(toml::Table::values).any(|table| table.get("url").is_some())
    }
}
