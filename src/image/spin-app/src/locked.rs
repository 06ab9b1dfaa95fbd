//! The locked application: the JSON that `spin registry push` publishes, in which content is named by digest.

use std::collections::{BTreeMap, BTreeSet};

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};

use crate::{
    App, AppError, Component, Dependency, EventTrigger, Executor, FileMount, Permission, RouteTarget, Source, Variable,
    dependency,
    event_trigger::Table,
    trigger::{self, HttpTrigger, TriggerDependencies},
};

/// Spin writes inline content without padding.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_encode_padding(false).with_decode_padding_mode(DecodePaddingMode::Indifferent),
);
const UNDERSTOOD: [&str; 2] = ["host_requirements", "component_host_requirements"];
const HOST_FEATURES: [&str; 2] = ["local_service_chaining", "middleware"];

#[derive(Deserialize)]
struct LockedApp {
    #[serde(default)]
    spin_lock_version: u64,
    #[serde(default)]
    must_understand: Vec<String>,
    #[serde(default)]
    host_requirements: BTreeMap<String, Value>,
    #[serde(default)]
    metadata: AppMetadata,
    #[serde(default)]
    variables: BTreeMap<String, Variable>,
    #[serde(default)]
    triggers: Vec<LockedTrigger>,
    components: Vec<LockedComponent>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AppMetadata {
    name: String,
    /// Spin 1 has only this field, and later versions only fill it if there is one trigger type.
    trigger: Table,
    triggers: BTreeMap<String, Table>,
}

#[derive(Deserialize)]
struct LockedTrigger {
    #[serde(default)]
    id: String,
    trigger_type: String,
    trigger_config: Table,
    /// Spin moves them to the component.
    #[serde(default)]
    trigger_dependencies: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize)]
struct LockedComponent {
    #[serde(default)]
    id: String,
    #[serde(default)]
    metadata: ComponentMetadata,
    source: ContentRef,
    #[serde(default)]
    env: BTreeMap<String, String>,
    #[serde(default)]
    files: Vec<LockedFile>,
    #[serde(default)]
    config: BTreeMap<String, String>,
    #[serde(default)]
    dependencies: BTreeMap<String, LockedDependency>,
    #[serde(default)]
    trigger_dependencies: TriggerDependencies<LockedDependency>,
    #[serde(default)]
    host_requirements: BTreeMap<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ComponentMetadata {
    allowed_outbound_hosts: Option<Vec<String>>,
    allowed_http_hosts: Option<Vec<String>>,
    key_value_stores: Option<Vec<String>>,
    databases: Option<Vec<String>>,
    ai_models: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct LockedDependency {
    source: ContentRef,
    export: Option<String>,
    inherit: Option<Inherit>,
}

#[derive(Deserialize)]
enum Inherit {
    All,
    Some(BTreeSet<Permission>),
}

#[derive(Deserialize)]
struct LockedFile {
    path: String,
    #[serde(flatten)]
    flat: ContentRef,
    /// Spin does not nest the reference, but earlier releases of Coracle accepted only this form.
    content: Option<ContentRef>,
}

#[derive(Deserialize)]
struct ContentRef {
    digest: Option<String>,
    inline: Option<String>,
}

impl App {
    /// Parses a locked application of version 0 or 1.
    ///
    /// # Errors
    /// Fails if the JSON is malformed or the application needs a feature that is not supported.
    pub fn from_locked(json: &[u8]) -> Result<Self, AppError> {
        let locked = LockedApp::parse(json)?;
        let AppMetadata { name, trigger: only_type, triggers: by_type } = locked.metadata;
        let base = by_type.get("http").map_or(Ok(None), trigger::base)?.or(trigger::base(&only_type)?);

        let mut routes = Vec::new();
        let mut events = Vec::new();
        for LockedTrigger { id, trigger_type: kind, trigger_config, trigger_dependencies } in locked.triggers {
            if !trigger_dependencies.is_empty() {
                return Err(AppError::invalid("trigger", &id, "its middleware must be in its component"));
            }
            if kind == "http" {
                let route = serde_json::from_value(trigger_config.into());
                routes.push(route.map_err(|error| AppError::invalid("trigger", &id, error))?);
            } else {
                let is_only_type = only_type.get("type").is_some_and(|only| *only == *kind);
                let settings = by_type.get(&kind).or(is_only_type.then_some(&only_type));
                events.push(EventTrigger::parse(&kind, settings, trigger_config)?);
            }
        }

        let components = locked.components.into_iter().map(LockedComponent::into_model).collect::<Result<_, _>>()?;
        Self::assemble(name, locked.variables, components, base, routes, events)
    }

    /// Serializes the application in the locked format. Equal applications give equal bytes.
    ///
    /// # Errors
    /// Fails if a source or file has no digest yet, or a dependency has not been composed.
    pub fn to_locked(&self) -> Result<Vec<u8>, AppError> {
        let trigger = |(index, (route, target)): (usize, (Option<&str>, &RouteTarget))| {
            let executor = match target {
                RouteTarget::Component(id) => {
                    let of_route = route.and_then(|route| self.route_executors.get(route));
                    of_route.or_else(|| Some(&self.component(id)?.executor)).cloned()
                }
                RouteTarget::Static { .. } => None,
            };
            let config = HttpTrigger::new(route, target, executor);
            json!({ "id": format!("trigger-{index}"), "trigger_type": "http", "trigger_config": config })
        };
        let mut triggers: Vec<Value> = self.router.triggers().enumerate().map(trigger).collect();
        let components = self.components.iter().map(lock_component).collect::<Result<Vec<_>, _>>()?;

        let base = self.router.base();
        let mut settings = BTreeMap::from([("http", Table::from_iter([("base".to_owned(), base.into())]))]);
        for trigger in &self.event_triggers {
            let kind = trigger.source.type_name();
            let config = trigger.lock(settings.entry(kind).or_default());
            triggers.push(
                json!({ "id": format!("trigger-{}", triggers.len()), "trigger_type": kind, "trigger_config": config }),
            );
        }

        let locked = json!({
            "spin_lock_version": 0,
            "metadata": {
                "name": self.name,
                "trigger": { "type": "http", "base": base },
                "triggers": settings,
            },
            "variables": self.variables,
            "triggers": triggers,
            "components": components,
        });
        Ok(locked.to_string().into_bytes())
    }
}

fn lock_component(component: &Component) -> Result<Value, AppError> {
    let unlocked = || AppError::invalid("component", &component.id, "a locked application cannot refer to local files");
    let Source::Digest(digest) = &component.source else { return Err(unlocked()) };
    if !component.dependencies.is_empty() {
        return Err(AppError::invalid("component", &component.id, "its dependencies have not been composed"));
    }
    let file = |file: &FileMount| match file {
        FileMount::Blob { path, digest } => Ok(json!({ "path": path, "digest": digest })),
        FileMount::Inline { path, content } => Ok(json!({ "path": path, "inline": BASE64.encode(content) })),
        FileMount::Pattern(_) | FileMount::Placement { .. } => Err(unlocked()),
    };
    let files = component.files.iter().map(file).collect::<Result<Vec<_>, _>>()?;

    let mut locked = json!({
        "id": component.id,
        "metadata": {
            "allowed_outbound_hosts": component.allowed_outbound_hosts,
            "key_value_stores": component.key_value_stores,
            "databases": component.sqlite_databases,
        },
        "source": { "content_type": "application/wasm", "digest": digest },
        "env": component.environment,
        "files": files,
        "config": component.variables,
    });
    if !component.ai_models.is_empty() {
        locked["metadata"]["ai_models"] = json!(component.ai_models);
    }
    Ok(locked)
}

impl Component {
    /// Returns the component of a locked application that is one WASI command: it has a single component with no settings
    /// besides files and environment variables, and no trigger other than `command`. Returns `None` for any other application.
    ///
    /// # Errors
    /// Fails like [`App::from_locked`].
    pub fn from_locked_command(json: &[u8]) -> Result<Option<Self>, AppError> {
        let mut locked = LockedApp::parse(json)?;
        if locked.components.len() > 1 || locked.triggers.iter().any(|trigger| trigger.trigger_type != "command") {
            return Ok(None);
        }

        let component = locked.components.pop().map(LockedComponent::into_model).transpose()?;
        Ok(component.filter(|component| locked.triggers.is_empty() || !component.has_spin_settings()))
    }

    fn has_spin_settings(&self) -> bool {
        let grants = [&self.allowed_outbound_hosts, &self.key_value_stores, &self.sqlite_databases, &self.ai_models];
        !(grants.iter().all(|list| list.is_empty()) && self.variables.is_empty() && self.dependencies.is_empty())
    }
}

impl LockedApp {
    fn parse(json: &[u8]) -> Result<Self, AppError> {
        let locked: Self = serde_json::from_slice(json).map_err(|error| AppError::Syntax(error.to_string()))?;
        if locked.spin_lock_version > 1 {
            return Err(AppError::Version { field: "spin_lock_version", supported: "0 or 1" });
        }
        locked.check_requirements()?;
        Ok(locked)
    }

    fn check_requirements(&self) -> Result<(), AppError> {
        let unknown = self.must_understand.iter().filter(|name| !UNDERSTOOD.contains(&name.as_str()));
        let of_components = self.components.iter().flat_map(|component| &component.host_requirements);
        let unmet = (self.host_requirements.iter().chain(of_components))
            .filter(|(name, level)| level.as_str() != Some("optional") && !HOST_FEATURES.contains(&name.as_str()))
            .map(|(name, _)| name);

        let names: BTreeSet<&String> = unknown.chain(unmet).collect();
        if names.is_empty() { Ok(()) } else { Err(AppError::HostRequirements(names.into_iter().cloned().collect())) }
    }
}

/// The reason why the content of a locked component is unusable.
#[derive(Debug, thiserror::Error)]
enum ContentError {
    #[error("the source has no digest; publish it with `spin registry push`")]
    SourceWithoutDigest,
    #[error("file {path:?} has invalid inline content: {source}")]
    InvalidInlineFile { path: String, source: base64::DecodeError },
    #[error("file {path:?} has neither a digest nor inline content")]
    FileWithoutContent { path: String },
}

impl LockedComponent {
    fn into_model(self) -> Result<Component, AppError> {
        let Self { id, metadata, .. } = self;
        let invalid = |problem: ContentError| AppError::invalid("component", &id, problem);

        let no_digest = || invalid(ContentError::SourceWithoutDigest);
        let source = Source::Digest(self.source.digest.ok_or_else(no_digest)?);
        let files = self.files.into_iter().map(LockedFile::into_model).collect::<Result<_, _>>().map_err(invalid)?;

        let convert = |LockedDependency { source, export, inherit }| {
            let inherits = match inherit {
                None => BTreeSet::new(),
                Some(Inherit::All) => Permission::ALL.into(),
                Some(Inherit::Some(permissions)) => permissions,
            };
            let source = Source::Digest(source.digest.ok_or_else(no_digest)?);
            Ok::<_, AppError>(Dependency { source, export, inherits, middleware_stage: None })
        };
        let pipeline: Vec<_> =
            self.trigger_dependencies.middleware.into_iter().map(convert).collect::<Result<_, _>>()?;
        let mut dependencies = BTreeMap::from_iter(dependency::middleware(pipeline));
        for (name, locked) in self.dependencies {
            if dependencies.insert(name, convert(locked)?).is_some() {
                return Err(AppError::invalid("component", &id, "a dependency has the name of its middleware"));
            }
        }

        // Only Spin 1 wrote `allowed_http_hosts`, and it did not restrict database connections.
        let is_spin_1 = metadata.allowed_http_hosts.is_some() && metadata.allowed_outbound_hosts.is_none();
        let mut allowed_outbound_hosts = metadata.allowed_outbound_hosts.unwrap_or_default();
        let http_hosts = metadata.allowed_http_hosts.unwrap_or_default();
        allowed_outbound_hosts.extend(crate::manifest::convert_http_hosts(&http_hosts, is_spin_1));

        Ok(Component {
            id,
            source,
            files,
            exclude_files: Vec::new(),
            environment: self.env,
            variables: self.config,
            allowed_outbound_hosts,
            key_value_stores: metadata.key_value_stores.unwrap_or_default(),
            sqlite_databases: metadata.databases.unwrap_or_default(),
            ai_models: metadata.ai_models.unwrap_or_default(),
            dependencies,
            executor: Executor::Http,
            build: None,
        })
    }
}

impl LockedFile {
    fn into_model(self) -> Result<FileMount, ContentError> {
        let path = self.path;
        let content = self.content.unwrap_or(self.flat);
        match (content.inline, content.digest) {
            (Some(inline), _) => match BASE64.decode(inline) {
                Ok(content) => Ok(FileMount::Inline { path, content }),
                Err(source) => Err(ContentError::InvalidInlineFile { path, source }),
            },
            (None, Some(digest)) => Ok(FileMount::Blob { path, digest }),
            (None, None) => Err(ContentError::FileWithoutContent { path }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Value {
        json!({
            "spin_lock_version": 1,
            "must_understand": ["component_host_requirements"],
            "host_requirements": { "tracing": "optional" },
            "metadata": { "name": "shop", "trigger": { "type": "http", "base": "/v1" } },
            "variables": { "token": { "secret": true } },
            "triggers": [
                { "id": "a", "trigger_type": "http", "trigger_config":
                    { "route": "/...", "component": "web", "executor": { "type": "wagi" } } },
                { "id": "b", "trigger_type": "http", "trigger_config":
                    { "route": "/old", "static_response": { "status_code": 302, "headers": { "location": "/" } } } },
            ],
            "components": [{
                "id": "web",
                "metadata": { "allowed_outbound_hosts": ["http://self"], "databases": ["default"] },
                "source": { "content_type": "application/wasm", "digest": "sha256:1" },
                "files": [{ "path": "a", "digest": "sha256:2" }, { "path": "b", "digest": "sha256:3", "inline": "aGk" }],
                "config": { "auth": "Bearer {{ token }}" },
                "host_requirements": { "local_service_chaining": "required" },
            }],
        })
    }

    fn parse(locked: &Value) -> Result<App, AppError> {
        App::from_locked(locked.to_string().as_bytes())
    }

    #[test]
    fn locked_application_is_parsed() {
        let app = parse(&sample()).expect("a valid application");
        let web = app.component("web").expect("a component");
        assert_eq!(web.files[0], FileMount::Blob { path: "a".into(), digest: "sha256:2".into() });
        assert_eq!(web.files[1], FileMount::Inline { path: "b".into(), content: b"hi".to_vec() });
        assert_eq!(web.sqlite_databases, ["default"]);
        assert!(matches!(&web.executor, Executor::Wagi { entrypoint, .. } if entrypoint == "_start"));
        assert!(matches!(
            app.router.route("/v1/old").expect("a match").target(),
            RouteTarget::Static { status: 302, .. }
        ));
    }

    #[test]
    fn locking_round_trips() {
        let app = parse(&sample()).expect("a valid application");
        assert_eq!(App::from_locked(&app.to_locked().expect("no local files")), Ok(app));
    }

    #[test]
    fn unsupported_features_are_named() {
        for (pointer, value, message) in [
            ("/spin_lock_version", json!(2), "spin_lock_version must be 0 or 1"),
            ("/must_understand/0", json!("teleport"), "not supported: teleport"),
            ("/host_requirements/tracing", json!("required"), "not supported: tracing"),
            ("/triggers/0/trigger_type", json!("sqs"), "trigger type \"sqs\" is not supported"),
            ("/components/0/id", json!("../web"), "an ID consists of"),
            ("/components/0/source", json!({ "source": "file:///a.wasm" }), "the source has no digest"),
            ("/components/0/files/0", json!({ "path": "a" }), "neither a digest nor inline content"),
        ] {
            let mut locked = sample();
            *locked.pointer_mut(pointer).expect("a field of the sample") = value;
            let error = parse(&locked).expect_err(pointer).to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
