//! Custom resources: turns CustomResourceDefinitions (CRDs) into served resources.
//!
//! ```text
//! CRD ──► controller: names accepted? ──► status conditions
//!  └────► index: established? ──► resource table ──► discovery, endpoints
//! ```
//!
//! Custom resources use the same handlers as built-in kinds. The CRD's schema takes the place of the per-kind
//! defaulting and validation in the `apis` crate. No CRD stays decoded, and a schema is compiled only while its
//! resource is in use.

mod controller;
mod conversion;
mod index;
mod outline;
pub mod paths;
mod rules;
mod schema;
mod strategy;
mod table;

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::json::{str_at, string_vec_at};
use serde_json::Value;

pub(crate) use self::index::{CrdIndex, sync_table};
pub use self::{
    controller::{mark_terminating, run, set_condition},
    conversion::{Webhook, convert_entries},
    paths::JsonPath,
    rules::Rules,
    schema::{CompiledSchema, LazySchema},
};
use self::{outline::Outline, schema::SchemaPool};
use crate::resources::{Resource, Subresource};

const GROUP: &str = "apiextensions.k8s.io";
const RESOURCE: &str = "customresourcedefinitions";

/// Everything needed to serve one version of a CRD.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CrdVersion {
    /// Name of the CRD.
    pub crd_name: String,
    /// `listKind`.
    pub list_kind: String,
    /// This version's `openAPIV3Schema`.
    pub schema: Arc<LazySchema>,
    /// Whether the `status` subresource is enabled.
    pub has_status: bool,
    /// Field paths of the `scale` subresource, if it is enabled.
    pub scale: Option<Scale>,
    /// Printer columns, not including the name.
    pub columns: Vec<Column>,
    /// `selectableFields`, as pairs of selector label and path.
    pub selectable: Vec<(String, JsonPath)>,
    /// Name of the storage version.
    pub storage_version: String,
    /// Schema of the storage version.
    pub stored: Arc<LazySchema>,
    /// Whether the storage version's schema differs from this version's.
    pub differs_from_storage: bool,
    /// Schemas of all versions, since an old object may be stored in any of them.
    pub versions: Arc<BTreeMap<String, Arc<LazySchema>>>,
    /// The conversion webhook. Without one, conversion only changes `apiVersion` and prunes.
    pub webhook: Option<Arc<Webhook>>,
    /// Revision of the CRD that this was built from.
    pub crd_revision: CrdRevision,
    /// Warning sent to clients if this version is deprecated.
    pub deprecation: Option<String>,
    /// Whether the CRD is being deleted.
    pub is_terminating: bool,
}

/// The revision at which a CRD's current spec was observed. Older objects may have been written under a different
/// schema.
#[derive(Debug, Clone, Copy)]
pub struct CrdRevision(pub u64);

/// Always equal: a status update changes the CRD's revision without changing how it is served.
impl PartialEq for CrdRevision {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for CrdRevision {}

/// Field paths of the `scale` subresource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scale {
    /// `specReplicasPath`.
    pub spec: JsonPath,
    /// `statusReplicasPath`.
    pub status: JsonPath,
    /// `labelSelectorPath`, which points to a serialized selector.
    pub selector: Option<JsonPath>,
}

/// One of a CRD's `additionalPrinterColumns`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// The `TableColumnDefinition` sent to clients.
    pub definition: Value,
    /// OpenAPI type of the cells.
    pub kind: String,
    /// Path of the cell value.
    pub path: JsonPath,
}

fn verbs(verbs: &[&str]) -> Vec<String> {
    verbs.iter().map(|verb| (*verb).to_owned()).collect()
}

/// Returns one resource per served version of an accepted CRD, highest version priority first.
fn resources(outline: &Outline, revision: u64, pool: &Arc<SchemaPool>) -> Vec<Resource> {
    let crd = &outline.crd;
    let group = str_at(crd, "/spec/group");
    let names = &crd["status"]["acceptedNames"];
    let kind = str_at(names, "/kind");
    let list_kind = match str_at(names, "/listKind") {
        "" => format!("{kind}List"),
        explicit => explicit.to_owned(),
    };

    let all: Vec<&Value> = crd.pointer("/spec/versions").and_then(Value::as_array).into_iter().flatten().collect();
    let storage = all.iter().find(|version| version["storage"] == true).map_or("", |version| str_at(version, "/name"));
    let mut served: Vec<&Value> = all.iter().copied().filter(|version| version["served"] == true).collect();
    served.sort_by(|a, b| compare_versions(str_at(a, "/name"), str_at(b, "/name")));

    let lazy = |source| Arc::new(LazySchema::new(source, crd["spec"]["preserveUnknownFields"] == true, pool.clone()));
    let version_names = all.iter().map(|version| str_at(version, "/name").to_owned());
    let versions: Arc<BTreeMap<_, _>> =
        Arc::new(version_names.zip(outline.schemas.iter().cloned().map(lazy)).collect());
    let schema_of = |name: &str| versions.get(name).cloned().unwrap_or_else(|| lazy(None));
    let stored = schema_of(storage);
    let webhook = Webhook::from_crd(crd).map(Arc::new);
    let transform = |version: &Value| {
        let name = str_at(version, "/name");
        let sub = |part: &str| version.pointer(&format!("/subresources/{part}")).filter(|part| part.is_object());
        let path = |value: &Value, pointer: &str| JsonPath::parse(str_at(value, pointer)).unwrap_or_default();
        let scale = sub("scale").map(|scale| Scale {
            spec: path(scale, "/specReplicasPath"),
            status: path(scale, "/statusReplicasPath"),
            selector: Some(str_at(scale, "/labelSelectorPath"))
                .filter(|text| !text.is_empty())
                .and_then(JsonPath::parse),
        });

        let mut subresources = Vec::new();
        let mut add = |name: &str, group: &str, version: &str, kind: &str| {
            subresources.push(Subresource {
                name: name.to_owned(),
                group: group.to_owned(),
                version: version.to_owned(),
                kind: kind.to_owned(),
                verbs: verbs(&["get", "patch", "update"]),
            });
        };
        if sub("status").is_some() {
            add("status", group, name, kind);
        }
        if scale.is_some() {
            add("scale", "autoscaling", "v1", "Scale");
        }

        let deprecation = (version["deprecated"] == true).then(|| match str_at(version, "/deprecationWarning") {
            "" => match replacement(&served, name) {
                Some(better) => format!("{group}/{name} {kind} is deprecated; use {group}/{better} {kind}"),
                None => format!("{group}/{name} {kind} is deprecated"),
            },
            explicit => explicit.to_owned(),
        });

        let selectable = version["selectableFields"].as_array().into_iter().flatten().filter_map(|field| {
            let path = str_at(field, "/jsonPath");
            Some((path.trim_start_matches('.').to_owned(), JsonPath::parse(path)?))
        });

        let schema = schema_of(name);
        let custom = CrdVersion {
            crd_name: str_at(crd, "/metadata/name").to_owned(),
            list_kind: list_kind.clone(),
            differs_from_storage: stored != schema,
            stored: stored.clone(),
            versions: versions.clone(),
            webhook: webhook.clone(),
            schema,
            crd_revision: CrdRevision(revision),
            has_status: sub("status").is_some(),
            scale,
            columns: table::columns(version),
            selectable: selectable.collect(),
            storage_version: storage.to_owned(),
            deprecation,
            is_terminating: !str_at(crd, "/metadata/deletionTimestamp").is_empty(),
        };

        Resource {
            group: group.to_owned(),
            version: name.to_owned(),
            name: str_at(names, "/plural").to_owned(),
            singular: str_at(names, "/singular").to_owned(),
            kind: kind.to_owned(),
            namespaced: str_at(crd, "/spec/scope") == "Namespaced",
            verbs: verbs(&["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"]),
            short_names: string_vec_at(names, "/shortNames"),
            categories: string_vec_at(names, "/categories"),
            subresources,
            custom: Some(Arc::new(custom)),
            is_aggregated: false,
        }
    };
    served.iter().map(|version| transform(version)).collect()
}

/// Returns the best served, non-deprecated version with a higher priority than `deprecated`.
fn replacement<'d>(served: &[&'d Value], deprecated: &str) -> Option<&'d str> {
    let better = served.iter().copied().filter(|version| version["deprecated"] != true);
    let better = better.map(|version| str_at(version, "/name"));
    better.filter(|name| compare_versions(name, deprecated).is_lt()).min_by(|a, b| compare_versions(a, b))
}

/// Orders versions by Kubernetes version priority: GA, then beta, then alpha, higher numbers first, and other names
/// last in alphabetical order.
pub fn compare_versions(a: &str, b: &str) -> std::cmp::Ordering {
    /// Parses `v1` or `v2beta3` into (stability, major, minor).
    fn rank(version: &str) -> Option<(u8, u64, u64)> {
        let rest = version.strip_prefix('v')?;
        let digits = rest.find(|character: char| !character.is_ascii_digit()).unwrap_or(rest.len());
        let (major, rest) = (rest[..digits].parse().ok()?, &rest[digits..]);
        let (stability, minor) = match rest {
            "" => return Some((2, major, 0)),
            _ if rest.starts_with("beta") => (1, &rest[4..]),
            _ => (0, rest.strip_prefix("alpha")?),
        };
        Some((stability, major, minor.parse().ok()?))
    }

    match (rank(a), rank(b)) {
        (Some(a), Some(b)) => b.cmp(&a),
        (Some(_), None) => std::cmp::Ordering::Less,
        (None, Some(_)) => std::cmp::Ordering::Greater,
        (None, None) => a.cmp(b),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    pub(super) fn resources_of(crd: &Value) -> Vec<Resource> {
        resources(&Outline::parse(&crd.to_string().into()).unwrap(), 0, &Arc::default())
    }

    #[test]
    fn versions_sort_by_priority() {
        let mut versions = ["foo1", "v1", "v10", "v2beta1", "v1beta2", "v1alpha1", "v2", "bar"];
        versions.sort_by(|a, b| compare_versions(a, b));
        assert_eq!(versions, ["v10", "v2", "v1", "v2beta1", "v1beta2", "v1alpha1", "bar", "foo1"]);
    }

    #[test]
    fn crd_yields_one_resource_per_served_version() {
        let names = json!({"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList", "shortNames": ["wd"]});
        let crd = json!({
            "metadata": {"name": "widgets.example.test"},
            "spec": {"group": "example.test", "scope": "Namespaced", "names": names, "versions": [
                {"name": "v1beta1", "served": true, "storage": false, "deprecated": true},
                {"name": "v1", "served": true, "storage": true, "subresources": {"status": {}, "scale": {
                    "specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}}},
                {"name": "v2", "served": false, "storage": false}]},
            "status": {"acceptedNames": names},
        });
        let resources = resources_of(&crd);
        let versions: Vec<&str> = resources.iter().map(|resource| resource.version.as_str()).collect();
        assert_eq!(versions, ["v1", "v1beta1"]);

        let subresources: Vec<&str> = resources[0].subresources.iter().map(|sub| sub.name.as_str()).collect();
        assert_eq!(subresources, ["status", "scale"]);

        let old = resources[1].custom.as_ref().unwrap();
        assert_eq!(
            old.deprecation.as_deref(),
            Some("example.test/v1beta1 Widget is deprecated; use example.test/v1 Widget")
        );
        assert_eq!(old.storage_version, "v1");
    }
}
