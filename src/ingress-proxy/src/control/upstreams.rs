//! The Service ports that routes refer to.

use std::{
    collections::{BTreeSet, HashMap},
    mem,
    sync::{Arc, Weak},
};

use ingress_config::ServiceBackend;
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use kube::runtime::watcher::Event;
use service_traffic::{Registry, ServiceName};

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
    /// The Services whose upstreams are outdated.
    changed: BTreeSet<ObjectKey>,
    traffic: Registry,
    threads: usize,
    /// The connection limit of each upstream.
    capacity: usize,
}

impl Upstreams {
    pub fn new(traffic: Registry, threads: usize, capacity: usize) -> Self {
        let (by_service, services, slices, changed) = Default::default();
        Self { by_service, services, slices, changed, traffic, threads, capacity }
    }

    /// Returns the upstream of a Service port, and creates it on first use.
    pub fn get(&mut self, service: &ServiceBackend) -> Arc<Upstream> {
        let key = (service.namespace.clone(), service.name.clone());
        let known = self.by_service.entry(key.clone()).or_default();
        if let Some(upstream) = known.iter().filter_map(Weak::upgrade).find(|upstream| upstream.service == *service) {
            return upstream;
        }

        let traffic = self.traffic.service(&ServiceName { namespace: key.0.clone(), name: key.1.clone() });
        let upstream = Arc::new(Upstream::new(service.clone(), traffic, self.threads, self.capacity));
        known.push(Arc::downgrade(&upstream));
        self.refresh(&key);
        upstream
    }

    pub fn apply_service(&mut self, event: Event<Arc<Service>>) {
        let affected = self.services.apply(event);
        self.mark_changed(affected);
    }

    pub fn apply_slice(&mut self, event: Event<Arc<EndpointSlice>>) {
        let affected = self.slices.apply(event);
        self.mark_changed(affected);
    }

    /// Puts the events so far into effect, once for each Service.
    pub fn refresh_changed(&mut self) {
        mem::take(&mut self.changed).iter().for_each(|key| self.refresh(key));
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

    fn mark_changed(&mut self, affected: Affected) {
        match affected {
            Affected::All => self.changed.extend(self.by_service.keys().cloned()),
            Affected::Only(keys) => self.changed.extend(keys),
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
