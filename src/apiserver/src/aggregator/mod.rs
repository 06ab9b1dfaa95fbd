//! The aggregation layer: group versions that an APIService delegates to an extension API server.
//!
//! ```text
//! APIService ──► availability check and discovery ──► Available condition
//!                     └─► rebuilt resource table ──► discovery, proxied requests (`proxy`)
//! ```
//!
//! Extension servers trust the user identity in proxied requests because this server presents the `front-proxy-client`
//! certificate. They read the CA and header names from the ConfigMap `extension-apiserver-authentication`.

mod proxy;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use apimachinery::json::string_vec_at;
use futures::future::join_all;
use serde_json::{Value, json};

pub use self::proxy::forward;
use crate::{
    cacher::{Cursor, Entry, Scope},
    conditions::update_condition,
    core::Core,
    resources::{Resource, Subresource, Table},
};

const GROUP: &str = "apiregistration.k8s.io";
const RESOURCE: &str = "apiservices";
/// Common name of the client certificate used for proxied requests.
pub const FRONT_PROXY: &str = "front-proxy-client";
/// Interval between availability checks. Polling is needed because no event signals that a server has stopped
/// responding.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// First retry delay for an unavailable server, which may still be starting. Doubles up to `CHECK_INTERVAL`.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// Timeout of one availability check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// A group version served by an extension API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiService {
    /// API group.
    pub group: String,
    /// API version.
    pub version: String,
    /// The APIService's `spec`.
    pub spec: Value,
    /// Resources from the last successful discovery; `None` before the first.
    pub resources: Option<Vec<Resource>>,
    /// Server-relative URL of its OpenAPI v3 document, if it publishes one.
    pub openapi_url: Option<String>,
    /// Whether the last discovery succeeded.
    pub is_available: bool,
}

/// Returns the data of the ConfigMap `extension-apiserver-authentication`, which configures request-header
/// authentication in extension servers.
pub fn authentication(cas: &auth::CaBundles) -> Value {
    let list = |name: &str| json!([name]).to_string();
    json!({
        "client-ca-file": cas.cluster,
        "requestheader-client-ca-file": cas.front_proxy,
        // In a cluster of an earlier release, that CA also signs other client certificates.
        "requestheader-allowed-names": list(FRONT_PROXY),
        "requestheader-username-headers": list("X-Remote-User"),
        "requestheader-uid-headers": list("X-Remote-Uid"),
        "requestheader-group-headers": list("X-Remote-Group"),
        "requestheader-extra-headers-prefix": list("X-Remote-Extra-"),
    })
}

/// Reconciles the resource table and the `Available` conditions with the extension servers until shutdown.
pub async fn run(core: Arc<Core>) {
    let cache = |group: &str, resource: &str| core.cacher.resource(group, resource);
    let (Some(services), Some(slices)) = (cache(GROUP, RESOURCE), cache("discovery.k8s.io", "endpointslices")) else {
        return;
    };
    let stopping = core.tasks.stopping();
    let (mut changes, mut endpoints) = (services.snapshot(&Scope::All).1, slices.snapshot(&Scope::All).1);
    let mut backoff = INITIAL_BACKOFF;
    loop {
        let (backends, all_available) = check_all(&core).await;
        let delay = if all_available { CHECK_INTERVAL } else { backoff };
        backoff = if all_available { INITIAL_BACKOFF } else { (backoff * 2).min(CHECK_INTERVAL) };
        tokio::select! {
            () = changes.changed() => {}
            () = endpoints_changed(&mut endpoints, &backends), if !backends.is_empty() => {}
            () = tokio::time::sleep(delay), if !backends.is_empty() => {}
            () = stopping.cancelled() => return,
        }
    }
}

/// Waits until the EndpointSlices of one of `services` (namespace and name) may have changed.
async fn endpoints_changed(endpoints: &mut Cursor, services: &BTreeSet<(String, String)>) {
    loop {
        endpoints.changed().await;
        let is_relevant = |entry: &Entry| {
            let service = entry.labels.get("kubernetes.io/service-name");
            service.is_some_and(|service| services.contains(&(entry.namespace().to_owned(), service.clone())))
        };

        match endpoints.read(usize::MAX) {
            Ok(changes) if !changes.iter().any(|change| is_relevant(&change.entry)) => {}
            Ok(_) => return,
            Err(_) => {
                endpoints.restart();
                return;
            }
        }
    }
}

/// Checks every extension server once. Returns their Services and whether all were available.
async fn check_all(core: &Arc<Core>) -> (BTreeSet<(String, String)>, bool) {
    let Some(cache) = core.cacher.resource(GROUP, RESOURCE) else { return (BTreeSet::new(), true) };
    let entries =
        cache.list(&Scope::All, None, |entry| entry.object().pointer("/spec/service").is_some_and(Value::is_object)).0;
    let current = &core.table();
    let results = join_all(entries.iter().map(|entry| async move {
        let spec = entry.object()["spec"].clone();
        let text = |field: &str| spec[field].as_str().unwrap_or_default().to_owned();
        let (group, version) = (text("group"), text("version"));
        let mut service = ApiService { group, version, spec, resources: None, openapi_url: None, is_available: false };
        let discovery = tokio::time::timeout(CHECK_TIMEOUT, proxy::discover(core, &service)).await;
        let result = discovery.unwrap_or_else(|_| {
            Err(("FailedDiscoveryCheck", format!("no response within {} s", CHECK_TIMEOUT.as_secs())))
        });
        let condition = match result {
            Ok((list, openapi_url)) => {
                service.resources = Some(resources(&service, &list));
                (service.openapi_url, service.is_available) = (openapi_url, true);
                ("True", "Passed", "all checks passed".to_owned())
            }
            Err((reason, msg)) => {
                let previous = current.api_service(&service.group, &service.version);
                service.resources = previous.and_then(|previous| previous.resources.clone());
                service.openapi_url = previous.and_then(|previous| previous.openapi_url.clone());
                ("False", reason, msg)
            }
        };
        (service, condition)
    }))
    .await;
    let all_available = results.iter().all(|(_, condition)| condition.0 == "True");
    let (services, conditions): (Vec<_>, Vec<_>) =
        results.into_iter().map(|(service, condition)| (Arc::new(service), condition)).unzip();
    if !services.iter().eq(core.table().api_services()) {
        core.tables.rcu(|table| Table::with(table.cloned_custom(), services.clone(), table.serves_metrics()));
    }

    let availability = entries.iter().zip(&conditions).map(|(entry, condition)| (entry.name(), condition.0 == "True"));
    core.metrics.record_api_services(availability);

    // Set conditions after the table: a client that waits for `Available` may send a request immediately.
    for (entry, condition) in entries.iter().zip(conditions) {
        update_condition(core, (GROUP, RESOURCE), entry, "Available", condition).await;
    }

    let backends = services.iter().map(|service| {
        let service_field = |field: &str| service.spec["service"][field].as_str().unwrap_or_default().to_owned();
        (service_field("namespace"), service_field("name"))
    });
    (backends.collect(), all_available)
}

/// Parses an `APIResourceList`. A subresource whose parent is not listed gets a placeholder parent without verbs.
fn resources(service: &ApiService, list: &Value) -> Vec<Resource> {
    let mut resources: Vec<Resource> = Vec::new();
    for item in list["resources"].as_array().into_iter().flatten() {
        let text = |field: &str| item[field].as_str().unwrap_or_default().to_owned();
        let name = text("name");
        let (name, subresource) =
            name.split_once('/').map_or((name.as_str(), None), |(name, subresource)| (name, Some(subresource)));
        let index = resources.iter().position(|known| known.name == name).unwrap_or_else(|| {
            resources.push(Resource {
                group: service.group.clone(),
                version: service.version.clone(),
                name: name.to_owned(),
                singular: String::new(),
                kind: String::new(),
                namespaced: item["namespaced"] == true,
                verbs: Vec::new(),
                short_names: Vec::new(),
                categories: Vec::new(),
                subresources: Vec::new(),
                custom: None,
                is_aggregated: true,
            });

            resources.len() - 1
        });
        let resource = &mut resources[index];
        match subresource {
            Some(subresource) => resource.subresources.push(Subresource {
                name: subresource.to_owned(),
                group: text("group"),
                version: text("version"),
                kind: text("kind"),
                verbs: string_vec_at(item, "/verbs"),
            }),
            None => {
                resource.singular = text("singularName");
                resource.kind = text("kind");
                resource.verbs = string_vec_at(item, "/verbs");
                resource.short_names = string_vec_at(item, "/shortNames");
                resource.categories = string_vec_at(item, "/categories");
            }
        }
    }

    resources
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subresources_attach_to_listed_and_unlisted_parents() {
        let service = ApiService {
            group: "g".into(),
            version: "v1".into(),
            spec: Value::Null,
            resources: None,
            openapi_url: None,
            is_available: true,
        };

        let item = |name: &str| json!({"name": name, "kind": "K", "namespaced": true, "verbs": ["get"]});
        let parsed = resources(&service, &json!({"resources": [item("a/b"), item("c"), item("c/d"), item("a")]}));
        let summary: Vec<_> = parsed
            .iter()
            .map(|resource| (resource.name.as_str(), resource.verbs.len(), resource.subresources.len()))
            .collect();
        assert_eq!(summary, [("a", 1, 1), ("c", 1, 1)]);
        assert!(parsed.iter().all(|resource| !resource.is_stored()));
        assert!(resources(&service, &json!({"kind": "Nonsense"})).is_empty());
    }
}
