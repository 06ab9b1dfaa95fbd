//! The scheduler's informers: one watch per resource kind, merged into a single event stream.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use api_client::{Delta, Reflector};
use futures::{
    Stream, StreamExt, TryStreamExt,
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
    runtime::watcher::{self, Event},
};

use crate::cache::Cache;

/// A watch event that the scheduler handles.
pub enum ClusterEvent {
    /// A Pod event.
    Pod(Delta<Arc<Pod>>),
    /// A Node event.
    Node(Delta<Arc<Node>>),
    /// A Namespace event.
    Namespace(Delta<Arc<Namespace>>),
    /// A PersistentVolumeClaim event.
    Claim(Delta<Arc<PersistentVolumeClaim>>),
    /// A ResourceClaim event.
    ResourceClaim(Delta<Arc<ResourceClaim>>),
    /// An event for a kind that only needs to be cached.
    CacheUpdate {
        /// Applies the event to the cache.
        apply: Box<dyn FnOnce(&mut Cache) + Send>,
        /// Whether the event may make unschedulable Pods schedulable.
        requeue: bool,
    },
}

/// Creates the watches and tracks whether they have synced.
pub struct InformerFactory {
    client: Client,
    /// One flag per watch, which is clear while it lists or relists.
    synced: Vec<Arc<AtomicBool>>,
}

impl InformerFactory {
    /// Creates a factory with no watches yet.
    pub fn new(client: Client) -> Self {
        Self { client, synced: Vec::new() }
    }

    /// Returns whether every watch has completed its list. Until then a node may appear emptier than it is.
    pub fn has_synced(&self) -> bool {
        self.synced.iter().all(|is_synced| is_synced.load(Ordering::Relaxed))
    }
}

/// Watches every kind that the scheduler needs.
pub fn watch_all(informers: &mut InformerFactory) -> impl Stream<Item = ClusterEvent> + Unpin + use<> {
    stream::select_all([
        watch(informers, Some, ClusterEvent::Pod),
        watch(informers, Some, ClusterEvent::Node),
        watch(informers, Some, ClusterEvent::Namespace),
        watch(informers, Some, ClusterEvent::Claim),
        watch(informers, Some, ClusterEvent::ResourceClaim),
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

/// Watches all objects of one kind, and yields the changes to their projections.
fn watch<Kind: api_client::Object, Value: Send + 'static>(
    informers: &mut InformerFactory,
    project: impl FnMut(Arc<Kind>) -> Option<Value> + Send + 'static,
    wrap: impl Fn(Delta<Value>) -> ClusterEvent + Send + 'static,
) -> BoxStream<'static, ClusterEvent> {
    let is_synced = Arc::new(AtomicBool::new(false));
    informers.synced.push(is_synced.clone());

    let events = api_client::watcher(Api::<Kind>::all(informers.client.clone()), watcher::Config::default());
    track_sync::<Kind, _>(events, project, is_synced).map(wrap).boxed()
}

/// Reflects `events`. `is_synced` is clear from the start of each list until its result has been yielded.
fn track_sync<Kind: api_client::Object, Value: Send + 'static>(
    events: BoxStream<'static, watcher::Result<Event<Arc<Kind>>>>,
    project: impl FnMut(Arc<Kind>) -> Option<Value> + Send + 'static,
    is_synced: Arc<AtomicBool>,
) -> impl Stream<Item = Delta<Value>> {
    // A relist means that changes were missed, and the Reflector yields nothing until it has completed.
    let is_current = is_synced.clone();
    let events = events.map_ok(move |event| {
        if matches!(event, Event::Init) {
            is_current.store(false, Ordering::Relaxed);
        }
        event
    });

    Reflector::from_events::<Kind, _>(events.boxed(), project).into_stream().map(move |delta| {
        if matches!(delta, Delta::Replace(_)) {
            is_synced.store(true, Ordering::Relaxed);
        }
        delta
    })
}

/// Watches a kind and mirrors it into a map in the cache, converting each object with `to_entry`.
fn reflect<Kind, Key, Value>(
    informers: &mut InformerFactory,
    requeue: bool,
    store: fn(&mut Cache) -> &mut HashMap<Key, Value>,
    to_entry: fn(Kind) -> (Key, Value),
) -> BoxStream<'static, ClusterEvent>
where
    Kind: api_client::Object,
    Key: Eq + Hash + Send + 'static,
    Value: Send + 'static,
{
    let project = move |object| Some(to_entry(Arc::unwrap_or_clone(object)));
    watch(informers, project, move |delta| {
        let apply = move |cache: &mut Cache| {
            let store = store(cache);
            match delta {
                Delta::Replace(entries) => *store = entries.into_values().collect(),
                Delta::Apply(_, (key, value)) => {
                    store.insert(key, value);
                }
                Delta::Delete(_, Some((key, _))) => {
                    store.remove(&key);
                }
                Delta::Delete(_, None) => {}
            }
        };
        ClusterEvent::CacheUpdate { apply: Box::new(apply), requeue }
    })
}

/// Returns an object's namespace and name.
pub fn key_of(object: &impl ResourceExt) -> (String, String) {
    (object.namespace().unwrap_or_default(), object.name_any())
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, channel::mpsc};

    use super::*;

    #[test]
    fn watch_is_unsynced_during_every_list() {
        let (sender, events) = mpsc::unbounded();
        let is_synced = Arc::new(AtomicBool::new(false));
        let mut deltas = track_sync::<Node, _>(events.boxed(), Some, is_synced.clone()).boxed();
        let mut is_synced_after = |event| {
            sender.unbounded_send(Ok(event)).unwrap();
            let _ = deltas.next().now_or_never();
            is_synced.load(Ordering::Relaxed)
        };

        for _ in 0..2 {
            assert!(!is_synced_after(Event::Init));
            assert!(!is_synced_after(Event::InitApply(Arc::default())));
            assert!(is_synced_after(Event::InitDone));
            assert!(is_synced_after(Event::Apply(Arc::default())));
        }
    }
}
