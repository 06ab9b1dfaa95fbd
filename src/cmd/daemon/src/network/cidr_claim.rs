//! Keeps clusters of the userspace datapath on one host from using the same IPs.
//!
//! Their Pod and Service IPs are local to the network namespace, so one cluster's listeners would receive the other's traffic. Each
//! node publishes its CIDRs in the name of an abstract socket, which all users can list and which is released when the process exits.
//! Nodes of the same cluster may share a host, and are recognized by its CA.

use std::{
    fs,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
};

use ::agent::AgentError;
use cluster_network::{ClusterNetwork, Datapath};
use ipnet::Ipv4Net;
use sha2::{Digest, Sha256};

use crate::DaemonError;

/// A socket's name is this prefix and `CA,PODS,SERVICES,NONCE`. Nodes of other releases read it.
const PREFIX: &str = "coracle/cidrs/";

/// A running node's claim to its cluster's CIDRs. It is empty in the kernel datapath, which admits only one node per host.
pub struct CidrClaim {
    _socket: Option<UnixDatagram>,
}

/// The claim of another process, or of this one.
pub struct Published {
    ca: String,
    cidrs: [Ipv4Net; 2],
}

impl CidrClaim {
    /// Fails if a node of another cluster has claimed an overlapping CIDR.
    pub fn acquire(config: &::agent::Config) -> Result<Self, DaemonError> {
        let cas = config.identity.known_cluster_cas().map_err(AgentError::from)?;
        let cas: Vec<_> = cas.iter().map(|ca| hex::encode(&Sha256::digest(ca)[..8])).collect();
        Self::acquire_as(&cas, &config.network, &config.entropy.suffix(8))
    }

    fn acquire_as(cas: &[String], network: &ClusterNetwork, nonce: &str) -> Result<Self, DaemonError> {
        let Some(ca) = cas.first().filter(|_| network.datapath() == Datapath::Userspace) else {
            return Ok(Self { _socket: None });
        };

        // The claim precedes the check, so that two nodes that start together cannot both pass.
        let name = format!("{PREFIX}{ca},{},{},{nonce}", network.pods.ipv4, network.services.ipv4);
        let socket = SocketAddr::from_abstract_name(name).and_then(|name| UnixDatagram::bind_addr(&name));
        if let Err(error) = &socket {
            tracing::warn!(%error, "failed to publish the cluster's CIDRs to other clusters on this host");
        }

        let mut others = published();
        others.retain(|other| !cas.contains(&other.ca));
        check(network, &others)?;
        Ok(Self { _socket: socket.ok() })
    }
}

/// Lists the claims in this network namespace, or none if `/proc` hides them.
pub fn published() -> Vec<Published> {
    let parse = |line: &str| {
        let mut fields = line.split_once(" @")?.1.strip_prefix(PREFIX)?.split(',');
        let ca = fields.next()?.to_owned();
        Some(Published { ca, cidrs: [fields.next()?.parse().ok()?, fields.next()?.parse().ok()?] })
    };
    let sockets = fs::read("/proc/thread-self/net/unix").unwrap_or_default();
    String::from_utf8_lossy(&sockets).lines().filter_map(parse).collect()
}

/// Fails if a CIDR of `network` overlaps one of `others`.
pub fn check(network: &ClusterNetwork, others: &[Published]) -> Result<(), DaemonError> {
    let own = [network.pods.ipv4, network.services.ipv4];
    let overlaps = |cidr: &Ipv4Net| own.iter().any(|own| own.contains(cidr) || cidr.contains(own));
    match others.iter().find(|other| other.cidrs.iter().any(overlaps)) {
        Some(&Published { cidrs: [pods, services], .. }) => Err(DaemonError::CidrsInUse { pods, services }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No other test claims CIDRs in 127.112.0.0/14.
    fn acquire(cas: &[&str], pods: &str, services: &str, nonce: &str) -> Result<CidrClaim, DaemonError> {
        let cidr = |text: &str| text.parse::<Ipv4Net>().expect("a CIDR").into();
        let network = ClusterNetwork { pods: cidr(pods), services: cidr(services), backend: Default::default() };
        CidrClaim::acquire_as(&Vec::from_iter(cas.iter().map(|ca| (*ca).to_owned())), &network, nonce)
    }

    #[test]
    fn only_another_cluster_with_an_overlapping_cidr_is_rejected() {
        let _first = acquire(&["old"], "127.112.0.0/16", "127.113.0.0/16", "first").expect("the CIDRs are free");

        for (cas, pods, services, is_accepted) in [
            (&["old"][..], "127.112.0.0/16", "127.113.0.0/16", true),
            (&["other"], "127.112.64.0/18", "127.115.0.0/16", false),
            (&["other"], "127.114.0.0/16", "127.112.0.0/15", false),
            (&["other"], "127.114.0.0/16", "127.115.0.0/16", true),
            (&["rotated", "old"], "127.112.0.0/16", "127.113.0.0/16", true),
        ] {
            assert_eq!(acquire(cas, pods, services, "second").is_ok(), is_accepted, "{cas:?} {pods} {services}");
        }
    }
}
