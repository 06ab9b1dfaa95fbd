//! The ways in which a manifest names a Wasm binary.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use crate::{AppError, Dependency, Permission, Source};

#[derive(Clone, Deserialize)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "`source` is a path, { url, digest } or { registry, package, version }"
)]
pub(super) enum SourceConfig {
    Path(String),
    Url { url: String, digest: String },
    Package { registry: Option<String>, package: String, version: String },
}

impl From<SourceConfig> for Source {
    fn from(config: SourceConfig) -> Self {
        match config {
            SourceConfig::Path(path) => Self::Path(path),
            SourceConfig::Url { url, digest } => Self::Url { url, digest },
            // Only a dependency's version is a range.
            SourceConfig::Package { registry, package, version } => {
                Self::Package { registry, package, version: format!("={version}") }
            }
        }
    }
}

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "a dependency is a version, or a table with `path`, `url` and `digest`, `version` or `component`"
)]
pub(super) enum DependencyConfig {
    Version(String),
    Table(DependencyTable),
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DependencyTable {
    path: Option<String>,
    url: Option<String>,
    digest: Option<String>,
    version: Option<String>,
    registry: Option<String>,
    package: Option<String>,
    component: Option<String>,
    export: Option<String>,
    inherit_configuration: Option<Inherit>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Inherit {
    All(bool),
    Some(BTreeSet<Permission>),
}

impl DependencyConfig {
    pub fn into_model(
        self,
        name: &str,
        inherits_all: bool,
        components: &BTreeMap<String, Source>,
    ) -> Result<Dependency, AppError> {
        let invalid = |problem: &str| AppError::invalid("dependency", name, problem);
        let table = match self {
            Self::Version(version) => DependencyTable { version: Some(version), ..DependencyTable::default() },
            Self::Table(table) => table,
        };

        let source = match (table.path, table.url, table.digest, table.version, table.component) {
            (Some(path), None, None, None, None) => Source::Path(path),
            (None, Some(url), Some(digest), None, None) => Source::Url { url, digest },
            (None, None, None, Some(version), None) => {
                let package = table.package.unwrap_or_else(|| name.split(['/', '@']).next().unwrap_or(name).to_owned());
                Source::Package { registry: table.registry, package, version }
            }
            (None, None, None, None, Some(id)) => {
                components.get(&id).cloned().ok_or_else(|| invalid(&format!("component {id:?} is not defined")))?
            }
            _ => return Err(invalid("set exactly one of `path`, `url` with `digest`, `version` and `component`")),
        };
        let inherits = match table.inherit_configuration.unwrap_or(Inherit::All(inherits_all)) {
            Inherit::All(true) => Permission::ALL.into(),
            Inherit::All(false) => BTreeSet::new(),
            Inherit::Some(permissions) => permissions,
        };
        Ok(Dependency { source, export: table.export, inherits, middleware_stage: None })
    }
}
