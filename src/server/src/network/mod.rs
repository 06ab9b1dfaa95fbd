//! The cluster's network configuration. It is chosen once, and is the same on all servers.
//!
//! ```text
//!  options        the flags, and how they combine with a stored configuration
//!  defaults       CIDRs that do not overlap the host's routes
//!  record         `network.json`, each server's copy
//!  cluster_info   the ConfigMap from which nodes read it
//!  dns_service    the Service that holds the DNS IP
//!  migration      the only way to change it
//! ```

pub mod cluster_info;
mod defaults;
pub mod dns_service;
pub mod migration;
mod options;
pub mod record;

use std::{io, net::IpAddr, path::PathBuf};

use cluster_network::{Backend, ClusterNetwork, Datapath, DualStack};
use ipnet::{IpAdd, IpNet};
use serde::{Deserialize, Serialize};

pub use options::{HostNetwork, NetworkOptions, parse_cluster_cidr, parse_service_cidr};

/// The offset of the cluster DNS IP in the Service CIDR.
const DNS_IP_OFFSET: u32 = 10;
/// The prefix length of a node's IPv6 block.
const NODE_MASK_IPV6: u8 = 64;

/// A complete network configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Serialized", into = "Serialized")]
pub struct Network {
    /// The CIDRs and the backend.
    pub cluster: ClusterNetwork,
    /// The prefix length of the IPv4 blocks that nodes get.
    pub node_mask: u8,
    /// The cluster's DNS domain.
    pub domain: String,
}

/// The reason a network configuration is unusable.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// A CIDR is malformed, reserved or too small.
    #[error("invalid CIDR {cidr:?}: {reason}")]
    InvalidCidr {
        /// The rejected value.
        cidr: String,
        /// The rule that it breaks.
        reason: String,
    },
    /// The options contradict each other.
    #[error("{0}")]
    Conflict(String),
    /// A CIDR from a flag overlaps one of the host's networks.
    #[error("{flag} {cidr} overlaps this host's route to {route}; choose another CIDR, or omit {flag}")]
    OverlapsRoute {
        /// The flag that gave the CIDR.
        flag: &'static str,
        /// The rejected CIDR.
        cidr: IpNet,
        /// The route's destination.
        route: IpNet,
    },
    /// The host's routes cover all private ranges.
    #[error("failed to find a private CIDR that does not overlap this host's routes; use --datapath userspace")]
    NoFreeCidr,
    /// The host's routes could not be read.
    #[error("failed to read this host's routes: {0}")]
    Routes(#[source] io::Error),
    /// The host lacks privileges or kernel support.
    #[error("failed to use the kernel datapath: {0}; fix that, or use --datapath userspace with loopback CIDRs")]
    KernelDatapath(String),
    /// The options differ from the cluster's configuration.
    #[error(
        "the cluster has a different network configuration: {}. Omit the network flags, or change the configuration \
        with `coracle network migrate`",
        current.flags()
    )]
    Changed {
        /// The cluster's configuration.
        current: Box<Network>,
    },
    /// The cluster was migrated without this server.
    #[error(
        "the cluster's network configuration differs from this server's; run `coracle network migrate {}` on this host",
        current.flags()
    )]
    Outdated {
        /// The cluster's configuration.
        current: Box<Network>,
    },
    /// A migration needs `network.json`, and it is missing or unreadable.
    #[error("no network configuration in {}; start the server once, then stop it and retry", .0.display())]
    NotRecorded(PathBuf),
}

impl Network {
    /// The cluster DNS IP.
    pub fn dns_ip(&self) -> IpAddr {
        self.cluster.services.ipv4.network().saturating_add(DNS_IP_OFFSET).into()
    }

    /// The cluster IP of the `kubernetes` Service.
    pub(crate) fn api_ip(&self) -> IpAddr {
        self.cluster.services.ipv4.network().saturating_add(1).into()
    }

    /// The blocks that the first node of a new cluster gets.
    pub(crate) fn first_blocks(&self) -> Option<DualStack> {
        let DualStack { ipv4, ipv6 } = self.cluster.pods;
        let ipv6 = ipv6.and_then(|cidr| cidr.subnets(NODE_MASK_IPV6).ok()?.next());
        Some(DualStack { ipv4: ipv4.subnets(self.node_mask).ok()?.next()?, ipv6 })
    }

    /// The command-line flags that select this configuration.
    pub fn flags(&self) -> String {
        let ClusterNetwork { pods, services, backend } = self.cluster;
        let flags = format!("--cluster-cidr {pods} --service-cidr {services} --cluster-domain {}", self.domain);
        match self.cluster.datapath() {
            Datapath::Kernel => format!("{flags} --network-backend {backend}"),
            Datapath::Userspace => flags,
        }
    }
}

/// A [`Network`] in `network.json` and in a join. For the userspace datapath, it is what all earlier releases wrote.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Serialized {
    cluster_cidr: String,
    node_mask: u8,
    service_cidr: String,
    domain: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    backend: Option<String>,
}

impl From<Network> for Serialized {
    fn from(Network { cluster, node_mask, domain }: Network) -> Self {
        Self {
            cluster_cidr: cluster.pods.to_string(),
            node_mask,
            service_cidr: cluster.services.to_string(),
            domain,
            backend: (cluster.backend != Backend::Auto).then(|| cluster.backend.to_string()),
        }
    }
}

impl TryFrom<Serialized> for Network {
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn try_from(serialized: Serialized) -> Result<Self, Self::Error> {
        let Serialized { cluster_cidr, node_mask, service_cidr, domain, backend } = serialized;
        let cluster = ClusterNetwork {
            pods: options::parse_dual_stack(&cluster_cidr)?,
            services: options::parse_dual_stack(&service_cidr)?,
            backend: backend.as_deref().map(str::parse).transpose()?.unwrap_or_default(),
        };
        Ok(Self { cluster, node_mask, domain })
    }
}

#[cfg(test)]
pub(crate) mod tests;
