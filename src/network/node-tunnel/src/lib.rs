//! The mutual TLS tunnel between nodes.
//!
//! Every tunnel connection is an HTTPS connection to a peer's kubelet port, authenticated at both ends by the node certificates. The
//! kubelet identifies the caller and passes the request to [`Tunnel::serve`]. The payload depends on the datapath:
//!
//! | Datapath | Module | Payload |
//! |---|---|---|
//! | Userspace | `userspace` | One HTTP/2 stream per TCP connection or UDP flow |
//! | Kernel, with [`Backend::Tls`] | `kernel` | IP packets from a TUN device |

mod capsule;
mod dial;
mod kernel;
mod send_queue;
mod server;
mod userspace;

use std::sync::Arc;

use cluster_network::{Backend, ClusterNetwork, Datapath, Problems};
use component_base::Tasks;
use node_peers::{NodeTable, Peers};
use runtime_ipc::rpc;
use rustls::ClientConfig;
use tokio::sync::watch;

use crate::{dial::Dialer, kernel::PacketTunnel};
pub use crate::{
    server::Caller,
    userspace::{StreamTunnel, UdpSender},
};

/// The tunnel's configuration.
pub struct Config {
    /// The other nodes.
    pub peers: Peers,
    /// The name of this node.
    pub node_name: String,
    /// The cluster's CIDRs and backend.
    pub network: ClusterNetwork,
    /// Trusts the cluster CA and presents the node's current client certificate.
    pub tls: Arc<ClientConfig>,
    /// The agent's socket, on which to serve [`runtime_ipc::mesh`]. `None` if it could not be opened.
    pub guest_socket: Option<rpc::Server>,
    /// Receives unreachable peers and set-up failures.
    pub problems: Problems,
}

/// A node's end of the tunnel.
pub struct Tunnel {
    datapath: Datapath,
    streams: Arc<StreamTunnel>,
    /// `None` unless the kernel datapath uses the TLS backend.
    packets: Option<Arc<PacketTunnel>>,
    tasks: Tasks,
}

/// The state that both datapaths use.
#[derive(Clone)]
struct Context {
    node_name: String,
    nodes: watch::Receiver<Arc<NodeTable>>,
    peers: Peers,
    dialer: Dialer,
    problems: Problems,
    tasks: Tasks,
}

impl Context {
    fn nodes(&self) -> Arc<NodeTable> {
        self.nodes.borrow().clone()
    }
}

impl Tunnel {
    /// Starts the tunnel, which runs until `tasks` stops. Failures are retried, and reported to [`Config::problems`].
    pub fn start(config: Config, tasks: &Tasks) -> Arc<Self> {
        let Config { peers, node_name, network, tls, guest_socket, problems } = config;
        let dialer = Dialer::new(&tls);
        let context = Context { node_name, nodes: peers.nodes(), peers, dialer, problems, tasks: tasks.clone() };

        let datapath = network.datapath();
        let streams = StreamTunnel::new(context.clone());
        let mut packets = None;
        match (datapath, network.backend) {
            (Datapath::Userspace, _) => streams.start(guest_socket),
            (Datapath::Kernel, Backend::Tls) => packets = Some(PacketTunnel::start(context, network)),
            (Datapath::Kernel, Backend::Auto | Backend::Vxlan) => kernel::delete_unused_device(),
        }

        Arc::new(Self { datapath, streams, packets, tasks: tasks.clone() })
    }

    /// The interface for the userspace service proxy.
    pub fn streams(&self) -> Arc<StreamTunnel> {
        self.streams.clone()
    }
}
