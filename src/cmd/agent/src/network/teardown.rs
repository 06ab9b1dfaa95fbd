//! Undoes the changes that a stopped node has made to the host's network, unless another node depends on them.

use std::{
    fs, io,
    net::UdpSocket,
    path::{Path, PathBuf},
};

use cluster_network::{
    ClusterNetwork, Datapath,
    node::{POD_LINK_PREFIX, WASM_LINK},
};
use cni::kernel::WasmNamespace;
use fs_utils::data_dir;
use ipnet::{IpNet, Ipv4Net};

use crate::{Identity, identity::ClusterInfo};

const DNS_PORT: u16 = 53;

/// A failure of [`HostNetwork::teardown`].
#[derive(Debug, thiserror::Error)]
pub enum TeardownError {
    /// The kernel datapath cannot be removed.
    #[error(transparent)]
    Kernel(#[from] node_network::Error),
    /// A link cannot be read, or a route cannot be deleted.
    #[error(transparent)]
    Netlink(#[from] cni::NetworkError),
    /// The links cannot be listed.
    #[error("failed to list the host's links: {0}")]
    Links(#[from] io::Error),
}

/// The part of the host's network that one node has set up.
#[derive(Debug)]
pub struct HostNetwork {
    runtime_root: PathBuf,
    cluster: ClusterInfo,
    network: ClusterNetwork,
    /// The CIDRs that the userspace datapath has made local.
    local_routes: Vec<Ipv4Net>,
}

impl HostNetwork {
    /// Reads the network configuration of the node in `data_dir`, whose Pod IPs are in `blocks`. Returns `None` if the node
    /// does not change the host's network.
    pub fn of(data_dir: &Path, blocks: &[IpNet]) -> Option<Self> {
        let cluster = ClusterInfo::load(&Identity::cluster_info_file(data_dir)).ok()??;
        let network = cluster.network().ok()?;

        let blocks = blocks.iter().filter_map(|block| if let IpNet::V4(block) = block { Some(*block) } else { None });
        let local_routes: Vec<_> =
            blocks.chain([network.services.ipv4]).filter(|cidr| !cidr.addr().is_loopback()).collect();
        let changes_host = network.datapath() == Datapath::Kernel || !local_routes.is_empty();
        changes_host.then(|| Self { runtime_root: data_dir.join(data_dir::RUNTIME), cluster, network, local_routes })
    }

    /// Removes the links, routes and rules. The node's agent, runtime and Pods must have stopped. Returns `false`, and
    /// changes nothing, if another node uses them.
    ///
    /// # Errors
    /// Fails without root, or if the kernel rejects a request. It can be repeated.
    pub async fn teardown(&self) -> Result<bool, TeardownError> {
        if self.network.datapath() == Datapath::Userspace {
            // A running node with the same CIDRs serves DNS there.
            let dns = UdpSocket::bind((self.cluster.dns, cni::listen_port(DNS_PORT)));
            if dns.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
                return Ok(false);
            }
            self.local_routes.iter().copied().try_for_each(cni::userspace::delete_local_route)?;
            return Ok(true);
        }

        if self.has_foreign_pods()? {
            return Ok(false);
        }
        match node_network::teardown().await {
            Ok(()) => Ok(true),
            Err(node_network::Error::AlreadyRunning) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether another node's Pods are connected. They keep running while their agent is stopped.
    fn has_foreign_pods(&self) -> Result<bool, TeardownError> {
        let is_own = |owner: &String| fs::canonicalize(owner).ok() == fs::canonicalize(&self.runtime_root).ok();
        if WasmNamespace::current_owner()?.is_some_and(|owner| !is_own(&owner)) {
            return Ok(true);
        }

        let links = fs::read_to_string("/proc/thread-self/net/dev")?;
        let mut names = links.lines().filter_map(|line| Some(line.split_once(':')?.0.trim()));
        Ok(names.any(|name| name.starts_with(POD_LINK_PREFIX) && name != WASM_LINK))
    }
}
