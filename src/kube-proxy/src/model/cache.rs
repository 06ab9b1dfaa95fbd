//! The informer cache of Services and EndpointSlices, indexed by Service.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use kube::{Resource, ResourceExt, runtime::watcher::Event};

use super::ServiceName;

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// A namespace and a name.
type ObjectKey = (String, String);

/// A kind whose objects belong to a Service.
pub trait Owned: Resource {
    fn service_name(&self) -> Option<&String>;
}

impl Owned for Service {
    fn service_name(&self) -> Option<&String> {
        self.metadata.name.as_ref()
    }
}

impl Owned for EndpointSlice {
    fn service_name(&self) -> Option<&String> {
        self.labels().get(SERVICE_NAME_LABEL)
    }
}

/// The objects of one kind, each converted to a `V`.
pub struct Cache<V> {
    /// Sorted by object name. Most lists have one entry, for which a tree would allocate a whole node.
    by_service: HashMap<ServiceName, Vec<(String, V)>>,
    owners: HashMap<ObjectKey, ServiceName>,
    /// During a list, the objects that it has not returned yet. Those left at its end were deleted.
    unlisted: HashSet<ObjectKey>,
    is_synced: bool,
}

impl<V> Default for Cache<V> {
    fn default() -> Self {
        Self { by_service: HashMap::new(), owners: HashMap::new(), unlisted: HashSet::new(), is_synced: false }
    }
}

impl<V> Cache<V> {
    /// Applies a watch event and returns the Services that it affects.
    pub fn apply<K: Owned>(&mut self, event: Event<Arc<K>>, convert: impl FnOnce(Arc<K>) -> V) -> Vec<ServiceName> {
        match event {
            Event::Init => {
                self.unlisted = self.owners.keys().cloned().collect();
                Vec::new()
            }
            Event::InitApply(object) | Event::Apply(object) => {
                let key = key(&*object);
                self.unlisted.remove(&key);
                // A label change can move a slice to another Service.
                let previous = self.remove(&key);
                let service =
                    object.service_name().map(|name| ServiceName { namespace: key.0.clone(), name: name.clone() });
                if let Some(service) = &service {
                    self.insert(key, service.clone(), convert(object));
                }
                previous.into_iter().chain(service).collect()
            }
            Event::Delete(object) => self.remove(&key(&*object)).into_iter().collect(),
            Event::InitDone => {
                self.is_synced = true;
                std::mem::take(&mut self.unlisted).iter().filter_map(|key| self.remove(key)).collect()
            }
        }
    }

    /// Whether the first list is complete.
    pub fn is_synced(&self) -> bool {
        self.is_synced
    }

    pub fn of_service(&self, service: &ServiceName) -> impl Iterator<Item = &V> + use<'_, V> {
        self.by_service.get(service).into_iter().flatten().map(|(_, value)| value)
    }

    pub fn services(&self) -> impl Iterator<Item = &ServiceName> {
        self.by_service.keys()
    }

    fn insert(&mut self, key: ObjectKey, service: ServiceName, value: V) {
        let objects = self.by_service.entry(service.clone()).or_insert_with(|| Vec::with_capacity(1));
        objects.insert(objects.partition_point(|(name, _)| *name < key.1), (key.1.clone(), value));
        self.owners.insert(key, service);
    }

    fn remove(&mut self, key: &ObjectKey) -> Option<ServiceName> {
        let service = self.owners.remove(key)?;
        let objects = self.by_service.get_mut(&service)?;
        objects.retain(|(name, _)| *name != key.1);
        if objects.is_empty() {
            self.by_service.remove(&service);
        }
        Some(service)
    }
}

fn key<K: Resource>(object: &K) -> ObjectKey {
    (object.namespace().unwrap_or_default(), object.name_any())
}
