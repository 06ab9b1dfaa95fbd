//! The Service proxy: one model of Services, with a backend for each datapath.
//!
//! ```text
//!   Services, EndpointSlices ─► model ─► changed frontends ─┬─► listeners ─► relay     userspace datapath; ports of the node
//!                                                           └─► kernel ─► nftables     kernel datapath
//!                                                                  └─► activator ─► relay
//! ```
//!
//! A *frontend* is one address of a Service port: a cluster IP, a node port, a load balancer IP or an external IP. The model
//! follows kube-proxy's nftables mode, with one addition: while a Service has no usable endpoint but one is starting, TCP
//! connections are held instead of rejected. So are those of a Service that is [scaled to zero](service_traffic).
//!
//! Endpoints on [unreachable nodes](node_peers) are left out, unless a Service has no others.
//!
//! For LoadBalancer Services, each node advertises the ports that it can serve in an annotation ([`apimachinery::load_balancer`]),
//! and the `servicelb` controller adds the node to the Service's status.

#![forbid(unsafe_code)]

mod activations;
mod connections;
mod health_check;
mod host_ports;
mod kernel;
mod listeners;
mod mesh;
mod metrics;
mod model;
mod nodes;
mod proxy;
mod relay;
#[cfg(test)]
mod tests;
mod watches;

use std::{net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use api_client::ClusterWatches;
use apimachinery::load_balancer::Offer;
use cluster_network::{ClusterNetwork, Problems, exposed_ports::ExposedPorts};
use component_base::{Tasks, metrics::Metrics};
use futures::StreamExt;
use kube::Client;
use tokio::sync::watch;

use crate::proxy::Proxy;
pub use crate::{
    mesh::{DatagramSink, Mesh, MeshStream, UdpFlow},
    model::{NodeLocalEndpoint, Protocol},
};

/// The configuration of one node's proxy.
#[derive(Clone)]
pub struct Config {
    /// Endpoints with this `nodeName` are local.
    pub node_name: String,
    /// The address of the built-in load balancer and, in the userspace datapath, of node ports.
    pub node_ip: IpAddr,
    /// The ExternalIPs under which the built-in load balancer lists this node. The Node's replace them once it is known.
    pub external_ips: Vec<IpAddr>,
    /// Selects the backend, and identifies Pod clients.
    pub network: ClusterNetwork,
    /// The cluster IP addresses that listeners on this node serve.
    pub node_local: Vec<NodeLocalEndpoint>,
    /// The ports on which the node can be a load balancer. The proxy excludes those that it fails to bind.
    pub offer: watch::Sender<Offer>,
    /// Receives the ports that the kernel datapath opens to all clients.
    pub exposed_ports: watch::Sender<ExposedPorts>,
    /// Whether the host's firewall has input rules. The node ports that must honour them are relayed then, instead of translated.
    pub has_input_rules: watch::Receiver<bool>,
    /// Receives port conflicts and failed commits.
    pub problems: Problems,
    /// Whether the cluster has any NetworkPolicy. The activator would bypass it, and is disabled then.
    pub has_policies: watch::Receiver<bool>,
    /// The runtime's socket, to which the userspace datapath hands off connections. Without it, every connection is copied.
    pub runtime_socket: Option<PathBuf>,
    /// The userspace datapath's transport to Pods on other hosts.
    pub mesh: Option<Arc<dyn Mesh>>,
    /// The IPs behind unreachable nodes.
    pub outages: watch::Receiver<node_peers::Outages>,
    /// How long a connection waits for a starting endpoint.
    pub hold_timeout: Duration,
    /// Receives the activation of Services, demand for them, and the source of their connection counts.
    pub traffic: service_traffic::Registry,
    /// The registry for the proxy's metrics.
    pub metrics: Metrics,
}

/// Runs the proxy until `tasks` stops. Its nftables table, `coracle-proxy`, stays in place afterwards.
pub fn spawn(config: &Config, client: &Client, shared: &ClusterWatches, tasks: &Tasks) {
    let proxy = Proxy::new(config);
    let events = watches::start(config, client, shared, proxy.metrics());

    // Ending the stream lets a commit finish, so that it cannot race with a teardown.
    let events = events.take_until(tasks.stopping().cancelled_owned()).boxed();
    tasks.spawn_graceful("kube-proxy", proxy.run(events));
}
