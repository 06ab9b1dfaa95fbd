//! What the scheduler is told of the cluster: a stream for each kind.

use std::{
    collections::HashMap,
    fmt::Debug,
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
    Api, Client, Resource, ResourceExt,
    runtime::{
        WatchStreamExt,
        watcher::{self, Event},
    },
};
use serde::de::DeserializeOwned;

use crate::cache::Cache;

/// One thing that happened.
#[expect(clippy::large_enum_variant, reason = "one at a time, and most are pods")]
pub enum Told {
    /// Of a pod.
    Pod(Event<Pod>),
    /// Of a node.
    Node(Event<Node>),
    /// Of a namespace.
    Namespace(Event<Namespace>),
    /// Of a claim of a volume.
    Claim(Event<PersistentVolumeClaim>),
    /// Of a claim of devices.
    DeviceClaim(Event<ResourceClaim>),
    /// Of something that is only remembered.
    Remember {
        /// Does it.
        take_in: Box<dyn FnOnce(&mut Cache) + Send>,
        /// Whether pods that found no node may find one now.
        makes_room: bool,
    },
    /// A watch broke; it is resumed.
    Failed(watcher::Error),
}

/// Where all streams come from.
pub struct Source {
    client: Client,
    /// Of so many kinds a list is under way, or has not begun.
    unlisted: Arc<AtomicUsize>,
}

impl Source {
    /// What `client` is told.
    pub fn new(client: Client) -> Self {
        Self { client, unlisted: Arc::default() }
    }

    /// Whether every stream has told of all that there is. Until then a node may only look empty.
    pub fn is_listed(&self) -> bool {
        self.unlisted.load(Ordering::Relaxed) == 0
    }
}

/// All that the scheduler has to know.
pub fn everything(source: &Source) -> impl Stream<Item = Told> + Unpin + use<> {
    stream::select_all([
        watch::<Pod>(source, Told::Pod),
        watch::<Node>(source, Told::Node),
        watch::<Namespace>(source, Told::Namespace),
        watch::<PersistentVolumeClaim>(source, Told::Claim),
        watch::<ResourceClaim>(source, Told::DeviceClaim),
        keep(source, true, |cache| &mut cache.volumes.volumes, |volume: PersistentVolume| (volume.name_any(), volume)),
        keep(source, true, |cache| &mut cache.volumes.classes, |class: StorageClass| (class.name_any(), class)),
        keep(source, true, |cache| &mut cache.volumes.csi_nodes, |node: CSINode| (node.name_any(), node)),
        keep(source, true, |cache| &mut cache.volumes.drivers, |driver: CSIDriver| (driver.name_any(), driver)),
        keep(
            source,
            true,
            |cache| &mut cache.volumes.capacities,
            |capacity: CSIStorageCapacity| (key_of(&capacity), capacity),
        ),
        keep(source, true, |cache| &mut cache.devices.classes, |class: DeviceClass| (class.name_any(), class)),
        keep(source, true, |cache| &mut cache.devices.slices, |slice: ResourceSlice| (slice.name_any(), slice)),
        keep(source, false, |cache| &mut cache.budgets, |budget: PodDisruptionBudget| (key_of(&budget), budget)),
        keep(
            source,
            false,
            |cache| &mut cache.alike.services,
            |service: Service| (key_of(&service), service.spec.and_then(|spec| spec.selector).unwrap_or_default()),
        ),
        keep(
            source,
            false,
            |cache| &mut cache.alike.replica_sets,
            |set: ReplicaSet| (set.uid().unwrap_or_default(), set.spec.map(|spec| spec.selector).unwrap_or_default()),
        ),
        keep(
            source,
            false,
            |cache| &mut cache.alike.stateful_sets,
            |set: StatefulSet| (set.uid().unwrap_or_default(), set.spec.map(|spec| spec.selector).unwrap_or_default()),
        ),
        keep(
            source,
            false,
            |cache| &mut cache.alike.replication_controllers,
            |controller: ReplicationController| {
                let match_labels = controller.spec.as_ref().and_then(|spec| spec.selector.clone());
                (controller.uid().unwrap_or_default(), LabelSelector { match_labels, match_expressions: None })
            },
        ),
    ])
}

/// All that happens to a kind.
fn watch<Kind>(source: &Source, told: impl Fn(Event<Kind>) -> Told + Send + 'static) -> BoxStream<'static, Told>
where
    Kind: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let api = Api::<Kind>::all(source.client.clone());
    let (unlisted, mut is_listed) = (source.unlisted.clone(), false);
    unlisted.fetch_add(1, Ordering::Relaxed);
    let count = move |event: &watcher::Result<Event<Kind>>| match event {
        Ok(Event::Init) if std::mem::replace(&mut is_listed, false) => _ = unlisted.fetch_add(1, Ordering::Relaxed),
        Ok(Event::InitDone) if !std::mem::replace(&mut is_listed, true) => _ = unlisted.fetch_sub(1, Ordering::Relaxed),
        _ => {}
    };
    let events = api_client::watcher(api, watcher::Config::default()).default_backoff().inspect(count);
    events.map(move |event| event.map_or_else(Told::Failed, &told)).boxed()
}

/// Keeps what `read` makes of each object of a kind in a map of the cache.
fn keep<Kind, Key, Kept>(
    source: &Source,
    makes_room: bool,
    known: fn(&mut Cache) -> &mut HashMap<Key, Kept>,
    read: fn(Kind) -> (Key, Kept),
) -> BoxStream<'static, Told>
where
    Kind: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
    Key: Eq + Hash + 'static,
    Kept: 'static,
{
    watch(source, move |event: Event<Kind>| {
        let take_in = move |cache: &mut Cache| {
            let known = known(cache);
            match event {
                Event::Init => known.clear(),
                Event::InitApply(object) | Event::Apply(object) => known.extend([read(object)]),
                Event::Delete(object) => drop(known.remove(&read(object).0)),
                Event::InitDone => {}
            }
        };
        Told::Remember { take_in: Box::new(take_in), makes_room }
    })
}

/// Namespace and name.
pub fn key_of(object: &impl ResourceExt) -> (String, String) {
    (object.namespace().unwrap_or_default(), object.name_any())
}
