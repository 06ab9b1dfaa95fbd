//! The registry of built-in API resources: every group, version and resource, with its verbs, names and subresources.
//!
//! It is loaded from `data/discovery.json`, in discovery order. Routing, discovery, storage, OpenAPI and table printing
//! are all driven by it, so a built-in kind that is missing here is not served.

use std::{collections::HashMap, sync::LazyLock};

use serde::Deserialize;

const DISCOVERY: &str = include_str!("../data/discovery.json");

/// Identifies a kind in one API group and version.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct GroupVersionKind {
    /// The API group. Empty for the core group.
    pub group: String,
    /// The API version, without the group.
    pub version: String,
    /// The kind, such as `Deployment`.
    pub kind: String,
}

impl GroupVersionKind {
    /// Creates a GVK without validating it.
    pub fn new(group: impl Into<String>, version: impl Into<String>, kind: impl Into<String>) -> Self {
        Self { group: group.into(), version: version.into(), kind: kind.into() }
    }

    /// Returns the `apiVersion`, such as `apps/v1` or `v1`.
    pub fn api_version(&self) -> String {
        api_version(&self.group, &self.version)
    }
}

/// Joins a group and version into an `apiVersion`: `apps/v1`, or `v1` for the core group.
pub fn api_version(group: &str, version: &str) -> String {
    if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") }
}

/// Splits an `apiVersion` into group and version. The group of `v1` is empty.
pub fn split_api_version(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// A subresource, such as `status`, `scale` or `log`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subresource {
    /// The name, without the parent resource.
    pub name: String,
    /// The group of its kind. Meaningful only if `version` is set.
    pub group: String,
    /// The version of its kind. Empty if the group and version are those of the parent resource.
    pub version: String,
    /// The kind of its responses, such as `Scale`.
    pub kind: String,
    /// The supported verbs, sorted.
    pub verbs: Vec<String>,
    /// Further kinds that it accepts in requests.
    pub accepted_types: Vec<GroupVersionKind>,
}

/// An API resource in one version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceInfo {
    /// The API group. Empty for the core group.
    pub group: String,
    /// The API version, without the group.
    pub version: String,
    /// The plural name used in URLs, such as `pods`.
    pub resource: String,
    /// The singular name, such as `pod`.
    pub singular: String,
    /// The kind of its objects.
    pub kind: String,
    /// Whether the resource is namespaced rather than cluster-scoped.
    pub namespaced: bool,
    /// The supported verbs, sorted.
    pub verbs: Vec<String>,
    /// Short names, such as `po`.
    pub short_names: Vec<String>,
    /// Categories, such as `all`.
    pub categories: Vec<String>,
    /// The subresources of its objects.
    pub subresources: Vec<Subresource>,
}

impl ResourceInfo {
    /// Returns the `apiVersion`, such as `apps/v1` or `v1`.
    pub fn api_version(&self) -> String {
        api_version(&self.group, &self.version)
    }

    /// Returns the group, version and kind of its objects.
    pub fn gvk(&self) -> GroupVersionKind {
        GroupVersionKind::new(&self.group, &self.version, &self.kind)
    }

    /// Returns whether the resource supports `verb`.
    pub fn has_verb(&self, verb: &str) -> bool {
        self.verbs.iter().any(|supported| supported == verb)
    }

    /// Looks up a subresource by name.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }

    /// Returns the GVK of a subresource, defaulting to this resource's group and version.
    pub fn subresource_gvk(&self, sub: &Subresource) -> GroupVersionKind {
        if sub.version.is_empty() {
            GroupVersionKind::new(&self.group, &self.version, &sub.kind)
        } else {
            GroupVersionKind::new(&sub.group, &sub.version, &sub.kind)
        }
    }

    /// Returns whether objects are persisted. Reviews and bindings are not.
    pub fn is_stored(&self) -> bool {
        self.has_verb("watch")
    }

    /// Returns the URL prefix, such as `/api/v1` or `/apis/apps/v1`.
    pub fn base_path(&self) -> String {
        base_path(&self.group, &self.version)
    }
}

/// Returns the URL prefix of a group version, such as `/api/v1` or `/apis/apps/v1`.
pub fn base_path(group: &str, version: &str) -> String {
    if group.is_empty() { format!("/api/{version}") } else { format!("/apis/{group}/{version}") }
}

/// An API group and its served versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupInfo {
    /// The group name. Empty for the core group.
    pub name: String,
    /// The versions, with the preferred one first.
    pub versions: Vec<String>,
}

/// All resources of the built-in API.
#[derive(Debug)]
pub struct Registry {
    groups: Vec<GroupInfo>,
    resources: Vec<ResourceInfo>,
    by_resource: HashMap<(String, String, String), usize>,
    by_kind: HashMap<(String, String, String), usize>,
}

impl Registry {
    /// Returns the registry, which is parsed on first use.
    pub fn builtin() -> &'static Self {
        static REGISTRY: LazyLock<Registry> = LazyLock::new(|| {
            let file: DiscoveryFile = serde_json::from_str(DISCOVERY).expect("embedded discovery.json is valid");
            Registry::from_file(file)
        });
        &REGISTRY
    }

    fn from_file(file: DiscoveryFile) -> Self {
        let mut groups = Vec::new();
        let mut resources = Vec::new();
        for group in file.core.items.into_iter().chain(file.groups.items) {
            let name = group.metadata.name;
            groups.push(GroupInfo {
                name: name.clone(),
                versions: group.versions.iter().map(|version| version.version.clone()).collect(),
            });
            for version in group.versions {
                let info = |entry: ResourceEntry| entry.into_info(&name, &version.version);
                resources.extend(version.resources.into_iter().map(info));
            }
        }

        let mut by_resource = HashMap::new();
        let mut by_kind = HashMap::new();
        for (index, info) in resources.iter().enumerate() {
            let key = |name: &str| (info.group.clone(), info.version.clone(), name.to_owned());
            by_resource.insert(key(&info.resource), index);
            // If two resources share a kind, the lookup by kind returns the one that is persisted.
            let slot = by_kind.entry(key(&info.kind)).or_insert(index);
            if info.is_stored() {
                *slot = index;
            }
        }
        Self { groups, resources, by_resource, by_kind }
    }

    /// Returns all groups in discovery order, starting with the core group.
    pub fn groups(&self) -> &[GroupInfo] {
        &self.groups
    }

    /// Returns all resources in discovery order.
    pub fn resources(&self) -> &[ResourceInfo] {
        &self.resources
    }

    /// Looks up a resource by its plural name.
    pub fn resource(&self, group: &str, version: &str, resource: &str) -> Option<&ResourceInfo> {
        let index = self.by_resource.get(&(group.to_owned(), version.to_owned(), resource.to_owned()))?;
        self.resources.get(*index)
    }

    /// Looks up a resource by its kind.
    pub fn kind(&self, group: &str, version: &str, kind: &str) -> Option<&ResourceInfo> {
        let index = self.by_kind.get(&(group.to_owned(), version.to_owned(), kind.to_owned()))?;
        self.resources.get(*index)
    }
}

#[derive(Deserialize)]
struct DiscoveryFile {
    #[serde(rename = "/api")]
    core: GroupList,
    #[serde(rename = "/apis")]
    groups: GroupList,
}

#[derive(Deserialize)]
struct GroupList {
    items: Vec<GroupEntry>,
}

#[derive(Deserialize)]
struct GroupEntry {
    #[serde(default)]
    metadata: GroupMeta,
    versions: Vec<VersionEntry>,
}

#[derive(Deserialize, Default)]
struct GroupMeta {
    #[serde(default)]
    name: String,
}

#[derive(Deserialize)]
struct VersionEntry {
    version: String,
    #[serde(default)]
    resources: Vec<ResourceEntry>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct KindEntry {
    group: String,
    version: String,
    kind: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ResourceEntry {
    resource: String,
    response_kind: KindEntry,
    scope: String,
    singular_resource: String,
    verbs: Vec<String>,
    #[serde(default)]
    short_names: Vec<String>,
    #[serde(default)]
    categories: Vec<String>,
    #[serde(default)]
    subresources: Vec<SubresourceEntry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SubresourceEntry {
    subresource: String,
    #[serde(default)]
    response_kind: KindEntry,
    #[serde(default)]
    accepted_types: Vec<KindEntry>,
    verbs: Vec<String>,
}

impl ResourceEntry {
    fn into_info(self, group: &str, version: &str) -> ResourceInfo {
        ResourceInfo {
            group: group.to_owned(),
            version: version.to_owned(),
            resource: self.resource,
            singular: self.singular_resource,
            kind: self.response_kind.kind,
            namespaced: self.scope == "Namespaced",
            verbs: self.verbs,
            short_names: self.short_names,
            categories: self.categories,
            subresources: self.subresources.into_iter().map(SubresourceEntry::into_info).collect(),
        }
    }
}

impl SubresourceEntry {
    fn into_info(self) -> Subresource {
        let types = self.accepted_types.into_iter();
        Subresource {
            name: self.subresource,
            group: self.response_kind.group,
            version: self.response_kind.version,
            kind: self.response_kind.kind,
            verbs: self.verbs,
            accepted_types: types.map(|entry| GroupVersionKind::new(entry.group, entry.version, entry.kind)).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn well_known_kinds_are_registered() {
        let registry = Registry::builtin();
        let pods = registry.resource("", "v1", "pods").expect("pods");
        assert!(pods.namespaced && pods.has_verb("watch") && pods.short_names == ["po"]);
        assert_eq!(pods.subresource("status").expect("status subresource").kind, "Pod");
        let deployments = registry.kind("apps", "v1", "Deployment").expect("deployments");
        let scale = deployments.subresource("scale").expect("scale subresource");
        assert_eq!(deployments.subresource_gvk(scale), GroupVersionKind::new("autoscaling", "v1", "Scale"));
        assert!(registry.resource("apps", "v1", "pods").is_none());
    }

    #[test]
    fn reviews_and_bindings_are_not_stored() {
        let registry = Registry::builtin();
        assert!(!registry.resource("", "v1", "bindings").expect("bindings").is_stored());
        assert!(!registry.resource("authorization.k8s.io", "v1", "subjectaccessreviews").expect("reviews").is_stored());
        assert!(registry.resource("", "v1", "events").expect("events").is_stored());
    }

    #[test]
    fn api_versions_split_and_join() {
        assert_eq!(split_api_version("v1"), ("", "v1"));
        assert_eq!(split_api_version("apps/v1"), ("apps", "v1"));
        assert_eq!(api_version("", "v1"), "v1");
        assert_eq!(base_path("apps", "v1"), "/apis/apps/v1");
    }
}
