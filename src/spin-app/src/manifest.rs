//! `spin.toml`, in manifest versions 1 and 2.
//!
//! Unknown component keys are rejected, as in Spin. Fields with a leading underscore describe the application or configure other
//! tools, and do not affect how it runs.

use std::collections::BTreeMap;

use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};

use crate::{
    App, AppError, Build, Component, Executor, FileMount, Source, Variable,
    trigger::{HttpSettings, HttpTrigger},
};

type Ignored = Option<IgnoredAny>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ManifestV2 {
    #[serde(rename = "spin_manifest_version")]
    _version: Ignored,
    application: Application,
    #[serde(default)]
    variables: BTreeMap<String, VariableConfig>,
    #[serde(default)]
    trigger: BTreeMap<String, Vec<HttpTrigger<toml::Value>>>,
    #[serde(default)]
    component: BTreeMap<String, ComponentConfig>,
}

/// All other keys of `[application]` are descriptive.
#[derive(Deserialize)]
struct Application {
    name: String,
    #[serde(default)]
    trigger: BTreeMap<String, HttpSettings>,
}

#[derive(Deserialize)]
struct ManifestV1 {
    name: String,
    trigger: HttpSettings,
    #[serde(default)]
    variables: BTreeMap<String, VariableConfig>,
    #[serde(default)]
    component: Vec<ComponentConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct VariableConfig {
    #[serde(rename = "description")]
    _description: Ignored,
    #[serde(default)]
    required: bool,
    default: Option<String>,
    #[serde(default)]
    secret: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ComponentConfig {
    /// Version 1 only.
    id: Option<String>,
    /// Version 1 only.
    trigger: Option<HttpTrigger<String>>,
    source: SourceConfig,
    #[serde(default, alias = "config")]
    variables: BTreeMap<String, String>,
    #[serde(default)]
    environment: BTreeMap<String, String>,
    #[serde(default)]
    files: Vec<FileConfig>,
    #[serde(default)]
    exclude_files: Vec<String>,
    #[serde(default)]
    allowed_http_hosts: Vec<String>,
    allowed_outbound_hosts: Option<Vec<String>>,
    #[serde(default)]
    key_value_stores: Vec<String>,
    #[serde(default)]
    sqlite_databases: Vec<String>,
    build: Option<BuildConfig>,
    #[serde(default)]
    dependencies: BTreeMap<String, IgnoredAny>,
    #[serde(rename = "dependencies_inherit_configuration")]
    _inherit: Ignored,
    /// The runtime reports the LLM interface as an unsupported import.
    #[serde(rename = "ai_models")]
    _ai_models: Ignored,
    #[serde(rename = "description")]
    _description: Ignored,
    #[serde(rename = "profile")]
    _profile: Ignored,
    #[serde(rename = "targets")]
    _targets: Ignored,
    #[serde(rename = "tool")]
    _tool: Ignored,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "`source` is the path of a Wasm file")]
enum SourceConfig {
    Path(String),
    Url { url: String },
    Registry { package: String },
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "an entry of `files` is a glob, or { source = PATH, destination = PATH }")]
enum FileConfig {
    Pattern(String),
    Placement { source: String, destination: String },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BuildConfig {
    command: Commands,
    workdir: Option<String>,
    #[serde(default)]
    watch: Vec<String>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "`command` is a string or an array of strings")]
enum Commands {
    One(String),
    Many(Vec<String>),
}

impl App {
    /// Parses a `spin.toml` of manifest version 1 or 2.
    ///
    /// # Errors
    /// Fails if the manifest is malformed or the application needs a feature that is not supported.
    pub fn from_manifest(text: &str) -> Result<Self, AppError> {
        // Other trigger types have other keys, so the type is checked before the schema.
        let document: toml::Table = parse(text)?;
        let trigger = document.get("trigger").and_then(toml::Value::as_table);
        let require_http = |kind: &str| match kind {
            "http" => Ok(()),
            other => Err(AppError::UnsupportedTrigger(other.to_owned())),
        };

        match document.get("spin_manifest_version").or_else(|| document.get("spin_version")) {
            Some(toml::Value::Integer(2)) => {
                trigger.into_iter().flat_map(|types| types.keys()).try_for_each(|kind| require_http(kind))?;
                parse::<ManifestV2>(text)?.into_app()
            }
            Some(toml::Value::String(version)) if version == "1" => {
                trigger.and_then(|trigger| trigger.get("type")?.as_str()).map_or(Ok(()), require_http)?;
                parse::<ManifestV1>(text)?.into_app()
            }
            _ => Err(AppError::Version { field: "spin_manifest_version", supported: "2 or \"1\"" }),
        }
    }
}

/// Deserializes TOML. Errors are one line, because they appear in events.
fn parse<T: DeserializeOwned>(text: &str) -> Result<T, AppError> {
    toml::from_str(text).map_err(|error| {
        let message = error.message().trim().replace('\n', "; ");
        AppError::Syntax(match error.span() {
            Some(span) => {
                let line = 1 + text.bytes().take(span.start).filter(|byte| *byte == b'\n').count();
                format!("line {line} of the manifest: {message}")
            }
            None => message,
        })
    })
}

impl ManifestV2 {
    fn into_app(mut self) -> Result<App, AppError> {
        let mut triggers = Vec::new();
        for (index, mut trigger) in self.trigger.into_values().flatten().enumerate() {
            let id = match trigger.component.take() {
                None => None,
                Some(toml::Value::String(id)) => Some(id),
                Some(inline) => {
                    let config = inline.try_into::<ComponentConfig>();
                    let config = config.map_err(|error| trigger.invalid(error.message()))?;
                    let mut id = match trigger.id.as_str() {
                        "" => format!("http-trigger{}-component", index + 1),
                        name => format!("{name}-component"),
                    };
                    while self.component.contains_key(&id) {
                        id += "-inline";
                    }
                    self.component.insert(id.clone(), config);
                    Some(id)
                }
            };
            triggers.push(trigger.with_component(id));
        }

        let mut components = Vec::new();
        for (id, config) in self.component {
            if config.id.is_some() || config.trigger.is_some() {
                let problem = "`id` and `trigger` belong to manifest version 1; use [[trigger.http]]";
                return Err(AppError::invalid("component", &id, problem));
            }
            components.push(config.into_model(id, false)?);
        }

        let base = self.application.trigger.remove("http").and_then(|http| http.base);
        App::assemble(self.application.name, convert_variables(self.variables)?, components, base, triggers)
    }
}

impl ManifestV1 {
    fn into_app(self) -> Result<App, AppError> {
        let (mut components, mut triggers) = (Vec::new(), Vec::new());
        for mut config in self.component {
            let (Some(id), Some(trigger)) = (config.id.take(), config.trigger.take()) else {
                return Err(AppError::Syntax("every [[component]] needs an `id` and a [component.trigger]".to_owned()));
            };
            triggers.push(trigger.with_component(Some(id.clone())));
            components.push(config.into_model(id, true)?);
        }
        App::assemble(self.name, convert_variables(self.variables)?, components, self.trigger.base, triggers)
    }
}

fn convert_variables(variables: BTreeMap<String, VariableConfig>) -> Result<BTreeMap<String, Variable>, AppError> {
    let convert = |(name, config): (String, VariableConfig)| {
        if config.required == config.default.is_some() {
            return Err(AppError::invalid("variable", &name, "set exactly one of `required = true` and `default`"));
        }
        Ok((name, Variable { default: config.default, secret: config.secret }))
    };
    variables.into_iter().map(convert).collect()
}

impl ComponentConfig {
    fn into_model(self, id: String, is_v1: bool) -> Result<Component, AppError> {
        AppError::reject_dependencies("component", &id, self.dependencies.keys())?;
        let source = match self.source {
            SourceConfig::Path(path) => Source::Path(path),
            SourceConfig::Url { url: location } | SourceConfig::Registry { package: location } => {
                return Err(AppError::RemoteSource { component: id, location });
            }
        };

        let allow_databases = is_v1 && self.allowed_outbound_hosts.is_none();
        let mut allowed_outbound_hosts = self.allowed_outbound_hosts.unwrap_or_default();
        allowed_outbound_hosts.extend(convert_http_hosts(&self.allowed_http_hosts, allow_databases));

        let files = self.files.into_iter().map(|file| match file {
            FileConfig::Pattern(pattern) => FileMount::Pattern(pattern),
            FileConfig::Placement { source, destination } => FileMount::Placement { source, destination },
        });
        let build = self.build.map(|BuildConfig { command, workdir, watch }| match command {
            Commands::One(command) => Build { commands: vec![command], workdir, watch },
            Commands::Many(commands) => Build { commands, workdir, watch },
        });
        Ok(Component {
            id,
            source,
            files: files.collect(),
            exclude_files: self.exclude_files,
            environment: self.environment,
            variables: self.variables,
            allowed_outbound_hosts,
            key_value_stores: self.key_value_stores,
            sqlite_databases: self.sqlite_databases,
            executor: Executor::Http,
            build,
        })
    }
}

/// Converts Spin 1's `allowed_http_hosts` to outbound rules. A host is allowed for both HTTP and HTTPS.
pub(crate) fn convert_http_hosts(hosts: &[String], allow_databases: bool) -> Vec<String> {
    let mut rules = Vec::new();
    if allow_databases {
        rules.extend(["redis", "mysql", "postgres"].map(|scheme| format!("{scheme}://*:*")));
    }
    for host in hosts {
        let host = host.strip_prefix("http://").or_else(|| host.strip_prefix("https://")).unwrap_or(host);
        let host = if host == "insecure:allow-all" { "*:*" } else { host };
        rules.extend(["http", "https"].map(|scheme| format!("{scheme}://{host}")));
    }
    rules
}

#[cfg(test)]
mod tests;
