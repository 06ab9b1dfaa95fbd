//! Finds the subscriptions and data locations that an environment would share with another app by inheriting them.
//!
//! Dropping them silently would not do, because a deployed environment keeps its locations.

use std::{collections::BTreeMap, path::Path};

use pod_annotations::{BLOBSTORE, KEY_VALUE, MESSAGING, SQLITE, TRIGGERS, key_value::Scope, placement::Placement};
use spin_app::{App, EventSource, MqttSource, Template};

use super::{
    ProjectFile,
    address::{has_address, has_location, is_location},
    settings::{Binding, Settings},
};
use crate::{
    Error,
    detect::{Project, read_spin_manifest},
    manifests::WorkloadOptions,
    overrides::variable_env,
};

/// An environment, and the keys that it sets itself.
#[derive(Debug)]
pub(super) struct Environment {
    pub name: String,
    pub own: Settings,
    /// Whether another app of the file is in its namespace.
    pub shares_namespace: bool,
}

/// The settings of an environment, and the sources that override those of the top level.
struct Inheritance<'a> {
    file: &'a ProjectFile,
    environment: &'a Environment,
    flags: &'a WorkloadOptions,
    /// The environment variables that have the same value as at the top level, by name.
    variables: BTreeMap<String, Variable>,
}

struct Variable {
    /// The key with which an environment sets it.
    key: String,
    value: String,
}

impl ProjectFile {
    /// Checks the location of the SQLite databases.
    ///
    /// # Errors
    /// Fails if the environment inherits another app's.
    pub fn check_inherited_database(&self) -> Result<(), Error> {
        let Some(environment) = &self.environment else { return Ok(()) };
        let inheritance =
            Inheritance { file: self, environment, flags: &WorkloadOptions::default(), variables: BTreeMap::new() };
        environment.reject(inheritance.annotation(SQLITE.key))
    }

    /// Fails if the environment inherits a message trigger or a data location that no flag replaces.
    pub(crate) fn check_inherited_data(&self, project: &Project, flags: &WorkloadOptions) -> Result<(), Error> {
        let Some(environment) = &self.environment else { return Ok(()) };
        // The build reports an invalid manifest.
        let spin = match project.innermost() {
            Project::Spin(manifest) | Project::PrebuiltSpin(manifest) if environment.own.build.output.is_none() => {
                read_spin_manifest(manifest).ok()
            }
            _ => None,
        };
        let mut inheritance = Inheritance { file: self, environment, flags, variables: BTreeMap::new() };
        inheritance.add_variables(spin.as_ref());

        let annotations = [TRIGGERS.key, MESSAGING.key, SQLITE.key, KEY_VALUE.key, BLOBSTORE.key];
        let annotations = annotations.into_iter().filter_map(|name| inheritance.annotation(name));
        let variables = inheritance.variable_keys();
        environment.reject(inheritance.keys().chain(annotations).chain(variables).chain(inheritance.bindings()))?;

        match spin.iter().flat_map(|app| &app.event_triggers).find(|it| inheritance.has_spin_trigger(&it.source)) {
            Some(trigger) => Err(Error::InheritedSpinTrigger {
                environment: environment.name.clone(),
                component: trigger.component.clone(),
            }),
            None => Ok(()),
        }
    }
}

impl Environment {
    fn reject(&self, keys: impl IntoIterator<Item = String>) -> Result<(), Error> {
        let keys = Vec::from_iter(keys);
        if keys.is_empty() { Ok(()) } else { Err(Error::InheritedData { environment: self.name.clone(), keys }) }
    }
}

impl Inheritance<'_> {
    /// Returns the offending keys among those that an environment replaces as a whole.
    fn keys(&self) -> impl Iterator<Item = String> {
        let Self { file, environment: Environment { own, .. }, flags, .. } = *self;
        let settings = &file.settings;
        let subscribes = settings.triggers.iter().flatten().any(|trigger| trigger.0.filter().is_some());
        let in_args = settings.args.iter().flatten().any(|argument| has_address(argument));
        let in_start = settings.start_command.as_ref().is_some_and(|line| has_address(&line.0));
        let in_release = settings.release_command.as_ref().is_some_and(|line| has_address(&line.0));

        let keys = [
            ("triggers", subscribes && own.triggers.is_none() && flags.annotation(TRIGGERS.key).is_none()),
            ("args", in_args && own.args.is_none() && flags.arguments.is_empty()),
            ("start_command", in_start && own.start_command.is_none()),
            ("release_command", in_release && own.release_command.is_none() && flags.release_command.is_none()),
            (
                "runtime_config",
                own.runtime_config.is_none() && !flags.mounts.has_runtime_config_flag() && self.config_names_server(),
            ),
        ];
        keys.into_iter().filter(|(_, is_inherited)| *is_inherited).map(|(key, _)| key.to_owned())
    }

    /// Returns the key of an annotation, if it is inherited and leads outside the app.
    fn annotation(&self, name: &str) -> Option<String> {
        let is_own = self.environment.own.annotation(name).or(self.flags.annotation(name)).is_some();
        let value = self.file.settings.annotation(name).filter(|_| !is_own)?.trim();

        let is_shared = if name == TRIGGERS.key {
            !EventSource::parse_list(name, value).is_ok_and(|all| all.iter().all(|source| source.filter().is_none()))
        } else if name == MESSAGING.key {
            true
        } else {
            // A directory is on the environment's own volume, and `cluster` selects its own databases and blobs.
            let is_in_namespace = matches!(Placement::parse(Some(value)), Placement::Replicated(Some(_)))
                || (name == KEY_VALUE.key && Scope::parse(value).is_some());
            (is_in_namespace && self.environment.shares_namespace) || has_address(value)
        };
        is_shared.then(|| format!("annotations.{name:?}"))
    }

    /// Adds the environment variables, in order of increasing precedence. One that no file sets can only be a secret, of which each
    /// environment has its own.
    fn add_variables(&mut self, spin: Option<&App>) {
        let Self { file, environment: Environment { own, .. }, flags, .. } = *self;
        let settings = &file.settings;
        let mut set = |name: String, key: String, value: &str, is_own: bool| {
            if is_own {
                self.variables.remove(&name);
            } else {
                self.variables.insert(name, Variable { key, value: value.to_owned() });
            }
        };

        for (name, variable) in spin.iter().flat_map(|app| &app.variables) {
            if let Some(default) = &variable.default {
                set(variable_env(name), format!("variables.{name}"), default, false);
            }
        }
        for (name, value) in settings.env_file.iter().flat_map(|path| read_env(&file.resolve(path))) {
            set(name.clone(), format!("env.{name}"), &value, own.env_file.is_some());
        }
        for (name, value) in &settings.env {
            set(name.0.clone(), format!("env.{}", name.0), &value.0, own.env.contains_key(name));
        }
        for (name, value) in &settings.variables {
            set(variable_env(&name.0), format!("variables.{}", name.0), &value.0, own.variables.contains_key(name));
        }

        let of_flags = flags.env_file.iter().flat_map(|path| read_env(path)).chain(flags.env.clone());
        let of_flags = of_flags.map(|(name, _)| name).chain(flags.variable.iter().map(|(name, _)| variable_env(name)));
        let secrets = settings.secrets.iter().flatten().map(|name| name.0.as_str()).chain(flags.mounts.secret_names());
        for name in of_flags.chain(secrets.map(str::to_owned)) {
            self.variables.remove(&name);
        }
    }

    /// Returns the keys that replace the inherited variables which hold an address.
    fn variable_keys(&self) -> impl Iterator<Item = String> {
        let locations = self.variables.iter().filter(|(name, variable)| is_location(name, &variable.value));
        locations.map(|(_, variable)| variable.key.clone())
    }

    /// Returns the inherited constants that hold an address. Stores and databases are bound by label, and so are the app's own.
    fn bindings(&self) -> impl Iterator<Item = String> {
        let inherited =
            self.file.settings.bindings.iter().filter(|(name, _)| !self.environment.own.bindings.contains_key(*name));
        let locations =
            inherited.filter(|(name, binding)| matches!(binding, Binding::Json(value) if has_location(name, value)));
        locations.map(|(name, _)| format!("bindings.{name}"))
    }

    /// Whether a trigger of `spin.toml` is the same subscription as at the top level, because no variable of the environment selects
    /// its server or its topic.
    fn has_spin_trigger(&self, source: &EventSource) -> bool {
        let (EventSource::Mqtt(MqttSource { address, topic: filter, .. })
        | EventSource::Nats { address, subject: filter, .. }
        | EventSource::Redis { address, channel: filter }) = source
        else {
            return false;
        };

        // Other credentials or another client ID lead to the same messages.
        let server = address.rsplit_once('@').map_or(address.as_str(), |(_, server)| server);
        let server = server.split_once('?').map_or(server, |(server, _)| server);
        let mut templates = [server, filter].into_iter().filter_map(|text| Template::parse(text).ok());
        !templates.any(|template| template.variables().any(|name| !self.variables.contains_key(&variable_env(name))))
    }

    /// Whether the runtime configuration has a store or a database on a server, or a provider of variables, which may name one.
    /// The build reports an invalid file.
    fn config_names_server(&self) -> bool {
        let path = self.file.settings.runtime_config.as_ref().map(|path| self.file.resolve(path));
        let text = path.and_then(|path| fs_utils::text::read(&path).ok());
        let config: toml::Table = text.and_then(|text| toml::from_str(&text).ok()).unwrap_or_default();

        let kinds = ["key_value_store", "sqlite_database"].into_iter().filter_map(|kind| config.get(kind)?.as_table());
        kinds.flat_map(toml::Table::values).any(|table| table.get("url").is_some())
            || ["variables_provider", "config_provider"].iter().any(|key| config.contains_key(*key))
    }
}

/// The build reports an unreadable file.
fn read_env(path: &Path) -> Vec<(String, String)> {
    fs_utils::env_file::read(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use crate::{Error, Origin, Overrides, manifests::WorkloadOptions};

    const TRIGGER: &str = "{ type = 'mqtt', address = 'mqtt://broker', topic = 'in' }";
    const FILES: [(&str, &str); 4] = [
        (".env", "MODE=live\nDATABASE_URL=postgres://db/shop\n"),
        ("staging.env", "DATABASE_URL=postgres://db/staging\n"),
        ("redis.toml", "key_value_store.default = { type = 'redis', url = 'redis://cache' }"),
        ("vault.toml", "[[variables_provider]]\ntype = 'vault'"),
    ];

    /// Plans the environment `staging`, and returns the keys or the Spin component that it must not inherit.
    fn inherited(files: &[(&str, &str)], top: &str, own: &str, workload: WorkloadOptions) -> String {
        let dir = tempfile::tempdir().unwrap();
        let project_file = format!("name = 'shop'\n{top}\n[environments.staging]\n{own}");
        for (name, content) in files.iter().chain(&[("coracle.toml", project_file.as_str())]) {
            fs::write(dir.path().join(name), content).unwrap();
        }

        let environment = Some("staging".to_owned());
        let given = Overrides { path: Some(dir.path().to_owned()), environment, workload, ..Overrides::default() };
        match Origin::locate(&given).unwrap().plan(&given) {
            Ok(_) => String::new(),
            Err(Error::InheritedData { keys, .. }) => keys.join(" "),
            Err(Error::InheritedSpinTrigger { component, .. }) => component,
            Err(other) => panic!("{other}"),
        }
    }

    fn of_binary(top: &str, own: &str) -> String {
        inherited(&FILES, &format!("build.output = 'shop.wasm'\n{top}"), own, WorkloadOptions::default())
    }

    #[test]
    fn subscription_or_location_must_be_set_again() {
        for (setting, key) in [
            (format!("triggers = [{TRIGGER}]").as_str(), "triggers"),
            (
                "annotations.'coracle.dev/triggers' = '[{type: nats, address: a, subject: b}]'",
                r#"annotations."coracle.dev/triggers""#,
            ),
            ("annotations.'coracle.dev/messaging' = 'nats'", r#"annotations."coracle.dev/messaging""#),
            ("annotations.'coracle.dev/key-value' = 'app:shop'", r#"annotations."coracle.dev/key-value""#),
            ("annotations.'coracle.dev/blobstore' = 'cluster:shop'", r#"annotations."coracle.dev/blobstore""#),
            ("annotations.'coracle.dev/blobstore' = 's3://shop/a'", r#"annotations."coracle.dev/blobstore""#),
            ("env.DATABASE_URL = 'postgres://db/shop'", "env.DATABASE_URL"),
            ("variables.db_host = 'db'", "variables.db_host"),
            ("env_file = '.env'", "env.DATABASE_URL"),
            ("args = ['--db', 'mysql://db/shop']", "args"),
            ("release_command = 'migrate postgres://db/shop'", "release_command"),
            ("runtime_config = 'redis.toml'", "runtime_config"),
            ("runtime_config = 'vault.toml'", "runtime_config"),
        ] {
            assert_eq!(of_binary(setting, ""), key);
            assert_eq!(of_binary(setting, setting), "");
        }
    }

    #[test]
    fn settings_without_a_location_are_inherited() {
        let top = "
            triggers = [{ type = 'cron', cron_expression = '0 * * * *' }]
            env = { MODE = 'live', DB = 'sqlite:///data/shop.db' }
            annotations = { 'coracle.dev/sqlite' = 'cluster', 'coracle.dev/key-value' = 'env:A_SECRET' }
        ";
        assert_eq!(of_binary(top, ""), "");
        assert_eq!(of_binary(&format!("triggers = [{TRIGGER}]"), "triggers = []"), "");
    }

    #[test]
    fn only_the_value_that_applies_counts() {
        assert_eq!(of_binary("env_file = '.env'", "env.DATABASE_URL = 'postgres://db/staging'"), "");
        assert_eq!(of_binary("env_file = '.env'", "secrets = ['DATABASE_URL']"), "");
        assert_eq!(
            of_binary("env.DATABASE_URL = 'postgres://db/shop'", "env_file = 'staging.env'"),
            "env.DATABASE_URL"
        );

        let flags = WorkloadOptions { env: vec![("DATABASE_URL".into(), "a".into())], ..WorkloadOptions::default() };
        assert_eq!(inherited(&FILES, "build.output = 'shop.wasm'\nenv_file = '.env'", "", flags), "");
    }

    #[test]
    fn variables_of_a_wrangler_file_are_checked() {
        let wrangler = "
            main = 'index.js'
            vars = { DB_URL = 'https://shop.turso.io', CACHE = { urls = ['redis://cache'] }, LIMITS = { max = 3 } }
            env.staging.vars.DB_URL = 'https://staging.turso.io'
        ";
        let files = [("wrangler.toml", wrangler), ("index.js", "export default { fetch() {} }")];
        assert_eq!(inherited(&files, "", "", WorkloadOptions::default()), "env.DB_URL bindings.CACHE");
    }

    #[test]
    fn trigger_of_a_spin_manifest_needs_a_variable_of_the_environment() {
        let manifest = "
            spin_manifest_version = 2
            application.name = 'shop'
            variables = { db.default = 'postgres://db/shop', topic.default = 'in', password.required = true }
            trigger.redis = [{ component = 'store', address = 'redis://:{{ password }}@cache', channel = '{{ topic }}' }]
            component.store.source = 'store.wasm'
        ";
        let of_spin = |own| inherited(&[("spin.toml", manifest)], "", own, WorkloadOptions::default());

        assert_eq!(of_spin(""), "variables.db");
        assert_eq!(of_spin("variables = { db = 'a', password = 'b' }"), "store");
        assert_eq!(of_spin("variables = { db = 'a', topic = 'in' }"), "");
        assert_eq!(of_spin("build.output = 'spin.toml'"), "");
    }
}
