//! The Service model that both backends implement. It performs no I/O.
//!
//! [`Model`] consumes watch events and yields the [`Frontend`]s that changed. An event parses only its own object, and then
//! makes one pass over the endpoints of its Service.

mod endpoints;
mod frontend;
mod service;
mod slice;
mod source_ranges;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    mem,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use api_client::{Delta, Indexer};
use cluster_network::Datapath;
use k8s_openapi::{
    api::{core::v1::Service, discovery::v1::EndpointSlice},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::ResourceExt;
use node_peers::Outages;
use service_traffic::Activation;
pub use service_traffic::ServiceName;

pub use frontend::{Action, ClientKind, Endpoint, Frontend, FrontendKey, FrontendKind, Locality};
pub use nftables::Protocol;
use slice::Slice;
pub use source_ranges::SourceRanges;

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// Marks the slices of a headless Service, which only DNS uses.
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";

/// A Service, with its name as the index key.
pub type ServiceEntry = (ServiceName, Arc<Service>);
/// An EndpointSlice, with the name of its Service as the index key.
pub type SliceEntry = (ServiceName, Slice);

pub fn service_entry(service: Arc<Service>) -> Option<ServiceEntry> {
    let name = ServiceName { namespace: service.namespace().unwrap_or_default(), name: service.metadata.name.clone()? };
    Some((name, service))
}

/// Returns `None` for a slice that belongs to no Service or is labelled as headless. Endpoints on `node_name` are local.
pub fn slice_entry(slice: &EndpointSlice, node_name: &str) -> Option<SliceEntry> {
    let name = slice.labels().get(SERVICE_NAME_LABEL).filter(|_| !slice.labels().contains_key(HEADLESS_LABEL))?.clone();
    let service = ServiceName { namespace: slice.namespace().unwrap_or_default(), name };
    Some((service, Slice::new(slice, node_name)))
}

/// Sends a cluster IP and port to a listener on this node. It needs no Service object, and overrides one that exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeLocalEndpoint {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The address that clients connect to. The userspace backend leaves it unbound, for the listener to bind.
    pub service: SocketAddr,
    /// The listener's address.
    pub target: SocketAddr,
}

/// The properties of this node that the model depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalNode {
    pub name: String,
    pub ip: IpAddr,
    /// The Node's InternalIP, if it is not `ip`. An offline node cannot report a new IP.
    pub reported_ip: Option<IpAddr>,
    /// The other IPs under which the built-in load balancer may list this node.
    pub external_ips: Vec<IpAddr>,
    pub zone: Option<String>,
    pub datapath: Datapath,
    pub outages: Outages,
}

/// The proxy that is responsible for a cluster IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterIpOwner {
    ThisProxy,
    /// The Service has the `service-proxy-name` label.
    OtherProxy,
}

/// The new values of everything that changed. `None` is a removal.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub frontends: BTreeMap<FrontendKey, Option<Arc<Frontend>>>,
    pub cluster_ips: BTreeMap<IpAddr, Option<ClusterIpOwner>>,
    pub activations: BTreeMap<ServiceName, Option<Activation>>,
}

/// Orders the frontends that have the same key. Within a kind, the oldest Service wins.
type Priority = (FrontendKind, Option<Time>, ServiceName);

/// The entries that one Service has in the model.
struct Claims {
    frontends: Vec<(FrontendKey, Priority)>,
    cluster_ips: Vec<IpAddr>,
    activation: Activation,
}

/// The frontends of all Services.
pub struct Model {
    node: LocalNode,
    services: Indexer<ServiceName, Arc<Service>>,
    slices: Indexer<ServiceName, Slice>,
    /// The Services whose status still has a drain that has timed out.
    expired_drains: BTreeSet<ServiceName>,
    dirty: BTreeSet<ServiceName>,
    claims: HashMap<ServiceName, Claims>,
    frontends: Contested<FrontendKey, Priority, Arc<Frontend>>,
    cluster_ips: Contested<IpAddr, ServiceName, ClusterIpOwner>,
}

impl Model {
    pub fn new(node: LocalNode, node_local: &[NodeLocalEndpoint]) -> Self {
        let mut model = Self {
            node,
            services: Indexer::default(),
            slices: Indexer::default(),
            expired_drains: BTreeSet::new(),
            dirty: BTreeSet::new(),
            claims: HashMap::new(),
            frontends: Contested::default(),
            cluster_ips: Contested::default(),
        };

        for frontend in node_local.iter().map(node_local_frontend) {
            model.cluster_ips.claim(frontend.key.address.ip(), ServiceName::default(), ClusterIpOwner::ThisProxy);
            model.frontends.claim(frontend.key, (frontend.kind, None, ServiceName::default()), Arc::new(frontend));
        }
        model
    }

    pub fn apply_service(&mut self, delta: Delta<ServiceEntry>) {
        self.dirty.extend(self.services.apply(delta));
    }

    pub fn apply_slice(&mut self, delta: Delta<SliceEntry>) {
        self.dirty.extend(self.slices.apply(delta));
    }

    /// Treats the Service's current drain as ended.
    pub fn expire_drain(&mut self, name: ServiceName) {
        self.dirty.insert(name.clone());
        self.expired_drains.insert(name);
    }

    pub fn set_zone(&mut self, zone: Option<String>) {
        if self.node.zone != zone {
            self.node.zone = zone;
            self.dirty.extend(self.services.index_keys().cloned());
        }
    }

    pub fn set_reported_ip(&mut self, ip: Option<IpAddr>) {
        let outdated = ip.filter(|ip| *ip != self.node.ip);
        if self.node.reported_ip != outdated {
            self.node.reported_ip = outdated;
            self.dirty.extend(self.services.index_keys().cloned());
        }
    }

    pub fn set_external_ips(&mut self, ips: &[IpAddr]) {
        if self.node.external_ips != ips {
            self.node.external_ips = ips.to_vec();
            self.dirty.extend(self.services.index_keys().cloned());
        }
    }

    pub fn set_outages(&mut self, outages: Outages) {
        self.node.outages = outages;
        self.dirty.extend(self.services.index_keys().cloned());
    }

    /// Returns the changes since the last call, or `None` until both kinds have been listed. Acting on a partial list would
    /// interrupt Services whose rules survived a restart of the agent.
    pub fn take_changes(&mut self) -> Option<Changes> {
        if !self.services.is_synced() || !self.slices.is_synced() {
            return None;
        }

        let mut activations = BTreeMap::new();
        for name in mem::take(&mut self.dirty) {
            let previous = self.release_claims(&name);
            let activation = self.activation(&name);
            if activation != previous {
                activations.insert(name.clone(), activation);
            }
            self.make_claims(name, activation.unwrap_or_default());
        }

        Some(Changes {
            frontends: self.frontends.take_changes(),
            cluster_ips: self.cluster_ips.take_changes(),
            activations,
        })
    }

    /// A LoadBalancer Service with this port, whether or not it has been assigned to this node. Scans all Services.
    pub fn load_balancer_with_port(&self, protocol: Protocol, port: u16) -> Option<&Service> {
        let services = self.services.index_keys().flat_map(|name| self.services.get(name));
        let matching = services.filter(|one| service::load_balancer_ports(one).any(|own| own == (protocol, port)));
        matching.min_by_key(|service| &service.metadata.creation_timestamp).map(Arc::as_ref)
    }

    /// The frontends that receive the Service's TCP connections.
    pub fn tcp_frontends(&self, name: &ServiceName) -> Vec<Arc<Frontend>> {
        let keys: BTreeSet<_> =
            self.claims.get(name).iter().flat_map(|claims| &claims.frontends).map(|claim| claim.0).collect();
        let frontends =
            keys.iter().filter(|key| key.protocol == Protocol::Tcp).filter_map(|key| self.frontends.get(key));
        frontends
            .filter(|one| one.service == *name && !matches!(one.kind, FrontendKind::HealthCheck { .. }))
            .cloned()
            .collect()
    }

    /// `None` if the Service does not exist.
    fn activation(&mut self, name: &ServiceName) -> Option<Activation> {
        let activation = self.services.get(name).next().map(|service| Activation::of(service));
        if activation != Some(Activation::Draining) {
            self.expired_drains.remove(name);
        }
        if self.expired_drains.contains(name) { Some(Activation::Enabled) } else { activation }
    }

    /// Returns the activation that the claims were made with.
    fn release_claims(&mut self, name: &ServiceName) -> Option<Activation> {
        let claims = self.claims.remove(name)?;
        claims.frontends.iter().for_each(|(key, priority)| self.frontends.release(*key, priority));
        claims.cluster_ips.iter().for_each(|ip| self.cluster_ips.release(*ip, name));
        Some(claims.activation)
    }

    fn make_claims(&mut self, name: ServiceName, activation: Activation) {
        let Some(service) = self.services.get(&name).next() else { return };
        let mut slices: Vec<_> = self.slices.get(&name).collect();
        // Pod IPs are mostly assigned in order, so this nearly sorts the endpoints.
        slices.sort_by_key(|slice| slice.endpoints.first().map(|endpoint| endpoint.ip));
        let mut claims = Claims { frontends: Vec::new(), cluster_ips: service::cluster_ips(service), activation };

        let owner = if service::is_delegated(service) { ClusterIpOwner::OtherProxy } else { ClusterIpOwner::ThisProxy };
        claims.cluster_ips.iter().for_each(|ip| self.cluster_ips.claim(*ip, name.clone(), owner));

        for frontend in service::frontends(service, &slices, &self.node, activation) {
            let priority = (frontend.kind, service.metadata.creation_timestamp.clone(), name.clone());
            claims.frontends.push((frontend.key, priority.clone()));
            self.frontends.claim(frontend.key, priority, Arc::new(frontend));
        }
        self.claims.insert(name, claims);
    }
}

fn node_local_frontend(endpoint: &NodeLocalEndpoint) -> Frontend {
    Frontend {
        key: FrontendKey { protocol: endpoint.protocol, address: endpoint.service },
        kind: FrontendKind::NodeLocal,
        service: ServiceName::default(),
        service_uid: None,
        service_port: endpoint.service.port(),
        internal: Action::Forward([Endpoint { address: endpoint.target, locality: Locality::ThisNode }].into()),
        external: None,
        serving: [endpoint.target].into(),
        affinity: None,
        source_ranges: SourceRanges::default(),
        honors_firewall: false,
    }
}

/// A map in which several owners may claim a key. The claim with the lowest priority value is in effect.
struct Contested<K, P, V> {
    /// Sorted by priority.
    claims: BTreeMap<K, Vec<(P, V)>>,
    /// For each key modified since the last `take_changes`, the value that was then in effect.
    previous: BTreeMap<K, Option<V>>,
}

impl<K, P, V> Default for Contested<K, P, V> {
    fn default() -> Self {
        Self { claims: BTreeMap::new(), previous: BTreeMap::new() }
    }
}

impl<K: Ord + Copy, P: Ord, V: Clone + PartialEq> Contested<K, P, V> {
    fn claim(&mut self, key: K, priority: P, value: V) {
        self.remember(key);
        let claims = self.claims.entry(key).or_insert_with(|| Vec::with_capacity(1));
        claims.insert(claims.partition_point(|(other, _)| *other <= priority), (priority, value));
    }

    fn release(&mut self, key: K, priority: &P) {
        self.remember(key);
        let Some(claims) = self.claims.get_mut(&key) else { return };
        claims.retain(|(other, _)| other != priority);
        if claims.is_empty() {
            self.claims.remove(&key);
        }
    }

    fn take_changes(&mut self) -> BTreeMap<K, Option<V>> {
        let changed = mem::take(&mut self.previous).into_iter().filter(|(key, old)| self.get(key) != old.as_ref());
        changed.map(|(key, _)| (key, self.get(&key).cloned())).collect()
    }

    fn get(&self, key: &K) -> Option<&V> {
        self.claims.get(key)?.first().map(|(_, value)| value)
    }

    fn remember(&mut self, key: K) {
        let value = self.get(&key).cloned();
        self.previous.entry(key).or_insert(value);
    }
}
