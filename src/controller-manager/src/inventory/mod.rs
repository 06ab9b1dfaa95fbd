//! The metadata of all objects of all resources, for who works on objects whatever they are: the garbage collector, the
//! deletion of namespaces, quotas by count.
//!
//! Nothing is kept here but what is served: each change is handed on, decoded to the few fields that matter.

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

use crate::framework::{Context, is_gone};

/// The pause after a failed discovery.
const PAUSE: Duration = Duration::from_secs(1);
/// Nobody tells when another server of the API comes to serve something else. Kubernetes asks as often.
const DISCOVER_EVERY: Duration = Duration::from_secs(30);
/// Where custom resources are defined, each under the name `PLURAL.GROUP`.
const DEFINITIONS: &str = "customresourcedefinitions";
/// How long who needs all kinds waits for one that cannot be listed: what serves or converts it may be gone for good.
const PATIENCE: Duration = Duration::from_secs(30);

/// A resource that is served.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Resource {
    /// Its group; empty for the core.
    pub group: String,
    /// The version to speak.
    pub version: String,
    /// The kind of its objects.
    pub kind: String,
    /// Its name in paths.
    pub plural: String,
    /// Whether its objects are in namespaces.
    pub namespaced: bool,
    /// What can be done with it.
    pub verbs: Vec<String>,
}

impl Resource {
    /// Whether it has a verb.
    pub fn can(&self, verb: &str) -> bool {
        self.verbs.iter().any(|one| one == verb)
    }

    /// Where its objects are, of one namespace or of all.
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

    /// Group and version as objects say it.
    pub fn api_version(&self) -> String {
        apimachinery::kinds::api_version(&self.group, &self.version)
    }

    /// Events are neither owned nor missed.
    fn is_watched(&self) -> bool {
        self.plural != "events" && [verbs::LIST, verbs::WATCH, verbs::DELETE].iter().all(|verb| self.can(verb))
    }
}

/// What is kept of an object.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Meta {
    /// The namespace, or nothing.
    pub namespace: String,
    /// The name.
    pub name: String,
    /// The uid.
    pub uid: String,
    /// The version it was read at.
    pub resource_version: String,
    /// Since when it is being deleted.
    pub deletion_timestamp: Option<String>,
    /// What has to be done before it may go.
    pub finalizers: Vec<String>,
    /// Its owners.
    pub owner_references: Vec<Owner>,
}

/// A reference to an owner.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Owner {
    /// Group and version of its kind.
    pub api_version: String,
    /// Its kind.
    pub kind: String,
    /// Its name.
    pub name: String,
    /// Its uid.
    pub uid: String,
    /// Whether its deletion in the foreground waits for the object.
    pub block_owner_deletion: bool,
}

/// An object of any kind, as far as it is read here.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Partial {
    /// Its metadata.
    #[serde(default)]
    pub metadata: Meta,
}

/// What is told.
#[derive(Debug, Clone)]
pub enum Told {
    /// An object is there, new or changed.
    Seen(Arc<Resource>, Meta),
    /// An object is gone.
    Gone(Arc<Resource>, Meta),
    /// These are all there are, by uid.
    Listed(Arc<Resource>, HashSet<String>),
}

type Handler = Arc<dyn Fn(&Told) + Send + Sync>;

/// What is watched, and what ends that.
type Watch = (Arc<Resource>, CancellationToken);

/// See the module.
#[derive(Clone)]
pub struct Inventory(Arc<Shared>);

struct Shared {
    client: Client,
    handlers: RwLock<Vec<Handler>>,
    found: RwLock<Found>,
    /// By group and name: the watches that run.
    running: Mutex<HashMap<(String, String), Watch>>,
    /// The names of the definitions that were seen.
    defined: Mutex<HashSet<String>>,
    /// The kinds of which the first list has not come; `None` before the first discovery.
    pending: signal::Sender<Option<usize>>,
    rediscover: Notify,
}

/// What discovery said last.
#[derive(Debug, Clone, Default)]
pub struct Found {
    /// By group and kind.
    pub resources: Arc<BTreeMap<(String, String), Arc<Resource>>>,
    /// Why it said less than there is.
    pub error: Option<String>,
}

impl Inventory {
    /// Begins to look; `context`'s garbage collector may list and watch everything.
    pub fn start(context: &Context) -> Self {
        Self::over(context.identity("generic-garbage-collector").0, &context.tasks)
    }

    fn over(client: Client, tasks: &Tasks) -> Self {
        let inventory = Self(Arc::new(Shared {
            client,
            handlers: RwLock::default(),
            found: RwLock::default(),
            running: Mutex::default(),
            defined: Mutex::default(),
            pending: signal::channel(None).0,
            rediscover: Notify::new(),
        }));
        let (running, own) = (inventory.clone(), tasks.clone());
        tasks.spawn("inventory", async move {
            let mut unserved = Vec::new();
            loop {
                let wait = running.0.rediscover.notified();
                match running.discover().await {
                    Ok(()) => {
                        unserved.extend(running.follow(&own));
                        for resource in std::mem::take(&mut unserved) {
                            if running.is_in_doubt(&resource).await {
                                unserved.push(resource);
                            }
                        }
                        let _ = tokio::time::timeout(DISCOVER_EVERY, wait).await;
                    }
                    Err(error) => {
                        tracing::warn!(%error, "discovery failed; trying again");
                        running.0.found.write().error = Some(error.to_string());
                        tokio::time::sleep(PAUSE).await;
                    }
                }
            }
        });
        inventory
    }

    /// Calls `handler` with all that is told from now on; it must be quick.
    pub fn on_change(&self, handler: impl Fn(&Told) + Send + Sync + 'static) {
        self.0.handlers.write().push(Arc::new(handler));
    }

    /// What is served.
    pub fn found(&self) -> Found {
        self.0.found.read().clone()
    }

    /// The resource of a kind, whatever the version.
    pub fn of_kind(&self, group: &str, kind: &str) -> Option<Arc<Resource>> {
        self.0.found.read().resources.get(&(group.to_owned(), kind.to_owned())).cloned()
    }

    /// What is served, once that has been found out: until then nothing seems to be.
    pub async fn discovered(&self) -> Found {
        // The sender is in the same allocation.
        let _ = self.0.pending.subscribe().wait_for(Option::is_some).await;
        self.found()
    }

    /// Waits until all kinds have been listed once that can be.
    pub async fn synced(&self) {
        // The sender is in the same allocation.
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
        *self.0.found.write() = Found { resources: Arc::new(resources), error: None };
        Ok(())
    }

    /// A watch for each resource that has none, and none for what is not served any more, which is returned.
    fn follow(&self, tasks: &Tasks) -> Vec<Arc<Resource>> {
        let found = self.found();
        let watched: HashMap<_, _> = found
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
                // Whether it was waited for until now.
                let settle = || {
                    let was_pending = is_pending.swap(false, Ordering::Relaxed);
                    if was_pending {
                        inventory.one_less();
                    }
                    was_pending
                };
                let watched = watch::run(&inventory.0.client, &resource, |told| {
                    let listed = matches!(told, Told::Listed(..));
                    inventory.tell(&told);
                    if listed {
                        settle();
                    }
                });
                let patience = async {
                    tokio::time::sleep(PATIENCE).await;
                    if settle() {
                        let Resource { plural, group, .. } = &*resource;
                        tracing::warn!(plural, group, "objects of a kind cannot be listed; going on without them");
                    }
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    () = watched => {}
                    () = patience => {}
                    () = stop.cancelled() => {}
                }
                settle();
            });
        }
        unserved
    }

    /// Whether it is still open what becomes of the objects of a resource that is not watched any more. They are there as long as
    /// their definition is; when that is gone it is told that they are, since they go unheard.
    async fn is_in_doubt(&self, resource: &Arc<Resource>) -> bool {
        let name = format!("{}.{}", resource.plural, resource.group);
        let is_served = self.0.running.lock().contains_key(&(resource.group.clone(), resource.plural.clone()));
        if is_served || !self.0.defined.lock().contains(&name) {
            return false;
        }
        let definitions = Request::new(format!("/apis/apiextensions.k8s.io/v1/{DEFINITIONS}"));
        let Ok(request) = definitions.get_metadata(&name, &GetParams::default()) else { return false };
        let is_undefined = self.0.client.request::<Partial>(request).await.is_err_and(|error| is_gone(&error));
        if is_undefined {
            self.tell(&Told::Listed(resource.clone(), HashSet::new()));
        }
        !is_undefined
    }

    fn one_less(&self) {
        self.0.pending.send_modify(|pending| *pending = pending.map(|pending| pending.saturating_sub(1)));
    }

    fn tell(&self, told: &Told) {
        if let Told::Seen(resource, meta) | Told::Gone(resource, meta) = told
            && matches!(resource.plural.as_str(), DEFINITIONS | "apiservices")
        {
            if resource.plural == DEFINITIONS {
                self.0.defined.lock().insert(meta.name.clone());
            }
            self.0.rediscover.notify_one();
        }
        let handlers = self.0.handlers.read().clone();
        handlers.iter().for_each(|handler| handler(told));
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    /// A server of two kinds, of which one cannot be listed.
    async fn answer(request: Request<Body>) -> Result<Response<Body>, std::convert::Infallible> {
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
        Ok(Response::builder().status(code).body(Body::from(body.to_string().into_bytes())).expect("it is well formed"))
    }

    #[tokio::test]
    async fn who_asks_before_the_first_discovery_is_not_told_that_there_is_nothing() {
        let inventory = Inventory::over(Client::new(tower::service_fn(answer), "default"), &Tasks::new());
        assert_eq!(inventory.discovered().await.resources.len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_kind_that_cannot_be_listed_does_not_hold_up_the_others_for_ever() {
        let inventory = Inventory::over(Client::new(tower::service_fn(answer), "default"), &Tasks::new());
        tokio::time::timeout(PATIENCE * 2, inventory.synced()).await.expect("nobody waits for it longer");
        assert_eq!(inventory.found().resources.len(), 2);
    }
}
