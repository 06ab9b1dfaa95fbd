//! The Service ports that routes refer to.

use std::{
    collections::{BTreeSet, HashMap},
    mem,
    sync::{Arc, Weak},
};

use api_client::{Delta, Indexer};
use ingress_config::ServiceBackend;
use service_traffic::{Registry, ServiceName};

use super::endpoints::{ServiceSummary, SliceSummary, resolve};
use crate::upstream::{Upstream, cluster_service};

pub struct Upstreams {
    /// Routes own the upstreams.
    by_service: HashMap<ServiceName, Vec<Weak<Upstream>>>,
    services: Indexer<ServiceName, ServiceSummary>,
    slices: Indexer<ServiceName, SliceSummary>,
    /// The Services whose upstreams are outdated.
    changed: BTreeSet<ServiceName>,
    traffic: Registry,
    threads: usize,
    /// The connection limit of each upstream.
    capacity: usize,
    cluster_domain: String,
}

impl Upstreams {
    pub fn new(traffic: Registry, threads: usize, capacity: usize, cluster_domain: String) -> Self {
        Self {
            by_service: HashMap::new(),
            services: Indexer::default(),
            slices: Indexer::default(),
            changed: BTreeSet::new(),
            traffic,
            threads,
            capacity,
            cluster_domain,
        }
    }

    /// Returns the upstream of a Service port, and creates it on first use.
    ///
    /// An external name that names a Service of the cluster gets that Service's endpoints. The host's resolver does not know such
    /// names, and the requests must count for that Service, which may be scaled to zero.
    pub fn get(&mut self, service: &ServiceBackend) -> Arc<Upstream> {
        let target = service.external_name.as_deref().and_then(|name| cluster_service(name, &self.cluster_domain));
        let external_name = service.external_name.as_deref().filter(|_| target.is_none());
        let key =
            target.unwrap_or_else(|| ServiceName { namespace: service.namespace.clone(), name: service.name.clone() });
        let known = self.by_service.entry(key.clone()).or_default();
        if let Some(upstream) = known.iter().filter_map(Weak::upgrade).find(|upstream| upstream.service == *service) {
            return upstream;
        }

        let traffic = self.traffic.service(&key);
        let upstream = Upstream::new(service.clone(), traffic, self.threads, self.capacity);
        let upstream = match external_name {
            Some(name) => upstream.with_external_name(name),
            None => Arc::new(upstream),
        };
        known.push(Arc::downgrade(&upstream));
        self.refresh(&key);
        upstream
    }

    pub fn apply_service(&mut self, delta: Delta<(ServiceName, ServiceSummary)>) {
        self.mark_all_changed_by_list(&delta);
        self.changed.extend(self.services.apply(delta));
    }

    pub fn apply_slice(&mut self, delta: Delta<(ServiceName, SliceSummary)>) {
        self.mark_all_changed_by_list(&delta);
        self.changed.extend(self.slices.apply(delta));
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
        self.services = Indexer::default();
        self.slices = Indexer::default();
    }

    /// A list also affects the Services that it has no object for: their held requests can then fail.
    fn mark_all_changed_by_list<V>(&mut self, delta: &Delta<V>) {
        if matches!(delta, Delta::Replace(_)) {
            self.changed.extend(self.by_service.keys().cloned());
        }
    }

    /// Does nothing until both kinds have been listed. Requests are held until then.
    fn refresh(&self, key: &ServiceName) {
        if !self.services.is_synced() || !self.slices.is_synced() {
            return;
        }

        let upstreams = self.by_service.get(key).into_iter().flatten().filter_map(Weak::upgrade);
        for upstream in upstreams.filter(|upstream| !upstream.is_external()) {
            upstream.update(&resolve(&upstream.service, self.services.get(key).next(), self.slices.get(key)));
        }
    }
}
