//! Shared informers. Each kind is watched and decoded once per process, and all controllers read the same cache.

use std::{
    any::{Any, TypeId},
    collections::HashMap,
    sync::Arc,
};

use component_base::Tasks;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{Client, Resource};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

pub use super::store::Change;
use super::{
    Queue, reflector,
    store::{CONTROLLER, Key, NAMESPACE, ORPHAN, Store},
};

/// Starts and shares informers, like client-go's `SharedInformerFactory`.
#[derive(Clone)]
pub struct Informers {
    client: Client,
    tasks: Tasks,
    started: Arc<Mutex<HashMap<Selection, Entry>>>,
}

/// The kind of an informer's objects, and their name if it is restricted to one.
type Selection = (TypeId, Option<&'static str>);

struct Entry {
    informer: Box<dyn Any + Send + Sync>,
    synced: watch::Receiver<bool>,
}

impl Informers {
    /// Creates an empty factory whose informers list and watch with `client`.
    pub fn new(client: Client, tasks: Tasks) -> Self {
        Self { client, tasks, started: Arc::default() }
    }

    /// Returns the shared informer for `K`, starting it on first use.
    pub fn of<K>(&self) -> Informer<K>
    where
        K: api_client::Object,
    {
        self.get_or_start(None)
    }

    /// Like [`Self::of`], for only the objects called `name`, in all namespaces. The others are neither decoded nor cached.
    pub fn named<K: api_client::Object>(&self, name: &'static str) -> Informer<K> {
        self.get_or_start(Some(name))
    }

    fn get_or_start<K: api_client::Object>(&self, name: Option<&'static str>) -> Informer<K> {
        let selection = (TypeId::of::<K>(), name);
        let mut started = self.started.lock();
        if let Some(started) = started.get(&selection) {
            return started.informer.downcast_ref::<Informer<K>>().expect("informers are keyed by TypeId").clone();
        }
        let informer = Informer::new();
        let source = reflector::Source::of::<K>(name);
        let reflector = reflector::run(self.client.clone(), source, informer.clone());
        let stopping = self.tasks.stopping();
        let owner = informer.clone();
        self.tasks.spawn_graceful("informer", async move {
            stopping.run_until_cancelled(reflector).await;
            owner.drop_handlers();
        });

        let entry = Entry { informer: Box::new(informer.clone()), synced: informer.0.synced.subscribe() };
        started.insert(selection, entry);
        informer
    }

    /// Waits until every informer started so far has completed its initial list.
    pub async fn synced(&self) {
        let receivers: Vec<_> = self.started.lock().values().map(|started| started.synced.clone()).collect();
        for mut synced in receivers {
            // Cannot fail: the map keeps the informer, which owns the sender.
            let _ = synced.wait_for(|synced| *synced).await;
        }
    }
}

type Handler<K> = Arc<dyn Fn(&Change<K>) + Send + Sync>;

struct InformerInner<K> {
    store: RwLock<Store<K>>,
    handlers: RwLock<Arc<Vec<Handler<K>>>>,
    synced: watch::Sender<bool>,
}

/// The cache and event handlers for one kind.
///
/// Cached objects have no `managedFields`, and are shared with the other components of the process.
pub struct Informer<K>(Arc<InformerInner<K>>);

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K: Resource + Clone + Send + Sync + 'static> Informer<K> {
    /// Creates an empty informer with no watch. Used by [`Informers`] and by tests that fill it directly.
    pub fn new() -> Self {
        let store = RwLock::new(Store::new());
        let handlers = RwLock::default();
        Self(Arc::new(InformerInner { store, handlers, synced: watch::channel(false).0 }))
    }

    /// Registers an event handler and replays the existing objects to it as additions.
    ///
    /// The handler must not block and should only enqueue keys, because changes can arrive out of order. It is
    /// dropped when the informer stops.
    pub fn on_change(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static) {
        let handler: Handler<K> = Arc::new(handler);
        // Register before replaying, so that a concurrent change is delivered twice rather than missed.
        Arc::make_mut(&mut self.0.handlers.write()).push(handler.clone());
        for object in self.list() {
            handler(&Change { old: None, new: Some(object) });
        }
    }

    /// Registers a handler that enqueues the key of every changed object.
    pub fn enqueue_changes(&self, queue: &Queue<Key>) {
        let queue = queue.clone();
        self.on_change(move |change| queue.add(Key::of(&**change.object())));
    }

    /// Indexes objects by the values that `by` returns. Does nothing if the index already exists.
    pub fn add_index(&self, name: &'static str, by: impl Fn(&K) -> Vec<String> + Send + Sync + 'static) {
        self.0.store.write().add_index(name, Box::new(by));
    }

    /// Returns the cached object with this key.
    pub fn get(&self, key: &Key) -> Option<Arc<K>> {
        self.0.store.read().get(key)
    }

    /// Returns all cached objects in arbitrary order.
    pub fn list(&self) -> Vec<Arc<K>> {
        self.0.store.read().all()
    }

    /// Returns the objects in a namespace, sorted by name.
    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        self.by_index(NAMESPACE, namespace)
    }

    /// Returns the objects whose controller has this UID, sorted by name.
    pub fn controlled_by(&self, uid: &str) -> Vec<Arc<K>> {
        self.by_index(CONTROLLER, uid)
    }

    /// Returns the objects that the owner `uid` controls, followed by the orphans in its namespace.
    pub fn claimable(&self, namespace: &str, uid: &str) -> Vec<Arc<K>> {
        let store = self.0.store.read();
        let mut objects = store.by_index(CONTROLLER, uid);
        objects.extend(store.by_index(ORPHAN, namespace));
        objects
    }

    /// Returns the objects indexed under `value`, sorted by namespace and name.
    pub fn by_index(&self, index: &str, value: &str) -> Vec<Arc<K>> {
        self.0.store.read().by_index(index, value)
    }

    /// Returns the number of objects indexed under `value`.
    pub fn count_by_index(&self, index: &str, value: &str) -> usize {
        self.0.store.read().count_by_index(index, value)
    }

    /// Returns the values under which any object is indexed, in arbitrary order.
    pub fn index_values(&self, index: &str) -> Vec<String> {
        self.0.store.read().index_values(index)
    }

    /// Returns the number of cached objects.
    pub fn len(&self) -> usize {
        self.0.store.read().len()
    }

    /// Returns whether the cache is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether the initial list has completed.
    pub fn is_synced(&self) -> bool {
        *self.0.synced.borrow()
    }

    /// Caches the response to a create, update or patch, so that the next reconcile sees the write.
    pub fn observe_write(&self, object: impl Into<Arc<K>>) {
        self.update_and_notify(|store| store.observe_write(object.into()));
    }

    /// Marks an object as terminating after the API server has accepted its deletion.
    pub fn observe_delete(&self, key: &Key, uid: &str, now: Time) {
        self.update_and_notify(|store| store.observe_delete(key, uid, now));
    }

    /// Handlers may hold informers, and such a cycle would keep the caches alive after the leader's term.
    fn drop_handlers(&self) {
        *self.0.handlers.write() = Arc::default();
    }

    pub(super) fn applied(&self, object: Arc<K>) {
        self.update_and_notify(|store| store.applied(object));
    }

    pub(super) fn deleted(&self, object: &K) {
        self.update_and_notify(|store| store.deleted(object));
    }

    pub(super) fn bookmark(&self, version: u64) {
        self.0.store.write().bookmark(version);
    }

    pub(super) fn replaced(&self, objects: Vec<Arc<K>>, version: u64) {
        self.update_and_notify(|store| store.replaced(objects, version));
        self.0.synced.send_replace(true);
    }

    fn update_and_notify<C: IntoIterator<Item = Change<K>>>(&self, change: impl FnOnce(&mut Store<K>) -> C) {
        let changes = change(&mut self.0.store.write());
        let handlers = self.0.handlers.read().clone();
        for change in changes {
            handlers.iter().for_each(|handler| handler(&change));
        }
    }
}

impl<K: Resource + Clone + Send + Sync + 'static> Default for Informer<K> {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, future::pending};

    use k8s_openapi::api::core::v1::Node;
    use kube::client::Body;

    use super::*;

    #[tokio::test]
    async fn named_informer_lists_and_watches_only_that_name() {
        let (sender, mut queries) = tokio::sync::mpsc::unbounded_channel::<String>();
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let query = request.uri().query().unwrap_or_default().to_owned();
            let is_watch = query.contains("watch=true");
            sender.send(query).unwrap();
            async move {
                if is_watch {
                    pending::<()>().await;
                }
                let list = br#"{"metadata":{"resourceVersion":"1"}}"#.to_vec();
                Ok::<_, Infallible>(http::Response::new(Body::from(list)))
            }
        });
        let tasks = Tasks::new();
        let informers = Informers::new(Client::new(server, "default"), tasks.clone());
        let named = informers.named::<Node>("a");

        for verb in ["list", "watch"] {
            let query = queries.recv().await.unwrap();
            assert!(query.contains("fieldSelector=metadata.name%3Da"), "{verb}: {query}");
        }
        assert!(!Arc::ptr_eq(&named.0, &informers.of::<Node>().0));
        tasks.drain().await;
    }

    #[tokio::test]
    async fn stopped_informer_is_freed_although_its_handler_holds_it() {
        let silent_server = tower::service_fn(|_| pending::<Result<http::Response<Body>, Infallible>>());
        let tasks = Tasks::new();
        let nodes = Informers::new(Client::new(silent_server, "default"), tasks.clone()).of::<Node>();
        let cache = Arc::downgrade(&nodes.0);
        nodes.clone().on_change(move |_| _ = nodes.len());

        tasks.drain().await;

        assert!(cache.upgrade().is_none());
    }
}
