//! The informer cache of Services and EndpointSlices, indexed by Service.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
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

/// The objects of one kind.
#[derive(Default)]
pub struct Cache<K> {
    by_service: HashMap<ServiceName, BTreeMap<String, Arc<K>>>,
    owners: HashMap<ObjectKey, ServiceName>,
    /// During a list, the objects that it has not returned yet. Those left at its end were deleted.
    unlisted: HashSet<ObjectKey>,
    is_synced: bool,
}

impl<K: Owned> Cache<K> {
    /// Applies a watch event and returns the Services that it affects.
    pub fn apply(&mut self, event: Event<Arc<K>>) -> Vec<ServiceName> {
        match event {
            Event::Init => {
                self.unlisted = self.owners.keys().cloned().collect();
                Vec::new()
            }
            Event::InitApply(object) | Event::Apply(object) => {
                let key = key(&*object);
                self.unlisted.remove(&key);
                // A label change can move a slice to another Service.
                self.remove(&key).into_iter().chain(self.insert(key, object)).collect()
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

    pub fn of_service(&self, service: &ServiceName) -> impl Iterator<Item = &K> + use<'_, K> {
        self.by_service.get(service).into_iter().flat_map(BTreeMap::values).map(Arc::as_ref)
    }

    pub fn services(&self) -> impl Iterator<Item = &ServiceName> {
        self.by_service.keys()
    }

    fn insert(&mut self, key: ObjectKey, object: Arc<K>) -> Option<ServiceName> {
        let service = ServiceName { namespace: key.0.clone(), name: object.service_name()?.clone() };
        self.by_service.entry(service.clone()).or_default().insert(key.1.clone(), object);
        self.owners.insert(key, service.clone());
        Some(service)
    }

    fn remove(&mut self, key: &ObjectKey) -> Option<ServiceName> {
        let service = self.owners.remove(key)?;
        let objects = self.by_service.get_mut(&service)?;
        objects.remove(&key.1);
        if objects.is_empty() {
            self.by_service.remove(&service);
        }
        Some(service)
    }
}

fn key<K: Resource>(object: &K) -> ObjectKey {
    (object.namespace().unwrap_or_default(), object.name_any())
}
