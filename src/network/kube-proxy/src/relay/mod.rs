//! Relays connections in userspace.
//!
//! This carries all traffic of the userspace backend. The nftables backend uses it only for connections to loopback, for the
//! activator, and for node ports behind the host's firewall.

mod affinity;
mod balancer;
mod tcp;
mod udp;

use std::{net::IpAddr, sync::Arc, time::Duration};

use cluster_network::{Datapath, DualStack};
use node_peers::Outages;
use runtime_ipc::rpc::{Peer, SharedClient};
use service_traffic::Registry;
use tokio::sync::{Semaphore, watch};

pub use self::{balancer::Balancer, tcp::reset};
use crate::{
    Config, Mesh,
    model::{ClientKind, Endpoint, Locality},
};

/// The node's limit of connections that wait for an endpoint. Further ones are reset, which preserves file descriptors.
const HELD_CONNECTIONS_MAX: usize = 4096;

/// The paths from this node to endpoints.
pub struct Relay {
    node_ip: IpAddr,
    pod_cidrs: DualStack,
    runtime: Option<SharedClient>,
    mesh: Option<Arc<dyn Mesh>>,
    outages: watch::Receiver<Outages>,
    hold_timeout: Duration,
    held: Semaphore,
    traffic: Registry,
}

impl Relay {
    pub fn new(config: &Config) -> Arc<Self> {
        // In the kernel datapath, a handed-off connection would show the guest a loopback client.
        let is_userspace = config.network.datapath() == Datapath::Userspace;
        let runtime_socket = config.runtime_socket.clone().filter(|_| is_userspace);
        Arc::new(Self {
            node_ip: config.node_ip,
            pod_cidrs: config.network.pods,
            runtime: runtime_socket.map(|socket| SharedClient::new(Peer::Runtime, socket)),
            mesh: config.mesh.clone().filter(|_| is_userspace),
            outages: config.outages.clone(),
            hold_timeout: config.hold_timeout,
            held: Semaphore::new(HELD_CONNECTIONS_MAX),
            traffic: config.traffic.clone(),
        })
    }

    pub fn classify(&self, client: IpAddr) -> ClientKind {
        let is_internal = client.is_loopback() || client == self.node_ip || self.pod_cidrs.contains(client);
        if is_internal { ClientKind::Internal } else { ClientKind::External }
    }

    /// The mesh, if `endpoint` is reachable only through it.
    fn mesh_to(&self, endpoint: &Endpoint) -> Option<&dyn Mesh> {
        self.mesh.as_deref().filter(|mesh| endpoint.locality != Locality::ThisNode && mesh.has(endpoint.address.ip()))
    }
}
