//! The scheduler's informers: one watch per resource kind, merged into a single event stream.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use futures::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use k8s_openapi::{
    api::{
        apps::v1::{ReplicaSet, StatefulSet},
        core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service},
        policy::v1::PodDisruptionBudget,
        resource::v1::{DeviceClass, ResourceClaim, ResourceSlice},
        storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass},
    },
    apimachinery::pkg::apis::meta::v1::LabelSelector,
};
use kube::{
    Api, Client, ResourceExt,
    runtime::{
        WatchStreamExt,
        watcher::{self, Event},
    },
};

use crate::cache::Cache;

/// A watch event that the scheduler handles.
pub enum ClusterEvent {
    /// A Pod event.
    Pod(Event<Arc<Pod>>),
    /// A Node event.
    Node(Event<Arc<Node>>),
    /// A Namespace event.
    Namespace(Event<Arc<Namespace>>),
    /// A PersistentVolumeClaim event.
    Claim(Event<Arc<PersistentVolumeClaim>>),
    /// A ResourceClaim event.
    ResourceClaim(Event<Arc<ResourceClaim>>),
    /// An event for a kind that only needs to be cached.
    CacheUpdate {
        /// Applies the event to the cache.
        apply: Box<dyn FnOnce(&mut Cache) + Send>,
        /// Whether the event may make unschedulable Pods schedulable.
        requeue: bool,
    },
    /// A watch failed and will be retried.
    Failed(watcher::Error),
}

/// Creates the watches and tracks whether they have synced.
pub struct InformerFactory {
    client: Client,
    /// The number of watches whose list or relist has not completed.
    unsynced: Arc<AtomicUsize>,
}

impl InformerFactory {
    /// Creates a factory with no watches yet.
    pub fn new(client: Client) -> Self {
        Self { client, unsynced: Arc::default() }
    }

    /// Returns whether every watch has completed its list. Until then a node may appear emptier than it is.
    pub fn has_synced(&self) -> bool {
        self.unsynced.load(Ordering::Relaxed) == 0
    }
}

/// Watches every kind that the scheduler needs.
pub fn watch_all(informers: &InformerFactory) -> impl Stream<Item = ClusterEvent> + Unpin + use<> {
    stream::select_all([
        watch::<Pod>(informers, ClusterEvent::Pod),
        watch::<Node>(informers, ClusterEvent::Node),
        watch::<Namespace>(informers, ClusterEvent::Namespace),
        watch::<PersistentVolumeClaim>(informers, ClusterEvent::Claim),
        watch::<ResourceClaim>(informers, ClusterEvent::ResourceClaim),
        reflect(
            informers,
            true,
            |cache| &mut cache.volumes.volumes,
            |volume: PersistentVolume| (volume.name_any(), volume),
        ),
        reflect(informers, true, |cache| &mut cache.volumes.classes, |class: StorageClass| (class.name_any(), class)),
        reflect(informers, true, |cache| &mut cache.volumes.csi_nodes, |node: CSINode| (node.name_any(), node)),
        reflect(informers, true, |cache| &mut cache.volumes.drivers, |driver: CSIDriver| (driver.name_any(), driver)),
        reflect(
            informers,
            true,
            |cache| &mut cache.volumes.capacities,
            |capacity: CSIStorageCapacity| (key_of(&capacity), capacity),
        ),
        reflect(informers, true, |cache| &mut cache.devices.classes, |class: DeviceClass| (class.name_any(), class)),
        reflect(informers, true, |cache| &mut cache.devices.slices, |slice: ResourceSlice| (slice.name_any(), slice)),
        reflect(informers, false, |cache| &mut cache.budgets, |budget: PodDisruptionBudget| (key_of(&budget), budget)),
        reflect(
            informers,
            false,
            |cache| &mut cache.default_selectors.services,
            |service: Service| (key_of(&service), service.spec.and_then(|spec| spec.selector).unwrap_or_default()),
        ),
        reflect(
            informers,
            false,
            |cache| &mut cache.default_selectors.replica_sets,
            |set: ReplicaSet| (set.uid().unwrap_or_default(), set.spec.map(|spec| spec.selector).unwrap_or_default()),
        ),
        reflect(
            informers,
            false,
            |cache| &mut cache.default_selectors.stateful_sets,
            |set: StatefulSet| (set.uid().unwrap_or_default(), set.spec.map(|spec| spec.selector).unwrap_or_default()),
        ),
        reflect(
            informers,
            false,
            |cache| &mut cache.default_selectors.replication_controllers,
            |controller: ReplicationController| {
                let match_labels = controller.spec.as_ref().and_then(|spec| spec.selector.clone());
                (controller.uid().unwrap_or_default(), LabelSelector { match_labels, match_expressions: None })
            },
        ),
    ])
}

/// Watches all objects of one kind.
fn watch<Kind>(
    informers: &InformerFactory,
    wrap: impl Fn(Event<Arc<Kind>>) -> ClusterEvent + Send + 'static,
) -> BoxStream<'static, ClusterEvent>
where
    Kind: api_client::Object,
{
    let api = Api::<Kind>::all(informers.client.clone());
    let (unsynced, mut has_synced) = (informers.unsynced.clone(), false);
    unsynced.fetch_add(1, Ordering::Relaxed);

    let count = move |event: &watcher::Result<Event<Arc<Kind>>>| match event {
        Ok(Event::Init) if std::mem::replace(&mut has_synced, false) => _ = unsynced.fetch_add(1, Ordering::Relaxed),
        Ok(Event::InitDone) if !std::mem::replace(&mut has_synced, true) => {
            _ = unsynced.fetch_sub(1, Ordering::Relaxed)
        }
        _ => {}
    };
    let events = api_client::watcher(api, watcher::Config::default()).default_backoff().inspect(count);
    events.map(move |event| event.map_or_else(ClusterEvent::Failed, &wrap)).boxed()
}

/// Watches a kind and mirrors it into a map in the cache, converting each object with `to_entry`.
fn reflect<Kind, Key, Value>(
    informers: &InformerFactory,
    requeue: bool,
    store: fn(&mut Cache) -> &mut HashMap<Key, Value>,
    to_entry: fn(Kind) -> (Key, Value),
) -> BoxStream<'static, ClusterEvent>
where
    Kind: api_client::Object,
    Key: Eq + Hash + 'static,
    Value: 'static,
{
    watch(informers, move |event: Event<Arc<Kind>>| {
        let apply = move |cache: &mut Cache| {
            let store = store(cache);
            match event {
                Event::Init => store.clear(),
                Event::InitApply(object) | Event::Apply(object) => {
                    store.extend([to_entry(Arc::unwrap_or_clone(object))])
                }
                Event::Delete(object) => drop(store.remove(&to_entry(Arc::unwrap_or_clone(object)).0)),
                Event::InitDone => {}
            }
        };
        ClusterEvent::CacheUpdate { apply: Box::new(apply), requeue }
    })
}

/// Returns an object's namespace and name.
pub fn key_of(object: &impl ResourceExt) -> (String, String) {
    (object.namespace().unwrap_or_default(), object.name_any())
}
