//! `spin.toml`, in manifest versions 1 and 2.
//!
//! Unknown component keys are rejected, as in Spin. Fields with a leading underscore describe the application or configure other
//! tools, and do not affect how it runs.

mod source;

use std::collections::BTreeMap;

use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::Value;

use self::source::{DependencyConfig, SourceConfig};
use crate::{
    App, AppError, Build, Component, EventTrigger, Executor, FileMount, Source, Variable, dependency,
    event_trigger::Table,
    trigger::{self, HttpTrigger},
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
    trigger: Triggers,
    #[serde(default)]
    component: BTreeMap<String, ComponentConfig>,
}

#[derive(Default, Deserialize)]
struct Triggers {
    #[serde(default)]
    http: Vec<HttpTrigger<Value>>,
    #[serde(flatten)]
    others: BTreeMap<String, Vec<Table>>,
}

/// All other keys of `[application]` are descriptive.
#[derive(Deserialize)]
struct Application {
    name: String,
    #[serde(default)]
    trigger: BTreeMap<String, Table>,
}

#[derive(Deserialize)]
struct ManifestV1 {
    name: String,
    trigger: Table,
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
    trigger: Option<Table>,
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
    dependencies: BTreeMap<String, DependencyConfig>,
    #[serde(default)]
    dependencies_inherit_configuration: bool,
    #[serde(default)]
    ai_models: Vec<String>,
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
        const FILE: &str = "the manifest";
        let document: toml::Table = parse_toml(text, FILE)?;
        match document.get("spin_manifest_version").or_else(|| document.get("spin_version")) {
            Some(toml::Value::Integer(2)) => parse_toml::<ManifestV2>(text, FILE)?.into_app(),
            Some(toml::Value::String(version)) if version == "1" => parse_toml::<ManifestV1>(text, FILE)?.into_app(),
            _ => Err(AppError::Version { field: "spin_manifest_version", supported: "2 or \"1\"" }),
        }
    }
}

/// Deserializes TOML. Errors are one line, because they appear in events.
pub(crate) fn parse_toml<T: DeserializeOwned>(text: &str, file: &str) -> Result<T, AppError> {
    toml::from_str(text).map_err(|error| {
        let message = error.message().trim().replace('\n', "; ");
        AppError::Syntax(match error.span() {
            Some(span) => {
                let line = 1 + text.bytes().take(span.start).filter(|byte| *byte == b'\n').count();
                format!("line {line} of {file}: {message}")
            }
            None => message,
        })
    })
}

impl ManifestV2 {
    fn into_app(mut self) -> Result<App, AppError> {
        let Triggers { http, others } = std::mem::take(&mut self.trigger);
        let mut routes = Vec::new();
        for (index, mut trigger) in http.into_iter().enumerate() {
            let id = trigger.component.take().map(|component| self.component_id(component, "http", index, &trigger.id));
            let id = id.transpose().map_err(|error| trigger.invalid(error))?;
            routes.push(trigger.with_component(id));
        }

        let mut events = Vec::new();
        for (kind, triggers) in others {
            for (index, mut config) in triggers.into_iter().enumerate() {
                if let Some(component) = config.remove("component") {
                    let name = config.get("id").and_then(Value::as_str).unwrap_or_default();
                    let id = self.component_id(component, &kind, index, name);
                    config.insert(
                        "component".to_owned(),
                        id.map_err(|error| AppError::invalid("trigger", &kind, error))?.into(),
                    );
                }
                events.push(EventTrigger::parse(&kind, self.application.trigger.get(&kind), config)?);
            }
        }

        let sources = self.component.iter().map(|(id, config)| (id.clone(), config.source.clone().into())).collect();
        let mut components = Vec::new();
        for (id, config) in self.component {
            if config.id.is_some() || config.trigger.is_some() {
                let problem = "`id` and `trigger` belong to manifest version 1; use [[trigger.http]]";
                return Err(AppError::invalid("component", &id, problem));
            }
            components.push(config.into_model(id, false, &sources)?);
        }

        add_middleware(&mut routes, &mut components, &sources)?;

        let base = self.application.trigger.get("http").map_or(Ok(None), trigger::base)?;
        App::assemble(self.application.name, convert_variables(self.variables)?, components, base, routes, events)
    }

    /// Returns the ID in a trigger's `component`. An inline definition is added to the components, under an ID derived from the trigger.
    fn component_id(
        &mut self,
        component: Value,
        kind: &str,
        index: usize,
        trigger_id: &str,
    ) -> serde_json::Result<String> {
        if let Value::String(id) = component {
            return Ok(id);
        }

        let mut id = match trigger_id {
            "" => format!("{kind}-trigger{}-component", index + 1),
            name => format!("{name}-component"),
        };
        while self.component.contains_key(&id) {
            id += "-inline";
        }
        self.component.insert(id.clone(), serde_json::from_value(component)?);
        Ok(id)
    }
}

/// Moves the middleware of each route into its component. If other routes use that component, the route gets a copy, as in Spin.
fn add_middleware(
    routes: &mut [HttpTrigger<String>],
    components: &mut Vec<Component>,
    sources: &BTreeMap<String, Source>,
) -> Result<(), AppError> {
    let targets: Vec<_> = routes.iter().filter_map(|route| route.component.clone()).collect();
    for (number, route) in (1..).zip(routes).filter(|(_, route)| !route.dependencies.middleware.is_empty()) {
        let target = components.iter().position(|component| Some(&component.id) == route.component.as_ref());
        let Some(mut index) = target else { continue };

        if targets.iter().filter(|id| **id == components[index].id).count() > 1 {
            let id = format!("{}-for-http-trigger{number}", components[index].id);
            route.component = Some(id.clone());
            components.push(Component { id, build: None, ..components[index].clone() });
            index = components.len() - 1;
        }

        let mut pipeline = Vec::new();
        for config in std::mem::take(&mut route.dependencies.middleware) {
            let config: DependencyConfig = serde_json::from_value(config).map_err(|error| route.invalid(error))?;
            pipeline.push(config.into_model("middleware", false, sources)?);
        }
        components[index].dependencies.extend(dependency::middleware(pipeline));
    }
    Ok(())
}

impl ManifestV1 {
    fn into_app(self) -> Result<App, AppError> {
        let kind = self.trigger.get("type").and_then(Value::as_str).unwrap_or("http");
        let mut components = Vec::new();
        let mut routes = Vec::new();
        let mut events = Vec::new();
        for mut config in self.component {
            let (Some(id), Some(mut trigger)) = (config.id.take(), config.trigger.take()) else {
                return Err(AppError::Syntax("every [[component]] needs an `id` and a [component.trigger]".to_owned()));
            };

            trigger.insert("component".to_owned(), id.as_str().into());
            if kind == "http" {
                routes.push(
                    serde_json::from_value(trigger.into()).map_err(|error| AppError::invalid("trigger", &id, error))?,
                );
            } else {
                events.push(EventTrigger::parse(kind, Some(&self.trigger), trigger)?);
            }
            components.push(config.into_model(id, true, &BTreeMap::new())?);
        }

        let base = trigger::base(&self.trigger)?;
        App::assemble(self.name, convert_variables(self.variables)?, components, base, routes, events)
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
    /// `sources` has the source of each of the application's components, which may be dependencies.
    fn into_model(self, id: String, is_v1: bool, sources: &BTreeMap<String, Source>) -> Result<Component, AppError> {
        let mut dependencies = BTreeMap::new();
        for (name, config) in self.dependencies {
            let dependency = config.into_model(&name, self.dependencies_inherit_configuration, sources)?;
            dependencies.insert(name, dependency);
        }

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
            source: self.source.into(),
            files: files.collect(),
            exclude_files: self.exclude_files,
            environment: self.environment,
            variables: self.variables,
            allowed_outbound_hosts,
            key_value_stores: self.key_value_stores,
            sqlite_databases: self.sqlite_databases,
            ai_models: self.ai_models,
            dependencies,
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
