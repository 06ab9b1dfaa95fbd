//! The built-in controllers, equivalent to kube-controller-manager.
//!
//! Each controller has its own module, with the I/O in `mod.rs` and the decisions in pure functions in `plan.rs`. It is
//! an API client with its own identity. It reads from shared informers ([`framework::Informers`]), takes keys from a
//! work queue ([`framework::Queue`]) and writes through [`framework::CachedApi`].
//!
//! Write responses enter the informer cache immediately. A controller therefore never sees a cache older than its own
//! writes and never creates an object twice. There is no periodic resync: timers are used only for deadlines, schedules
//! and backoff.

#![forbid(unsafe_code)]

mod attachdetach;
mod bootstrapsigner;
mod bootstraptoken;
mod certificates;
mod clusterroleaggregation;
mod cronjob;
mod daemonset;
mod deployment;
mod devicetainteviction;
mod disruption;
mod endpoints;
mod endpointslice;
mod endpointslicemirroring;
mod ephemeralvolume;
pub mod framework;
mod garbagecollector;
mod hash;
mod history;
mod inventory;
mod job;
mod localvolume;
mod missing_nodes;
mod namespace;
mod nodeipam;
mod nodelifecycle;
mod nodes;
mod persistentvolume;
mod pod_control;
mod podautoscaler;
mod podgc;
pub mod pods;
mod preconditions;
mod pvcprotection;
mod pvprotection;
mod replicaset;
mod resourceclaim;
mod resourcequota;
mod revisions;
mod rootcacertpublisher;
mod serviceaccount;
mod serviceaccounttoken;
mod servicecidr;
mod servicelb;
mod spinapp;
mod statefulset;
mod tainteviction;
mod ttl;
mod ttlafterfinished;
mod vacprotection;

use std::{net::SocketAddr, sync::Arc};

use cluster_network::ClusterNetwork;
use component_base::{SharedClock, SharedEntropy, Tasks};

use crate::framework::{Clients, Context};
pub use crate::{
    certificates::{CertificateSigner, SignError},
    nodeipam::PodRange,
    nodelifecycle::NodeGracePeriods,
};

/// Configuration of the controller manager.
#[derive(Clone)]
pub struct Config {
    /// Builds the controllers' API clients.
    pub clients: Clients,
    /// Source of wall-clock time.
    pub clock: SharedClock,
    /// Source of randomness.
    pub entropy: SharedEntropy,
    /// Receives the metrics of the work queues.
    pub metrics: framework::WorkqueueMetrics,
    /// PEM certificate of the API server's CA, published in each namespace as `kube-root-ca.crt`.
    pub root_ca: String,
    /// The cluster's CIDRs, which added ServiceCIDRs must be compatible with.
    pub network: ClusterNetwork,
    /// The cluster CIDR from which node Pod CIDRs are allocated. `None` disables the node IPAM controller.
    pub pod_range: Option<PodRange>,
    /// Signs approved CSRs. `None` disables the CSR controllers.
    pub signer: Option<Arc<dyn CertificateSigner>>,
    /// The timeouts after which a node counts as failed.
    pub node_grace_periods: NodeGracePeriods,
    /// The virtual IP for LoadBalancer Services, with the port that the API occupies on it.
    pub virtual_ip: Option<SocketAddr>,
    /// The memory of this server's host, if it is known.
    pub memory_bytes: Option<u64>,
}

/// Starts all controllers. They run until `tasks` is stopped.
pub async fn run(config: Config, tasks: &Tasks) {
    let Config { network, pod_range, node_grace_periods, virtual_ip, memory_bytes, .. } = config;
    let signer = config.signer.clone();
    let context = Context::new(config, tasks);
    let rebalancer = replicaset::start(&context);
    deployment::start(&context);
    statefulset::start(&context);
    daemonset::start(&context);
    job::start(&context);
    cronjob::start(&context);
    serviceaccount::start(&context);
    rootcacertpublisher::start(&context);
    endpoints::start(&context);
    endpointslice::start(&context);
    endpointslicemirroring::start(&context);
    nodelifecycle::start(&context, node_grace_periods, rebalancer);
    tainteviction::start(&context);

    let inventory = inventory::Inventory::start(&context);
    garbagecollector::start(&context, &inventory);
    spinapp::start(&context, &inventory);
    namespace::start(&context, &inventory);
    bootstraptoken::start(&context);
    bootstrapsigner::start(&context);
    serviceaccounttoken::start(&context);
    persistentvolume::start(&context);
    attachdetach::start(&context);
    localvolume::start(&context);
    ephemeralvolume::start(&context);
    pvcprotection::start(&context);
    pvprotection::start(&context);
    clusterroleaggregation::start(&context);
    ttl::start(&context);
    resourcequota::start(&context, &inventory);
    podgc::start(&context, memory_bytes);
    ttlafterfinished::start(&context);
    disruption::start(&context, &inventory);
    podautoscaler::start(&context, &inventory);
    resourceclaim::start(&context);
    devicetainteviction::start(&context);
    servicecidr::start(&context, network);
    servicelb::start(&context, virtual_ip);
    vacprotection::start(&context);
    if let Some(range) = pod_range {
        nodeipam::start(&context, range);
    }
    if let Some(signer) = signer {
        certificates::start(&context, signer);
    }
}
