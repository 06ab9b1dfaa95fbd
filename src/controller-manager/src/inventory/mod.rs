//! API discovery and metadata-only watches of every resource, for the controllers that handle arbitrary kinds: garbage
//! collection, namespace deletion and object count quotas.
//!
//! Only the discovery result is cached. Object changes are reduced to a few metadata fields and passed to handlers.

mod watch;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use component_base::Tasks;
use kube::{
    Client, Discovery,
    api::GetParams,
    core::Request,
    discovery::{Scope, verbs},
};
use parking_lot::{Mutex, RwLock};
use serde::Deserialize;
use tokio::sync::{Notify, watch as signal};
use tokio_util::sync::CancellationToken;

use crate::framework::{Context, is_not_found};

/// Delay before retrying a failed discovery.
const DISCOVERY_RETRY_DELAY: Duration = Duration::from_secs(1);
/// No watch reports when an aggregated API server changes its resources, so discovery is polled, as often as upstream.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// The resource name of CRDs. Each CRD is named `PLURAL.GROUP`.
const CRDS: &str = "customresourcedefinitions";
/// How long [`Inventory::synced`] waits for a resource that cannot be listed. Its aggregated API server or conversion
/// webhook may never come back.
const INITIAL_LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// An API resource found by discovery.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Resource {
    /// Empty for the core group.
    pub group: String,
    /// The version used in requests.
    pub version: String,
    /// The kind of the resource's objects.
    pub kind: String,
    /// The resource name used in URL paths.
    pub plural: String,
    /// Whether the resource is namespace-scoped.
    pub namespaced: bool,
    /// Supported verbs.
    pub verbs: Vec<String>,
}

impl Resource {
    /// Returns whether the resource supports `verb`.
    pub fn supports(&self, verb: &str) -> bool {
        self.verbs.iter().any(|supported| supported == verb)
    }

    /// Returns the collection's URL path. An empty `namespace` means all namespaces.
    pub fn path(&self, namespace: &str) -> String {
        let mut path = if self.group.is_empty() {
            format!("/api/{}", self.version)
        } else {
            format!("/apis/{}/{}", self.group, self.version)
        };
        if self.namespaced && !namespace.is_empty() {
            path.push_str("/namespaces/");
            path.push_str(namespace);
        }
        path + "/" + &self.plural
    }

    /// Returns the `apiVersion` of the resource's objects.
    pub fn api_version(&self) -> String {
        apimachinery::kinds::api_version(&self.group, &self.version)
    }

    /// Returns whether to watch the resource. Events are skipped because they take no part in ownership.
    fn is_watched(&self) -> bool {
        self.plural != "events" && [verbs::LIST, verbs::WATCH, verbs::DELETE].iter().all(|verb| self.supports(verb))
    }
}

/// The subset of `ObjectMeta` that handlers need.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Meta {
    /// Empty for cluster-scoped objects.
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub resource_version: String,
    /// Set while the object is terminating.
    pub deletion_timestamp: Option<String>,
    pub finalizers: Vec<String>,
    pub owner_references: Vec<Owner>,
}

/// The subset of `OwnerReference` that the garbage collector needs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Owner {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    pub uid: String,
    /// Whether foreground deletion of the owner waits for this dependent.
    pub block_owner_deletion: bool,
}

/// A `PartialObjectMetadata` response.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct PartialObject {
    #[serde(default)]
    pub metadata: Meta,
}

/// A notification passed to inventory handlers.
#[derive(Debug, Clone)]
pub enum InventoryEvent {
    /// An object was listed, added or modified.
    Applied(Arc<Resource>, Meta),
    /// An object was deleted.
    Deleted(Arc<Resource>, Meta),
    /// A list completed with exactly these UIDs.
    Listed(Arc<Resource>, HashSet<String>),
}

type Handler = Arc<dyn Fn(&InventoryEvent) + Send + Sync>;

/// A watched resource and the token that stops its watch.
type Watch = (Arc<Resource>, CancellationToken);

/// A handle to the discovery cache and the metadata watches. Cheap to clone.
#[derive(Clone)]
pub struct Inventory(Arc<InventoryInner>);

struct InventoryInner {
    client: Client,
    handlers: RwLock<Vec<Handler>>,
    last_discovery: RwLock<DiscoveryResult>,
    /// Running watches, by group and plural name.
    running: Mutex<HashMap<(String, String), Watch>>,
    /// Names of all CRDs seen so far.
    crd_names: Mutex<HashSet<String>>,
    /// Number of resources whose initial list is outstanding, or `None` before the first discovery.
    pending: signal::Sender<Option<usize>>,
    rediscover: Notify,
}

/// The latest discovery result.
#[derive(Debug, Clone, Default)]
pub struct DiscoveryResult {
    /// Resources by group and kind.
    pub resources: Arc<BTreeMap<(String, String), Arc<Resource>>>,
    /// The error of the last discovery attempt. If set, `resources` may be incomplete.
    pub error: Option<String>,
}

impl Inventory {
    /// Starts discovery and the watches as the garbage collector, which can list and watch all resources.
    pub fn start(context: &Context) -> Self {
        Self::with_client(context.client_and_recorder("generic-garbage-collector").0, &context.tasks)
    }

    fn with_client(client: Client, tasks: &Tasks) -> Self {
        let inventory = Self(Arc::new(InventoryInner {
            client,
            handlers: RwLock::default(),
            last_discovery: RwLock::default(),
            running: Mutex::default(),
            crd_names: Mutex::default(),
            pending: signal::channel(None).0,
            rediscover: Notify::new(),
        }));
        let (this, watch_tasks) = (inventory.clone(), tasks.clone());
        tasks.spawn("inventory", async move {
            let mut unserved = Vec::new();
            loop {
                let wait = this.0.rediscover.notified();
                match this.discover().await {
                    Ok(()) => {
                        unserved.extend(this.sync_watches(&watch_tasks));
                        for resource in std::mem::take(&mut unserved) {
                            if this.poll_crd_deletion(&resource).await {
                                unserved.push(resource);
                            }
                        }
                        let _ = tokio::time::timeout(DISCOVERY_INTERVAL, wait).await;
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to discover API resources; retrying");
                        this.0.last_discovery.write().error = Some(error.to_string());
                        tokio::time::sleep(DISCOVERY_RETRY_DELAY).await;
                    }
                }
            }
        });

        inventory
    }

    /// Registers a handler for all future events. It must not block.
    pub fn on_change(&self, handler: impl Fn(&InventoryEvent) + Send + Sync + 'static) {
        self.0.handlers.write().push(Arc::new(handler));
    }

    /// Returns the latest discovery result, which is empty until the first discovery completes.
    pub fn last_discovery(&self) -> DiscoveryResult {
        self.0.last_discovery.read().clone()
    }

    /// Looks up a resource by group and kind.
    pub fn resource_for_kind(&self, group: &str, kind: &str) -> Option<Arc<Resource>> {
        self.0.last_discovery.read().resources.get(&(group.to_owned(), kind.to_owned())).cloned()
    }

    /// Waits for the first discovery and returns the latest result.
    pub async fn discovered(&self) -> DiscoveryResult {
        // Cannot fail: `self` owns the sender.
        let _ = self.0.pending.subscribe().wait_for(Option::is_some).await;
        self.last_discovery()
    }

    /// Waits until every watched resource has been listed once or has timed out.
    pub async fn synced(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.0.pending.subscribe().wait_for(|pending| *pending == Some(0)).await;
    }

    async fn discover(&self) -> kube::Result<()> {
        let discovery = Discovery::new(self.0.client.clone()).run_aggregated().await?;
        let mut resources = BTreeMap::new();
        for (resource, capabilities) in discovery.groups().flat_map(kube::discovery::ApiGroup::resources_by_stability) {
            let resource = Resource {
                group: resource.group,
                version: resource.version,
                kind: resource.kind,
                plural: resource.plural,
                namespaced: capabilities.scope == Scope::Namespaced,
                verbs: capabilities.operations,
            };
            resources.insert((resource.group.clone(), resource.kind.clone()), Arc::new(resource));
        }

        *self.0.last_discovery.write() = DiscoveryResult { resources: Arc::new(resources), error: None };
        Ok(())
    }

    /// Starts watches for new resources and stops those of resources that are no longer served. Returns the latter.
    fn sync_watches(&self, tasks: &Tasks) -> Vec<Arc<Resource>> {
        let last_discovery = self.last_discovery();
        let watched: HashMap<_, _> = last_discovery
            .resources
            .values()
            .filter(|resource| resource.is_watched())
            .map(|resource| ((resource.group.clone(), resource.plural.clone()), resource))
            .collect();

        let mut running = self.0.running.lock();
        let mut unserved = Vec::new();
        for (_, (resource, stop)) in running.extract_if(|key, _| !watched.contains_key(key)) {
            stop.cancel();
            unserved.push(resource);
        }

        let new: Vec<_> = watched.into_iter().filter(|(key, _)| !running.contains_key(key)).collect();
        self.0.pending.send_modify(|pending| *pending = Some(pending.unwrap_or_default() + new.len()));

        for (key, resource) in new {
            let stop = CancellationToken::new();
            running.insert(key, (resource.clone(), stop.clone()));

            let (inventory, resource) = (self.clone(), resource.clone());
            tasks.spawn("inventory", async move {
                let is_pending = AtomicBool::new(true);
                // Stops `synced` from waiting for this resource. Returns whether it was still waiting.
                let mark_synced = || {
                    let was_pending = is_pending.swap(false, Ordering::Relaxed);
                    if was_pending {
                        inventory.decrement_pending();
                    }
                    was_pending
                };

                let watched = watch::run(&inventory.0.client, &resource, |event| {
                    let listed = matches!(event, InventoryEvent::Listed(..));
                    inventory.dispatch(&event);
                    if listed {
                        mark_synced();
                    }
                });

                let list_timeout = async {
                    tokio::time::sleep(INITIAL_LIST_TIMEOUT).await;
                    if mark_synced() {
                        let Resource { plural, group, .. } = &*resource;
                        tracing::warn!(plural, group, "timed out listing resource; continuing without it");
                    }
                    std::future::pending::<()>().await;
                };

                tokio::select! {
                    () = watched => {}
                    () = list_timeout => {}
                    () = stop.cancelled() => {}
                }
                mark_synced();
            });
        }

        unserved
    }

    /// Checks whether the CRD of a resource that is no longer served has been deleted. Returns `true` to be called
    /// again later.
    ///
    /// Custom resources exist as long as their CRD does. Once it is deleted, no watch reports their deletion, so this
    /// dispatches an empty list.
    async fn poll_crd_deletion(&self, resource: &Arc<Resource>) -> bool {
        let name = format!("{}.{}", resource.plural, resource.group);
        let is_served = self.0.running.lock().contains_key(&(resource.group.clone(), resource.plural.clone()));
        if is_served || !self.0.crd_names.lock().contains(&name) {
            return false;
        }

        let crds = Request::new(format!("/apis/apiextensions.k8s.io/v1/{CRDS}"));
        let Ok(request) = crds.get_metadata(&name, &GetParams::default()) else { return false };
        let crd_deleted =
            self.0.client.request::<PartialObject>(request).await.is_err_and(|error| is_not_found(&error));
        if crd_deleted {
            self.dispatch(&InventoryEvent::Listed(resource.clone(), HashSet::new()));
        }
        !crd_deleted
    }

    fn decrement_pending(&self) {
        self.0.pending.send_modify(|pending| *pending = pending.map(|pending| pending.saturating_sub(1)));
    }

    fn dispatch(&self, event: &InventoryEvent) {
        if let InventoryEvent::Applied(resource, meta) | InventoryEvent::Deleted(resource, meta) = event
            && matches!(resource.plural.as_str(), CRDS | "apiservices")
        {
            if resource.plural == CRDS {
                self.0.crd_names.lock().insert(meta.name.clone());
            }
            self.0.rediscover.notify_one();
        }
        let handlers = self.0.handlers.read().clone();
        handlers.iter().for_each(|handler| handler(event));
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    /// A mock API server with two resources, one of which fails to list.
    async fn mock_api_server(request: Request<Body>) -> Result<Response<Body>, std::convert::Infallible> {
        let uri = request.uri().to_string();
        let resource = |plural: &str| {
            json!({"resource": plural, "responseKind": {"group": "g", "version": "v1", "kind": plural}, "scope": "Cluster",
                "singularResource": "", "verbs": ["list", "watch", "delete"]})
        };
        let versions = json!([{"version": "v1", "resources": [resource("things"), resource("broken")]}]);
        let groups = if uri.starts_with("/apis") && !uri.contains("/g/") {
            json!([{"metadata": {"name": "g"}, "versions": versions}])
        } else {
            json!([])
        };

        let (code, body): (u16, Value) = match &uri {
            uri if uri.contains("watch=") => std::future::pending().await,
            uri if uri.contains("/broken") => {
                (500, json!({"kind": "Status", "status": "Failure", "message": "no", "reason": "", "code": 500}))
            }
            uri if uri.contains("/things") => (200, json!({"metadata": {"resourceVersion": "1"}, "items": []})),
            _ => (
                200,
                json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}, "items": groups}),
            ),
        };
        Ok(Response::builder().status(code).body(Body::from(body.to_string().into_bytes())).expect("valid response"))
    }

    #[tokio::test]
    async fn discovered_waits_for_first_discovery() {
        let inventory =
            Inventory::with_client(Client::new(tower::service_fn(mock_api_server), "default"), &Tasks::new());
        assert_eq!(inventory.discovered().await.resources.len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn unlistable_resource_does_not_block_sync() {
        let inventory =
            Inventory::with_client(Client::new(tower::service_fn(mock_api_server), "default"), &Tasks::new());
        tokio::time::timeout(INITIAL_LIST_TIMEOUT * 2, inventory.synced())
            .await
            .expect("sync completes after the list timeout");
        assert_eq!(inventory.last_discovery().resources.len(), 2);
    }
}
