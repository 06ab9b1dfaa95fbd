//! A node's view of the other nodes: their addresses, and whether it can reach them.
//!
//! ```text
//!   traffic without a response ─┐                                  ┌─► Outages ─► Service proxy, ingress proxy
//!   the controller's challenge ─┴─► monitor ─► detector (per peer) ─┴─► PeerReport ─► the node's Lease
//! ```
//!
//! After its first response, a peer is probed only when traffic to it gets none or its neighbour entry is lost, so neither an
//! idle nor a busy link carries probes.
//! None of this needs the API server. See [`api_client::failure_detection`] for the control plane's part.

#![forbid(unsafe_code)]

mod detector;
mod monitor;
mod neighbours;
mod node_table;
mod node_watch;
mod outages;
mod probe;
mod unanswered_packets;

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

pub use api_client::failure_detection::Outage;
use api_client::{SharedWatch, failure_detection::PeerReport};
use cluster_network::{ClusterNetwork, Datapath, Problems};
use component_base::Tasks;
use k8s_openapi::api::core::v1::Node;
use tokio::sync::watch;

use crate::monitor::Monitor;
pub use crate::{
    node_table::{NodeInfo, NodeTable},
    outages::Outages,
};

/// Traffic that has had no response for this long is a reason to [suspect](Peers::suspect) its destination.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);

/// The settings of a node.
pub struct Config {
    /// The watch of all Nodes.
    pub nodes: SharedWatch<Node>,
    /// The name of this node.
    pub node_name: String,
    /// The cluster's CIDRs and backend.
    pub network: ClusterNetwork,
    /// Whether CNI plugins or an external runtime connect the Pods.
    pub has_external_cni: bool,
    /// Whether to probe peers. Otherwise all count as reachable.
    pub checks_health: bool,
    /// Receives set-up failures.
    pub problems: Problems,
}

/// A handle to the node's peers. The default has none.
#[derive(Clone, Default)]
pub struct Peers {
    state: Arc<State>,
    monitor: Option<Arc<Monitor>>,
}

#[derive(Default)]
struct State {
    nodes: watch::Sender<Arc<NodeTable>>,
    outages: watch::Sender<Outages>,
    /// Spares every request of a healthy cluster the channel's lock.
    has_outages: AtomicBool,
    report: watch::Sender<PeerReport>,
}

impl State {
    fn set_outages(&self, outages: Outages) {
        self.has_outages.store(!outages.is_empty(), Ordering::Relaxed);
        self.outages.send_if_modified(|current| std::mem::replace(current, outages) != *current);
    }
}

impl Peers {
    /// Watches the Nodes, and checks their health, until `tasks` stops.
    pub fn start(config: Config, tasks: &Tasks) -> Self {
        let Config { nodes, node_name, network, has_external_cni, checks_health, problems } = config;
        let state = Arc::new(State::default());
        tasks.spawn("peer-nodes", node_watch::run(nodes, state.nodes.clone()));

        let monitor = checks_health.then(|| Monitor::start(node_name, network, has_external_cni, state.clone(), tasks));
        let peers = Self { state, monitor };
        if checks_health && network.datapath() == Datapath::Kernel {
            let task = unanswered_packets::run(peers.clone(), network.pods, problems, tasks.stopping());
            tasks.spawn_graceful("peer-traffic", task);
        }
        peers
    }

    /// Subscribes to all Nodes, including this one. The current table counts as a change.
    pub fn nodes(&self) -> watch::Receiver<Arc<NodeTable>> {
        let mut nodes = self.state.nodes.subscribe();
        nodes.mark_changed();
        nodes
    }

    /// Probes the node that has the Pod IP `ip`.
    pub fn suspect(&self, ip: IpAddr) {
        let owner = self.state.nodes.borrow().owner(ip).cloned();
        if let Some(owner) = owner {
            self.suspect_node(&owner.name);
        }
    }

    /// Probes the node `name`.
    pub fn suspect_node(&self, name: &str) {
        if let Some(monitor) = &self.monitor {
            monitor.suspect(name);
        }
    }

    /// The outage of the node that has `ip`, if any.
    pub fn outage(&self, ip: IpAddr) -> Option<Outage> {
        self.state.has_outages.load(Ordering::Relaxed).then(|| self.state.outages.borrow().of(ip))?
    }

    /// Subscribes to the outages.
    pub fn outages(&self) -> watch::Receiver<Outages> {
        self.state.outages.subscribe()
    }

    /// Subscribes to the report for the node's Lease, unless health checks are off. A challenge of this node notifies the receiver
    /// too, and must be refuted by a renewal.
    pub fn report(&self) -> Option<watch::Receiver<PeerReport>> {
        self.monitor.as_ref().map(|_| self.state.report.subscribe())
    }
}
