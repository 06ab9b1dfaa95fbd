//! The table of served resources, indexed by group, version and plural name.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, OnceLock},
};

use apimachinery::kinds;
use bytes::Bytes;

use crate::{
    aggregator::ApiService,
    cacher::{Cacher, Entry, ResourceCache, Scope},
    chain::RequestInfo,
    custom::{CrdVersion, compare_versions},
    custom_metrics, discovery,
    endpoints::Failure,
    fail,
    registry::strategy,
    resource_metrics,
};

/// A subresource such as `status` or `scale`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subresource {
    /// Path segment after the object name.
    pub name: String,
    /// Group of the kind that it exchanges.
    pub group: String,
    /// Version of the kind that it exchanges.
    pub version: String,
    /// The kind that it exchanges, such as `Scale`.
    pub kind: String,
    /// Supported API verbs.
    pub verbs: Vec<String>,
}

/// A resource in one group version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resource {
    /// API group; empty for the core group.
    pub group: String,
    /// API version.
    pub version: String,
    /// Plural name, as used in URLs.
    pub name: String,
    /// Singular name, as reported in discovery.
    pub singular: String,
    /// Kind of its objects.
    pub kind: String,
    /// False for a cluster-scoped resource.
    pub namespaced: bool,
    /// Supported API verbs.
    pub verbs: Vec<String>,
    /// Abbreviations for kubectl, such as `po`.
    pub short_names: Vec<String>,
    /// Groupings for kubectl, such as `all`.
    pub categories: Vec<String>,
    /// Subresources of its objects.
    pub subresources: Vec<Subresource>,
    /// The CRD version, if this is a custom resource.
    pub custom: Option<Arc<CrdVersion>>,
    /// Whether an extension API server serves it.
    pub is_aggregated: bool,
}

impl Resource {
    /// Returns the `apiVersion` string.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.clone() } else { format!("{}/{}", self.group, self.version) }
    }

    /// Returns the kind of its lists, such as `PodList`.
    pub fn list_kind(&self) -> String {
        match &self.custom {
            Some(custom) => custom.list_kind.clone(),
            None => format!("{}List", self.kind),
        }
    }

    /// Returns whether the resource supports `verb`.
    pub fn has_verb(&self, verb: &str) -> bool {
        self.verbs.iter().any(|has| has == verb)
    }

    /// Returns whether this server persists its objects. Exactly those resources support `watch`; reviews and metrics
    /// do not.
    pub fn is_stored(&self) -> bool {
        self.has_verb("watch") && !self.is_aggregated
    }

    /// Returns the request's namespace, or an empty string if the resource is cluster-scoped.
    pub fn namespace_of<'a>(&self, info: &'a RequestInfo) -> &'a str {
        if self.namespaced { &info.namespace } else { "" }
    }

    /// Returns the scope of a list or watch request.
    pub fn scope_of(&self, info: &RequestInfo) -> Scope {
        match self.namespace_of(info) {
            "" => Scope::All,
            namespace => Scope::Namespace(namespace.to_owned()),
        }
    }

    /// Returns the resource's watch cache.
    ///
    /// # Panics
    /// Panics if the resource is not stored (see [`Self::is_stored`]).
    pub fn cache(&self, cacher: &Cacher) -> Arc<ResourceCache> {
        let (group, name) = strategy::storage_resource(&self.group, &self.name);
        let cache = cacher.resource(group, name);
        cache.expect("a stored resource's cache is created before it is served and never removed")
    }

    /// Looks up the object with the cache key `key`.
    ///
    /// # Errors
    /// Fails if the resource is read from the store, and the store fails.
    pub fn get(&self, cacher: &Cacher, key: &str) -> Result<Option<Arc<Entry>>, Failure> {
        self.cache(cacher).try_get(key).map_err(|error| Box::new(fail::store(&error)))
    }
}

/// An immutable snapshot of all served resources.
#[derive(Debug, Clone, Default)]
pub struct Table {
    groups: Vec<(String, Vec<String>)>,
    /// Resources by group, then version.
    resources: HashMap<String, BTreeMap<String, Vec<Arc<Resource>>>>,
    /// Group versions served by extension API servers.
    api_services: Vec<Arc<ApiService>>,
    /// Whether `metrics.k8s.io` is served.
    serves_metrics: bool,
    /// Lazily encoded aggregated discovery documents and ETags, for `/apis` and `/api`.
    aggregated: [OnceLock<(Bytes, String)>; 2],
}

impl Table {
    /// Creates a table of the built-in resources.
    pub fn builtin() -> Self {
        let mut table = Self::default();
        for info in kinds::Registry::builtin().resources() {
            table.add(Resource {
                group: info.group.clone(),
                version: info.version.clone(),
                name: info.resource.clone(),
                singular: info.singular.clone(),
                kind: info.kind.clone(),
                namespaced: info.namespaced,
                verbs: info.verbs.clone(),
                short_names: info.short_names.clone(),
                categories: info.categories.clone(),
                subresources: info
                    .subresources
                    .iter()
                    .map(|sub| {
                        let kind = info.subresource_gvk(sub);
                        Subresource {
                            name: sub.name.clone(),
                            group: kind.group,
                            version: kind.version,
                            kind: kind.kind,
                            verbs: sub.verbs.clone(),
                        }
                    })
                    .collect(),
                custom: None,
                is_aggregated: false,
            });
        }

        table
    }

    /// Creates a table of the built-in resources, then `custom` by group name, then the metrics APIs if
    /// `serves_metrics`. An APIService that has been discovered replaces any local group version of the same name.
    pub fn with(custom: Vec<Resource>, api_services: Vec<Arc<ApiService>>, serves_metrics: bool) -> Self {
        let mut table = Self::builtin();
        let built_in = table.groups.len();
        custom.into_iter().for_each(|resource| table.add(resource));
        // Clients resolve an ambiguous name to the first group, and prefer a group's first version.
        let custom_groups = &mut table.groups[built_in..];
        custom_groups.sort();
        custom_groups.iter_mut().for_each(|(_, versions)| versions.sort_by(|a, b| compare_versions(a, b)));

        resource_metrics::resources().into_iter().filter(|_| serves_metrics).for_each(|resource| table.add(resource));
        if serves_metrics && api_services.iter().all(|service| service.group != custom_metrics::GROUP) {
            custom_metrics::resources().for_each(|resource| table.add(resource));
        }
        for service in &api_services {
            let Some(resources) = &service.resources else { continue };
            table.resources.entry(service.group.clone()).or_default().remove(&service.version);
            table.add_version(&service.group, &service.version);
            resources.iter().for_each(|resource| table.add(resource.clone()));
        }
        Self { api_services, serves_metrics, ..table }
    }

    fn add(&mut self, resource: Resource) {
        self.add_version(&resource.group, &resource.version);
        let versions = self.resources.entry(resource.group.clone()).or_default();
        versions.entry(resource.version.clone()).or_default().push(Arc::new(resource));
    }

    fn add_version(&mut self, group: &str, version: &str) {
        match self.groups.iter_mut().find(|(existing, _)| existing == group) {
            Some((_, versions)) if versions.iter().any(|existing| existing == version) => {}
            Some((_, versions)) => versions.push(version.to_owned()),
            None => self.groups.push((group.to_owned(), vec![version.to_owned()])),
        }
    }

    /// Returns whether `metrics.k8s.io` is served.
    pub fn serves_metrics(&self) -> bool {
        self.serves_metrics
    }

    /// Iterates over the group versions served by extension API servers.
    pub fn api_services(&self) -> impl Iterator<Item = &Arc<ApiService>> {
        self.api_services.iter()
    }

    /// Returns the APIService of a group version, if an extension API server serves it.
    pub fn api_service(&self, group: &str, version: &str) -> Option<&Arc<ApiService>> {
        self.api_services.iter().find(|service| service.group == group && service.version == version)
    }

    /// Returns the encoded aggregated discovery document and its ETag, for the core group or for all others.
    pub fn aggregated(&self, core: bool) -> &(Bytes, String) {
        self.aggregated[usize::from(core)].get_or_init(|| {
            let body = discovery::aggregated(self, core).to_string();
            let etag = format!("\"{}\"", hex::encode_upper(<sha2::Sha512 as sha2::Digest>::digest(&body)));
            (Bytes::from(body), etag)
        })
    }

    /// Iterates over the custom resources in discovery order.
    pub fn custom(&self) -> impl Iterator<Item = &Arc<Resource>> {
        let versions =
            self.groups.iter().flat_map(|(group, versions)| versions.iter().map(move |version| (group, version)));
        versions
            .flat_map(|(group, version)| self.resources(group, version))
            .filter(|resource| resource.custom.is_some())
    }

    /// Clones the custom resources, for building the next table.
    pub fn cloned_custom(&self) -> Vec<Resource> {
        self.custom().map(|resource| (**resource).clone()).collect()
    }

    /// Iterates over the groups in discovery order. The core group is the empty string.
    pub fn groups(&self) -> impl Iterator<Item = &str> {
        self.groups.iter().map(|(group, _)| group.as_str())
    }

    /// Returns the versions of a group, preferred version first; empty if the group is not served.
    pub fn versions(&self, group: &str) -> &[String] {
        self.groups.iter().find(|(name, _)| name == group).map_or(&[], |(_, versions)| versions)
    }

    /// Returns the resources of a group version; empty if it is not served.
    pub fn resources(&self, group: &str, version: &str) -> &[Arc<Resource>] {
        self.resources.get(group).and_then(|versions| versions.get(version)).map_or(&[], Vec::as_slice)
    }

    /// Looks up a resource by its plural name.
    pub fn find(&self, group: &str, version: &str, name: &str) -> Option<&Arc<Resource>> {
        self.resources(group, version).iter().find(|resource| resource.name == name)
    }

    /// Returns whether a group version serves `kind` as an object, list or subresource. Used to choose error messages.
    pub fn has_kind(&self, group: &str, version: &str, kind: &str) -> bool {
        self.resources(group, version).iter().any(|resource| {
            resource.kind == kind
                || resource.list_kind() == kind
                || resource
                    .subresources
                    .iter()
                    .any(|sub| sub.kind == kind && sub.group == group && sub.version == version)
        })
    }

    /// Returns the distinct storage group and plural name of all stored resources.
    pub fn stored(&self) -> Vec<(String, String)> {
        let mut stored: Vec<(String, String)> = self
            .resources
            .values()
            .flat_map(BTreeMap::values)
            .flatten()
            .filter(|resource| resource.is_stored())
            .map(|resource| {
                let (group, name) = strategy::storage_resource(&resource.group, &resource.name);
                (group.to_owned(), name.to_owned())
            })
            .collect();
        stored.sort();
        stored.dedup();
        stored
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adapter_of_any_version_replaces_built_in_custom_metrics() {
        let versions = |adapters| Table::with(Vec::new(), adapters, true).versions(custom_metrics::GROUP).to_vec();
        let adapter = ApiService {
            group: custom_metrics::GROUP.into(),
            version: "v1beta1".into(),
            spec: serde_json::Value::Null,
            resources: Some(Vec::new()),
            openapi_url: None,
            is_available: true,
        };

        assert_eq!(versions(Vec::new()), ["v1beta2"]);
        assert_eq!(versions(vec![Arc::new(adapter)]), ["v1beta1"]);
    }

    #[test]
    fn builtin_table_has_unique_storage_locations() {
        let table = Table::builtin();
        assert_eq!(table.find("apps", "v1", "deployments").unwrap().kind, "Deployment");
        assert_eq!(table.versions("autoscaling"), ["v2", "v1"]);
        assert!(table.versions("nope").is_empty());

        let stored = table.stored();
        assert!(stored.contains(&(String::new(), "events".into())));
        assert!(!stored.contains(&("events.k8s.io".into(), "events".into())), "events are stored once");
        assert!(
            !stored.iter().any(|(_, name)| name == "tokenreviews" || name == "bindings" || name == "componentstatuses")
        );

        let metrics_stored =
            |table: &Table| table.find("metrics.k8s.io", "v1beta1", "pods").map(|pods| pods.is_stored());
        assert_eq!(metrics_stored(&table), None);
        assert_eq!(metrics_stored(&Table::with(Vec::new(), Vec::new(), true)), Some(false));
    }
}
