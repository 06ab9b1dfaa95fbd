//! The Service ports that routes refer to.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use ingress_config::ServiceBackend;
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use kube::runtime::watcher::Event;

use super::{
    endpoints::{ServiceSummary, SliceSummary, resolve},
    service_index::{Affected, ObjectKey, ServiceIndex},
};
use crate::upstream::Upstream;

pub struct Upstreams {
    /// Routes own the upstreams.
    by_service: HashMap<ObjectKey, Vec<Weak<Upstream>>>,
    services: ServiceIndex<ServiceSummary>,
    slices: ServiceIndex<SliceSummary>,
    threads: usize,
    /// The connection limit of each upstream.
    capacity: usize,
}

impl Upstreams {
    pub fn new(threads: usize, capacity: usize) -> Self {
        let (by_service, services, slices) = Default::default();
        Self { by_service, services, slices, threads, capacity }
    }

    /// Returns the upstream of a Service port, and creates it on first use.
    pub fn get(&mut self, service: &ServiceBackend) -> Arc<Upstream> {
        let key = (service.namespace.clone(), service.name.clone());
        let known = self.by_service.entry(key.clone()).or_default();
        if let Some(upstream) = known.iter().filter_map(Weak::upgrade).find(|upstream| upstream.service == *service) {
            return upstream;
        }

        let upstream = Arc::new(Upstream::new(service.clone(), self.threads, self.capacity));
        known.push(Arc::downgrade(&upstream));
        self.refresh(&key);
        upstream
    }

    pub fn apply_service(&mut self, event: Event<Arc<Service>>) {
        let affected = self.services.apply(event);
        self.refresh_affected(affected);
    }

    pub fn apply_slice(&mut self, event: Event<Arc<EndpointSlice>>) {
        let affected = self.slices.apply(event);
        self.refresh_affected(affected);
    }

    pub fn remove_unused(&mut self) {
        self.by_service.retain(|_, upstreams| {
            upstreams.retain(|upstream| upstream.strong_count() > 0);
            !upstreams.is_empty()
        });
    }

    /// Drops the cached Services and EndpointSlices when their watches stop.
    pub fn clear_objects(&mut self) {
        (self.services, self.slices) = Default::default();
    }

    fn refresh_affected(&self, affected: Affected) {
        match affected {
            Affected::All => self.by_service.keys().for_each(|key| self.refresh(key)),
            Affected::Only(keys) => keys.iter().for_each(|key| self.refresh(key)),
        }
    }

    /// Does nothing until both kinds have been listed. Requests are held until then.
    fn refresh(&self, key: &ObjectKey) {
        for upstream in self.by_service.get(key).into_iter().flatten().filter_map(Weak::upgrade) {
            if let (Some(mut service), Some(slices)) = (self.services.get(key), self.slices.get(key)) {
                upstream.update(&resolve(&upstream.service.port, service.next(), slices));
            }
        }
    }
}
