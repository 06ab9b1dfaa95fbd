//! The keys of `coracle.toml`. Values are validated while they are deserialized, so that each error has a position.

use std::{
    collections::BTreeMap,
    num::{NonZeroU16, NonZeroU32},
};

use apimachinery::names;
use pod_annotations::written_files::ROOT;
use serde::{Deserialize, Deserializer, de::Error};
use spin_app::{CronSchedule, DayMatch, EventSource};
use toml::{Spanned, Value};

use crate::{detect::linux::APP_DIR, values};

/// The top level of the file, or one environment. `docs/reference/project-file.md` describes the keys.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    pub name: Option<AppName>,
    pub namespace: Option<Namespace>,
    pub target: Option<BuildTarget>,
    pub build: Build,
    pub image: Option<ImageReference>,
    pub job: Option<bool>,
    pub args: Option<Vec<String>>,
    pub start_command: Option<Text>,
    pub release_command: Option<ReleaseCommand>,
    pub health: Option<HealthPath>,
    pub replicas: Option<NonZeroU16>,
    pub autoscaling: Option<Autoscaling>,
    pub resources: Resources,
    pub requests_per_instance: Option<NonZeroU32>,
    pub service_links: Option<bool>,
    pub hosts: Vec<Host>,
    pub port: Option<NonZeroU16>,
    pub node_port: Option<NonZeroU16>,
    pub host_network: Option<bool>,
    pub env: BTreeMap<EnvName, Text>,
    pub env_file: Option<FilePath>,
    pub variables: BTreeMap<VariableName, Text>,
    pub secrets: Option<Vec<SecretName>>,
    pub annotations: BTreeMap<AnnotationName, Text>,
    pub runtime_config: Option<FilePath>,
    pub migrations: Option<FilePath>,
    pub sqlite_schema: Option<FilePath>,
    pub assets: Option<Assets>,
    pub volumes: BTreeMap<VolumeName, Volume>,
    pub temporary: Option<Vec<TemporaryPath>>,
    pub triggers: Option<Vec<Trigger>>,
    pub bindings: BTreeMap<String, Binding>,
    pub environments: BTreeMap<Spanned<String>, Settings>,
}

/// What a project is built into.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BuildTarget {
    Wasm,
    Linux,
}

/// Replaces the build that the project's files select.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Build {
    /// A shell command line.
    pub command: Option<String>,
    /// A Wasm binary or a Spin manifest.
    pub output: Option<FilePath>,
    /// A JavaScript module, a Python `MODULE:NAME` or a Go package.
    pub entry: Option<FilePath>,
    /// The files that the app does not need.
    pub exclude: Option<Vec<Glob>>,
    /// The files that are shipped although an ignore file lists them.
    pub include: Option<Vec<Glob>>,
    /// The state of a Python or Go app that instances need not share.
    pub cache_only: Option<Vec<String>>,
    /// The parts of the project that a deployment may leave out.
    pub skip: Option<Vec<String>>,
    pub base: Option<ImageReference>,
    pub dockerfile: Option<FilePath>,
    pub architectures: Option<Vec<Architecture>>,
}

/// A pattern for paths relative to the project.
#[derive(Debug, Clone)]
pub struct Glob(pub glob::Pattern);

/// An entry of a JavaScript handler's `env`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Binding {
    /// A database, with the interface of D1.
    Sqlite(String),
    /// A store, with the interface of KV.
    KeyValue(String),
    /// The static files. `false` removes the binding in an environment.
    Assets(bool),
    /// A constant.
    Json(serde_json::Value),
}

/// The limits of the container.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resources {
    pub memory: Option<Memory>,
    pub cpu: Option<Cpu>,
}

/// The bounds and targets of a HorizontalPodAutoscaler.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Autoscaling {
    #[serde(default = "default_min")]
    pub min: u16,
    pub max: NonZeroU16,
    pub requests_per_second: Option<NonZeroU16>,
    pub cpu_percent: Option<NonZeroU16>,
}

/// Static files.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assets {
    pub directory: FilePath,
    /// Relative to `directory`.
    pub fallback: Option<FilePath>,
    /// Patterns of the URL paths whose requests go to the handler, even if there is a file.
    pub handler_first: Option<Vec<RoutePattern>>,
}

/// A PersistentVolumeClaim and its mount.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    pub path: MountPath,
    pub size: Option<Memory>,
    pub claim: Option<ClaimName>,
    /// The files of a Linux image that are symlinks into the volume.
    #[serde(default)]
    pub files: Vec<LinkedFile>,
}

/// A message or cron trigger.
#[derive(Debug, Clone)]
pub struct Trigger(pub EventSource);

impl Build {
    /// Whether any key selects a build.
    pub fn is_set(&self) -> bool {
        self.command.is_some() || self.output.is_some() || self.entry.is_some()
    }
}

impl Glob {
    /// Returns the patterns of an optional key.
    pub fn patterns(globs: Option<&[Self]>) -> Vec<glob::Pattern> {
        globs.unwrap_or_default().iter().map(|glob| glob.0.clone()).collect()
    }
}

impl Settings {
    /// Returns the value of an entry of `annotations`.
    pub fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations.iter().find(|(key, _)| key.0 == name).map(|(_, value)| value.0.as_str())
    }

    /// Returns a key that only a build for the Linux target reads.
    pub fn linux_key(&self) -> Option<&'static str> {
        let keys = [
            (self.start_command.is_some(), "`start_command`"),
            (self.build.base.is_some(), "`build.base`"),
            (self.build.dockerfile.is_some(), "`build.dockerfile`"),
            (self.build.architectures.is_some(), "`build.architectures`"),
            (self.volumes.values().any(|volume| !volume.files.is_empty()), "`files` of a volume"),
        ];
        keys.into_iter().find_map(|(is_set, key)| is_set.then_some(key))
    }

    /// Applies an environment, except for its name.
    pub(super) fn with_overrides(self, new: Self) -> Self {
        let has_build = new.build.is_set();
        let has_image = new.image.is_some();
        let build = if has_image { Build::default() } else { self.build };
        // An inherited claim would share the files of another environment.
        let volumes = self.volumes.into_iter().map(|(name, volume)| (name, Volume { claim: None, ..volume }));
        // Another directory must not make files public that the handler guards.
        let handler_first = self.assets.as_ref().and_then(|assets| assets.handler_first.clone());
        let keep_restriction =
            |assets: Assets| Assets { handler_first: assets.handler_first.or(handler_first), ..assets };
        Self {
            name: self.name,
            namespace: new.namespace.or(self.namespace),
            target: new.target.or(self.target),
            build: Build {
                command: new.build.command.or(build.command),
                output: new.build.output.or(build.output),
                entry: new.build.entry.or(build.entry),
                exclude: new.build.exclude.or(build.exclude),
                include: new.build.include.or(build.include),
                cache_only: new.build.cache_only.or(build.cache_only),
                skip: new.build.skip.or(build.skip),
                base: new.build.base.or(build.base),
                dockerfile: new.build.dockerfile.or(build.dockerfile),
                architectures: new.build.architectures.or(build.architectures),
            },
            image: new.image.or(self.image.filter(|_| !has_build)),
            job: new.job.or(self.job),
            args: new.args.or(self.args),
            start_command: new.start_command.or(self.start_command.filter(|_| !has_image)),
            release_command: new.release_command.or(self.release_command),
            health: new.health.or(self.health),
            replicas: new.replicas.or(self.replicas.filter(|_| new.autoscaling.is_none())),
            autoscaling: new.autoscaling.or(self.autoscaling.filter(|_| new.replicas.is_none())),
            resources: Resources {
                memory: new.resources.memory.or(self.resources.memory),
                cpu: new.resources.cpu.or(self.resources.cpu),
            },
            requests_per_instance: new.requests_per_instance.or(self.requests_per_instance),
            service_links: new.service_links.or(self.service_links),
            // An inherited host name or node port would take the traffic of another environment.
            hosts: new.hosts,
            node_port: new.node_port,
            port: new.port.or(self.port),
            host_network: new.host_network.or(self.host_network),
            env: self.env.into_iter().chain(new.env).collect(),
            env_file: new.env_file.or(self.env_file),
            variables: self.variables.into_iter().chain(new.variables).collect(),
            secrets: new.secrets.or(self.secrets),
            annotations: self.annotations.into_iter().chain(new.annotations).collect(),
            runtime_config: new.runtime_config.or(self.runtime_config),
            migrations: new.migrations.or(self.migrations),
            sqlite_schema: new.sqlite_schema.or(self.sqlite_schema),
            assets: new.assets.map(keep_restriction).or(self.assets),
            volumes: volumes.chain(new.volumes).collect(),
            temporary: new.temporary.or(self.temporary),
            triggers: new.triggers.or(self.triggers),
            bindings: self.bindings.into_iter().chain(new.bindings).collect(),
            environments: BTreeMap::new(),
        }
    }
}

impl Autoscaling {
    /// Whether traffic is a target. It is unless CPU is the only one.
    pub fn follows_traffic(&self) -> bool {
        self.requests_per_second.is_some() || self.cpu_percent.is_none()
    }
}

impl<'de> Deserialize<'de> for Autoscaling {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // `remote = "Self"` derives this inherent function.
        let autoscaling = Self::deserialize(deserializer)?;
        if autoscaling.min > autoscaling.max.get() {
            return Err(D::Error::custom("`min` exceeds `max`"));
        }
        if autoscaling.min == 0 && !autoscaling.follows_traffic() {
            return Err(D::Error::custom("`min = 0` needs `requests_per_second`, because only traffic wakes an app"));
        }
        Ok(autoscaling)
    }
}

impl<'de> Deserialize<'de> for Glob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let FilePath(text) = FilePath::deserialize(deserializer)?;
        let pattern = glob::Pattern::new(text.trim_start_matches("./").trim_end_matches('/'));
        pattern.map(Self).map_err(|error| D::Error::custom(format!("invalid glob {text:?}: {}", error.msg)))
    }
}

impl<'de> Deserialize<'de> for Trigger {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let source = EventSource::deserialize(deserializer)?;
        match &source {
            EventSource::Command {} => return Err(D::Error::custom("a command needs no trigger")),
            EventSource::Cron { cron_expression } if !cron_expression.contains("{{") => {
                CronSchedule::parse(cron_expression, DayMatch::Either).map_err(D::Error::custom)?;
            }
            _ => {}
        }
        Ok(Self(source))
    }
}

/// Defines string types, each with its noun in errors, its deserializer and its validator.
macro_rules! validated_strings {
    ($($name:ident: $noun:literal, $read:path, $validate:path;)+) => {$(
        #[doc = concat!("A valid ", $noun, ".")]
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
        pub struct $name(pub String);

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = $read(deserializer)?;
                let result: Result<String, String> = $validate(&text);
                result.map(Self).map_err(|reason| D::Error::custom(format!("invalid {} {text:?}: {reason}", $noun)))
            }
        }
    )+};
}

validated_strings! {
    AppName: "name", String::deserialize, values::app_name;
    Namespace: "namespace", String::deserialize, values::namespace;
    Host: "host", String::deserialize, values::ingress_host;
    HealthPath: "health path", String::deserialize, values::health_path;
    ReleaseCommand: "release command", String::deserialize, rollout::task::release::validate;
    RoutePattern: "route pattern", String::deserialize, values::route_pattern;
    Memory: "size", quantity, values::size;
    Cpu: "CPU limit", quantity, values::cpu;
    VolumeName: "volume name", String::deserialize, values::app_name;
    ClaimName: "claim name", String::deserialize, values::object_name;
    MountPath: "mount path", String::deserialize, mount_path;
    FilePath: "path", String::deserialize, file_path;
    LinkedFile: "file", String::deserialize, linked_file;
    TemporaryPath: "temporary path", String::deserialize, temporary_path;
    Architecture: "architecture", String::deserialize, architecture;
    ImageReference: "image", String::deserialize, image_reference;
    EnvName: "environment variable name", String::deserialize, env_name;
    VariableName: "variable name", String::deserialize, variable_name;
    SecretName: "secret name", String::deserialize, values::secret_name;
    AnnotationName: "annotation name", String::deserialize, annotation_name;
    Text: "value", scalar, text_value;
}

fn default_min() -> u16 {
    1
}

/// Rejects floats, because `1.10` would become `1.1`.
fn scalar<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(text),
        Value::Integer(number) => Ok(number.to_string()),
        Value::Boolean(value) => Ok(value.to_string()),
        other => Err(D::Error::custom(format!(
            "invalid type: {}, expected a string; quote the value, or a key that contains a dot",
            other.type_str()
        ))),
    }
}

fn quantity<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(text),
        Value::Integer(number) => Ok(number.to_string()),
        Value::Float(number) => Ok(number.to_string()),
        other => Err(D::Error::custom(format!("invalid type: {}, expected a quantity", other.type_str()))),
    }
}

/// Accepts the separators of Windows on every host.
fn file_path(text: &str) -> Result<String, String> {
    if text.contains(char::is_control) {
        return Err("a backslash in double quotes starts an escape; use / or single quotes".to_owned());
    }
    require(text, !text.is_empty(), "it is empty").map(|path| path.replace('\\', "/"))
}

fn linked_file(text: &str) -> Result<String, String> {
    let path = file_path(text)?;
    let path = path.trim_start_matches("./");
    let is_inside = path.split('/').all(|name| !matches!(name, "" | "." | ".."));
    require(path, is_inside, "expected a file below the project's directory; mount a volume for a directory")
}

/// Returns the line of [`pod_annotations::written_files::TEMPORARY_FILES`].
fn temporary_path(text: &str) -> Result<String, String> {
    let (negation, path) = text.split_at(usize::from(text.starts_with('!')));
    let path = file_path(path)?;
    let path = if path.starts_with('/') { path } else { format!("{APP_DIR}/{}", path.trim_start_matches("./")) };
    ignore::gitignore::GitignoreBuilder::new("/").add_line(None, &path).map_err(|error| error.to_string())?;

    let is_normal = path.trim_end_matches('/').split('/').skip(1).all(|name| !matches!(name, "" | "." | ".."));
    require(&format!("{negation}{path}"), is_normal, "it has `.`, `..` or `//`")
}

fn architecture(text: &str) -> Result<String, String> {
    require(text, rollout::linux_pod::ARCHITECTURES.contains(&text), "expected amd64 or arm64")
}

fn mount_path(text: &str) -> Result<String, String> {
    let path = if text.split('/').all(|name| matches!(name, "" | ".")) { ROOT } else { text };
    require(path, text.starts_with('/'), "expected an absolute path, such as /data")
}

fn image_reference(text: &str) -> Result<String, String> {
    require(text, crate::detect::is_image_reference(text), "expected a reference with a tag or digest")
}

fn text_value(text: &str) -> Result<String, String> {
    require(text, !text.contains('\0'), "it contains NUL")
}

fn env_name(text: &str) -> Result<String, String> {
    values::validated(text, &names::is_relaxed_env_var_name(text))
}

fn variable_name(text: &str) -> Result<String, String> {
    values::validated(text, &names::is_c_identifier(text))
}

fn annotation_name(text: &str) -> Result<String, String> {
    values::validated(text, &names::is_qualified_name(&text.to_ascii_lowercase()))
}

fn require(text: &str, is_valid: bool, reason: &str) -> Result<String, String> {
    if is_valid { Ok(text.to_owned()) } else { Err(reason.to_owned()) }
}
