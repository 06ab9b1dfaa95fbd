//! The application model that all manifest formats share.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    AllowedHosts, AllowedHostsError, AppError, Dependency, EventSource, EventTrigger, RouteTarget, Router, Template,
    TemplateError, event_trigger::TRIGGERS_MAX, trigger::HttpTrigger,
};

/// Bounds the work of compiling and linking one application.
pub(crate) const COMPONENTS_MAX: usize = 256;
/// Bounds the work of composing one component.
const DEPENDENCIES_MAX: usize = 64;

/// A validated Spin application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct App {
    /// The application name. It can be empty in a locked application.
    pub name: String,
    /// Application variables, by name.
    pub variables: BTreeMap<String, Variable>,
    /// The components, with unique IDs.
    pub components: Vec<Component>,
    /// The HTTP routes.
    pub router: Router,
    /// The executors of the routes, by pattern, that differ from their component's.
    pub route_executors: BTreeMap<String, Executor>,
    /// The triggers other than HTTP.
    pub event_triggers: Vec<EventTrigger>,
}

/// The declaration of an application variable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variable {
    /// The value to use if no provider has one. A variable without a default is required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<String>,
    /// Whether the value must stay out of logs and messages.
    #[serde(default)]
    pub secret: bool,
}

/// A component of an application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Component {
    /// ASCII letters, digits, `-` and `_`, so it is safe as a file name.
    pub id: String,
    /// The location of the Wasm binary.
    pub source: Source,
    /// The files in the component's root directory. Later entries replace earlier ones.
    pub files: Vec<FileMount>,
    /// Globs, relative to the manifest, that are left out of directory and glob mounts.
    pub exclude_files: Vec<String>,
    /// Environment variables.
    pub environment: BTreeMap<String, String>,
    /// Component variables. Each value is a [`Template`] over the application variables.
    pub variables: BTreeMap<String, String>,
    /// [`Template`]s that resolve to the rules of [`AllowedHosts`].
    pub allowed_outbound_hosts: Vec<String>,
    /// The labels of the key-value stores that the component may open.
    pub key_value_stores: Vec<String>,
    /// The labels of the SQLite databases that the component may open.
    pub sqlite_databases: Vec<String>,
    /// The LLMs that the component may use.
    pub ai_models: Vec<String>,
    /// The components that are still to be composed into this one, by the interface or package that they provide.
    pub dependencies: BTreeMap<String, Dependency>,
    /// The calling convention for requests.
    pub executor: Executor,
    /// Build instructions. Only a manifest has them.
    pub build: Option<Build>,
}

/// The location of a component's Wasm binary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// A path relative to the manifest's directory.
    Path(String),
    /// The digest of an image layer.
    Digest(String),
    /// A download.
    Url {
        /// An HTTP or HTTPS URL.
        url: String,
        /// The digest that the content must have.
        digest: String,
    },
    /// A package in a Wasm package registry.
    Package {
        /// The registry's host, unless it is the default one of the package's namespace.
        registry: Option<String>,
        /// `NAMESPACE:NAME`.
        package: String,
        /// A semver requirement.
        version: String,
    },
}

impl Source {
    /// Returns the path, digest, URL or package name.
    pub fn location(&self) -> &str {
        let (Self::Path(location)
        | Self::Digest(location)
        | Self::Url { url: location, .. }
        | Self::Package { package: location, .. }) = self;
        location
    }
}

/// An entry of a component's `files`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileMount {
    /// A file, directory or glob relative to the manifest. Matches keep their relative paths.
    Pattern(String),
    /// A file or directory relative to the manifest, placed at another path.
    Placement {
        /// The path relative to the manifest.
        source: String,
        /// The path in the guest.
        destination: String,
    },
    /// A file whose content is a layer, or a member of a bundle layer.
    Blob {
        /// The path in the guest.
        path: String,
        /// The digest of the content.
        digest: String,
    },
    /// A file whose content is embedded in the locked application.
    Inline {
        /// The path in the guest.
        path: String,
        /// The content.
        content: Vec<u8>,
    },
}

/// The calling convention between the HTTP server and a component.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase", deny_unknown_fields)]
pub enum Executor {
    /// The component exports an HTTP handler.
    #[default]
    #[serde(alias = "spin")]
    Http,
    /// CGI: a command reads the request from its environment and stdin, and writes the response to stdout.
    Wagi {
        /// The exported function to call.
        #[serde(default = "default_entrypoint")]
        entrypoint: String,
        /// Space-separated arguments. `${SCRIPT_NAME}` is the request path, and `${ARGS}` is the query with `&` replaced
        /// by spaces.
        #[serde(default = "default_argv")]
        argv: String,
    },
}

fn default_entrypoint() -> String {
    "_start".to_owned()
}

fn default_argv() -> String {
    "${SCRIPT_NAME} ${ARGS}".to_owned()
}

/// A component's `build` table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Build {
    /// Shell commands, run in order.
    pub commands: Vec<String>,
    /// The directory of the commands and of `watch`, relative to the manifest.
    pub workdir: Option<String>,
    /// Globs of the files whose changes require a rebuild.
    pub watch: Vec<String>,
}

impl App {
    /// Looks up a component by ID.
    pub fn component(&self, id: &str) -> Option<&Component> {
        self.components.iter().find(|component| component.id == id)
    }

    /// Returns the JSON that `/.well-known/spin/info` serves.
    pub fn info(&self) -> String {
        serde_json::json!({ "name": self.name }).to_string()
    }

    /// Returns whether the application has an HTTP trigger.
    pub fn serves_http(&self) -> bool {
        self.router.triggers().next().is_some()
    }

    /// Returns the ID of the component that has the command trigger.
    pub fn command(&self) -> Option<&str> {
        let trigger = self.event_triggers.iter().find(|trigger| trigger.source == EventSource::Command {})?;
        Some(&trigger.component)
    }

    /// Returns whether the command trigger is the only one, so that the application runs to completion.
    pub fn is_command(&self) -> bool {
        !self.serves_http() && self.event_triggers.len() == 1 && self.command().is_some()
    }

    /// Validates the parts of an application and builds its router.
    pub(crate) fn assemble(
        name: String,
        variables: BTreeMap<String, Variable>,
        mut components: Vec<Component>,
        base: Option<String>,
        triggers: Vec<HttpTrigger<String>>,
        event_triggers: Vec<EventTrigger>,
    ) -> Result<Self, AppError> {
        if triggers.is_empty() && event_triggers.is_empty() {
            return Err(AppError::NoTriggers);
        }
        if components.len() > COMPONENTS_MAX {
            return Err(AppError::TooManyComponents);
        }
        for name in variables.keys() {
            validate_variable_name(name).map_err(|problem| AppError::invalid("variable", name, problem))?;
        }

        let mut ids = BTreeSet::new();
        for component in &components {
            let invalid = |problem: ComponentError| AppError::invalid("component", &component.id, problem);
            component.validate(&variables).map_err(invalid)?;
            if !ids.insert(&component.id) {
                return Err(invalid(ComponentError::DuplicateId));
            }
        }

        validate_event_triggers(&event_triggers, &ids)?;

        let mut by_id: BTreeMap<_, _> = components.iter_mut().map(|each| (each.id.clone(), each)).collect();
        let mut routes = Vec::new();
        let mut executors = BTreeMap::new();
        for trigger in triggers {
            let route = trigger.route.pattern()?;
            let target = trigger.target()?;
            if let RouteTarget::Component(id) = &target {
                let undefined = || trigger.invalid(format!("component {id:?} is not defined"));
                let executor = trigger.executor.clone().unwrap_or_default();
                by_id.get_mut(id).ok_or_else(undefined)?.executor = executor.clone();
                executors.extend(route.clone().map(|route| (route, (id.clone(), executor))));
            }
            routes.push((route, target));
        }

        let router = Router::new(base.as_deref().unwrap_or("/"), routes)?;
        executors.retain(|_, (id, executor)| by_id[id].executor != *executor);
        let route_executors = executors.into_iter().map(|(route, (_, executor))| (route, executor)).collect();
        Ok(Self { name, variables, components, router, route_executors, event_triggers })
    }
}

fn validate_event_triggers(triggers: &[EventTrigger], components: &BTreeSet<&String>) -> Result<(), AppError> {
    if triggers.len() > TRIGGERS_MAX {
        return Err(AppError::TooManyTriggers);
    }
    if triggers.iter().filter(|trigger| trigger.source == EventSource::Command {}).count() > 1 {
        return Err(AppError::invalid("trigger", "command", "an application can have only one"));
    }

    match triggers.iter().find(|trigger| !components.contains(&trigger.component)) {
        Some(EventTrigger { component, source }) => {
            Err(AppError::invalid("trigger", source.type_name(), format!("component {component:?} is not defined")))
        }
        None => Ok(()),
    }
}

/// The reason why a component's definition is invalid.
#[derive(Debug, thiserror::Error)]
enum ComponentError {
    #[error("an ID consists of 1 to 255 letters, digits, '-' and '_'")]
    InvalidId,
    #[error("the ID is used twice")]
    DuplicateId,
    #[error("it has more than {DEPENDENCIES_MAX} dependencies")]
    TooManyDependencies,
    #[error("variable {name:?}: {source}")]
    VariableName { name: String, source: InvalidVariableName },
    #[error("variable {0:?} is not declared; add it to [variables]")]
    UndeclaredVariable(String),
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error(transparent)]
    AllowedHosts(#[from] AllowedHostsError),
}

#[derive(Debug, thiserror::Error)]
#[error("a name starts with a letter and consists of lower-case letters and digits, separated by single '_'")]
struct InvalidVariableName;

impl Component {
    fn validate(&self, declared: &BTreeMap<String, Variable>) -> Result<(), ComponentError> {
        let is_id_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        if !(1..=255).contains(&self.id.len()) || !self.id.bytes().all(is_id_byte) {
            return Err(ComponentError::InvalidId);
        }
        if self.dependencies.len() > DEPENDENCIES_MAX {
            return Err(ComponentError::TooManyDependencies);
        }

        let parse = |text: &str| {
            let template = Template::parse(text)?;
            if let Some(name) = template.variables().find(|name| !declared.contains_key(*name)) {
                return Err(ComponentError::UndeclaredVariable(name.to_owned()));
            }
            Ok(template)
        };
        for (name, value) in &self.variables {
            validate_variable_name(name)
                .map_err(|source| ComponentError::VariableName { name: name.clone(), source })?;
            parse(value)?;
        }
        for rule in &self.allowed_outbound_hosts {
            // A rule with variables can be checked only when their values are known.
            if parse(rule)?.variables().next().is_none() {
                AllowedHosts::parse(std::slice::from_ref(rule))?;
            }
        }
        Ok(())
    }
}

fn validate_variable_name(name: &str) -> Result<(), InvalidVariableName> {
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'));
    if name.starts_with(|first: char| first.is_ascii_lowercase()) && name.split('_').all(is_word) {
        Ok(())
    } else {
        Err(InvalidVariableName)
    }
}
