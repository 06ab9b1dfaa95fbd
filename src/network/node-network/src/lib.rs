//! The host side of the kernel datapath: forwarding, masquerading and routes between nodes.
//!
//! [`start`] runs one level-triggered reconciler. It compares a snapshot of the host with the state that the cluster's
//! Nodes require, and applies the difference whenever a Node, a link, an address, a route, a sysctl or its nftables
//! table changes. A second task keeps Pod traffic flowing through the host's firewall, and reports the Services that
//! bypass it.
//!
//! All state is in the kernel and recognizable as Coracle's. A restarted agent therefore adopts it without interrupting
//! traffic, and [`teardown`] needs no records.

#![forbid(unsafe_code)]

mod addresses;
mod conntrack;
mod discovery;
mod error;
mod events;
mod firewall;
mod forwarding;
pub mod kernel_features;
mod links;
mod lock;
mod nodes;
mod plan;
mod reconciler;
mod report;
mod requests;
mod rules;
mod snapshot;
mod teardown;
#[cfg(test)]
mod tests;
mod virtual_ip;

use std::{collections::BTreeSet, net::IpAddr};

use api_client::SharedWatch;
use cluster_network::{ClusterNetwork, Problems, exposed_ports::ExposedPorts};
use component_base::{Tasks, blocking};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use tokio::sync::watch;

use crate::kernel_features::{FeatureError, Purpose};

pub use addresses::{AddressEvents, HostAddress, HostAddresses};
pub use discovery::{NodeIps, host_routes, pod_mtu, routers};
pub use error::Error;
pub use firewall::firewall_problems;
pub use teardown::teardown;

/// The settings of a node.
#[derive(Debug, Clone)]
pub struct Config {
    /// The name of the node's own Node.
    pub node_name: String,
    /// The Node's `InternalIP`. The fallback of a host without a network, or an IP in the Pod CIDR, is added to the
    /// host.
    pub node_ip: IpAddr,
    /// The cluster's CIDRs and backend.
    pub network: ClusterNetwork,
    /// Whether CNI plugins or an external runtime connect the Pods. Their routes then take the place of Coracle's.
    pub has_external_cni: bool,
    /// Whether a cloud provider routes the other nodes' blocks, and owns the `NetworkUnavailable` condition.
    pub has_cloud_routes: bool,
    /// The CIDRs of the ServiceCIDRs that were added to the cluster's own. `None` until they have been listed.
    pub added_service_cidrs: watch::Receiver<Option<BTreeSet<IpNet>>>,
    /// The ports that the Service proxy has opened.
    pub exposed_ports: watch::Receiver<ExposedPorts>,
    /// Receives whether the host's firewall may have input rules.
    pub has_input_rules: watch::Sender<bool>,
}

/// Sets up the host, and keeps it in line with the cluster until `tasks` stop. The host's state then stays in place.
///
/// On return, [`LINK_LOCAL_IPV4`](cluster_network::node::LINK_LOCAL_IPV4) can be bound. This does not wait for the API
/// server.
///
/// # Errors
/// Fails without root, if the kernel rejects the node's table or link, or if another agent uses this network namespace.
/// Lesser faults are recorded in `problems`, including a missing kernel feature that leaves a part of the datapath
/// working.
pub async fn start(config: Config, nodes: SharedWatch<Node>, problems: Problems, tasks: &Tasks) -> Result<(), Error> {
    nftables::table_names().map_err(Error::Preflight)?;
    let lock = lock::Lock::acquire()?;

    let (sender, topology) = watch::channel(None);
    let mut reconciler = reconciler::Reconciler::new(config.clone(), topology, problems.clone())?;
    let purposes = Purpose::required(&config.network, config.has_external_cni);
    if let Err(error) = reconciler.reconcile().await {
        return Err(match blocking::run(move || kernel_features::check(&purposes)).await {
            Err(missing @ FeatureError::Missing(_)) => Error::Kernel { missing, source: error.into() },
            _ => error,
        });
    }
    tasks.spawn("kernel-features", kernel_features::report(purposes, problems.clone()));
    blocking::run(conntrack::configure).await;
    let mut firewall = firewall::Firewall::new(config.clone(), problems)?;
    firewall.reconcile().await;

    // Neither task is cancelled during a change, which could otherwise outlast the lock and race with a teardown.
    let stopping = tasks.stopping();
    tasks.spawn("node-network-nodes", nodes::watch(nodes, config, sender));
    tasks.spawn_graceful("node-network", async move {
        tokio::join!(reconciler.run(stopping.cancelled()), firewall.run(stopping.cancelled()));
        drop(lock);
    });
    Ok(())
}
