//! A watch cache that is indexed by Service.

use std::{collections::HashMap, sync::Arc};

use kube::{Resource, ResourceExt, runtime::watcher::Event};

/// A namespace and a name.
pub type ObjectKey = (String, String);

/// The part of an API object that the proxy needs.
pub trait Summary: Sized {
    type Object: ResourceExt;

    /// Returns the name of the Service that the object belongs to, and the summary.
    fn summarize(object: &Self::Object) -> Option<(String, Self)>;
}

/// The Services that an event affects.
pub enum Affected {
    All,
    Only(Vec<ObjectKey>),
}

pub struct ServiceIndex<T> {
    /// `None` until the first list is complete.
    current: Option<Objects<T>>,
    /// The list in progress, which replaces `current` when it is complete.
    listing: Objects<T>,
}

struct Objects<T> {
    /// Summaries by Service, with their object names. Most lists have one entry, for which a tree would allocate a whole node.
    by_service: HashMap<ObjectKey, Vec<(String, T)>>,
    /// Each object's Service, which a label change can alter.
    services: HashMap<ObjectKey, ObjectKey>,
}

impl<T> Default for ServiceIndex<T> {
    fn default() -> Self {
        Self { current: None, listing: Objects::default() }
    }
}

impl<T> Default for Objects<T> {
    fn default() -> Self {
        Self { by_service: HashMap::new(), services: HashMap::new() }
    }
}

impl<T: Summary> ServiceIndex<T> {
    pub fn apply(&mut self, event: Event<Arc<T::Object>>) -> Affected {
        let mut affected = Vec::new();
        match (event, &mut self.current) {
            (Event::Init, _) => self.listing = Objects::default(),
            (Event::InitApply(object), _) => drop(self.listing.insert(&object)),
            (Event::InitDone, current) => {
                *current = Some(std::mem::take(&mut self.listing));
                return Affected::All;
            }
            (Event::Apply(object), Some(current)) => {
                affected.extend(current.remove(&object));
                affected.extend(current.insert(&object));
                affected.dedup();
            }
            (Event::Delete(object), Some(current)) => affected.extend(current.remove(&object)),
            (Event::Apply(_) | Event::Delete(_), None) => {}
        }
        Affected::Only(affected)
    }

    /// Returns `None` before the first list.
    pub fn get(&self, service: &ObjectKey) -> Option<impl Iterator<Item = &T>> {
        Some(self.current.as_ref()?.by_service.get(service).into_iter().flatten().map(|(_, summary)| summary))
    }
}

impl<T: Summary> Objects<T> {
    fn insert(&mut self, object: &T::Object) -> Option<ObjectKey> {
        let (service_name, summary) = T::summarize(object)?;
        let service = (object.namespace()?, service_name);
        self.services.insert((object.namespace()?, object.name_any()), service.clone());
        self.by_service
            .entry(service.clone())
            .or_insert_with(|| Vec::with_capacity(1))
            .push((object.name_any(), summary));
        Some(service)
    }

    fn remove(&mut self, object: &T::Object) -> Option<ObjectKey> {
        let service = self.services.remove(&(object.namespace()?, object.name_any()))?;
        let summaries = self.by_service.get_mut(&service)?;
        summaries.retain(|(name, _)| Some(name) != object.meta().name.as_ref());
        if summaries.is_empty() {
            self.by_service.remove(&service);
        }
        Some(service)
    }
}
