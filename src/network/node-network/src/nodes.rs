//! Reduces the cluster's Nodes to the blocks that this node routes.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use api_client::{ObjectKey, SharedWatch};
use cluster_network::{Backend, DualStack, Problem, blocks, node_ips};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use tokio::sync::watch;

use crate::{Config, report::degraded};

/// The valid blocks of all nodes. No two of them overlap.
#[derive(Debug, Default, PartialEq)]
pub struct Topology {
    /// This node's first block of each IP family.
    pub primary_blocks: Vec<IpNet>,
    /// Empty with the TLS backend, whose tunnel routes the Pod CIDRs as a whole, and with cloud routes.
    pub peers: Vec<Peer>,
    /// The nodes and blocks that were left out.
    pub problems: Vec<Problem>,
}

#[derive(Debug, PartialEq)]
pub struct Peer {
    pub ip: Ipv4Addr,
    pub blocks: Vec<IpNet>,
}

/// The fields of a Node that affect routing. Unlike the Node, they rarely change.
#[derive(Debug, Clone, PartialEq)]
struct Summary {
    created_second: Option<i64>,
    internal_ips: Vec<IpAddr>,
    primary_blocks: Vec<IpNet>,
    blocks: Vec<IpNet>,
}

/// Publishes the topology after each complete list and each relevant change.
pub async fn watch(source: SharedWatch<Node>, config: Config, topology: watch::Sender<Option<Arc<Topology>>>) {
    let mut deltas = source.subscribe(|node| Some(Summary::new(&node)));
    let mut nodes = BTreeMap::new();

    loop {
        let delta = deltas.next().await;
        if delta.apply_to(&mut nodes) {
            topology.send_replace(Some(Arc::new(Topology::new(&config, &nodes))));
        }
    }
}

impl Summary {
    fn new(node: &Node) -> Self {
        Self {
            created_second: node.creation_timestamp().map(|time| time.0.as_second()),
            internal_ips: node_ips::internal(node),
            primary_blocks: blocks::primary(node),
            blocks: blocks::all(node),
        }
    }
}

impl Topology {
    fn new(config: &Config, nodes: &BTreeMap<ObjectKey, Summary>) -> Self {
        // A block belongs to the node that had it first, so a new Node cannot divert another's traffic.
        let mut nodes: Vec<_> = nodes.iter().map(|(key, node)| (&key.name, node)).collect();
        nodes.sort_by_key(|(name, node)| (**name != config.node_name, node.created_second));

        let routes_peers = config.network.backend != Backend::Tls && !config.has_cloud_routes;
        let mut topology = Self::default();
        let mut owners = BlockOwners::default();
        for (name, node) in nodes {
            let mut blocks = node.blocks.clone();
            blocks.retain(|block| {
                let Err(cause) = owners.claim(config, *block, name) else { return true };
                let message = format!(
                    "Pods in {block} on node {name} are unreachable: {cause}; delete the Node and restart its agent"
                );
                topology.problems.push(degraded("InvalidPodCIDR", message));
                false
            });

            if *name == config.node_name {
                topology.primary_blocks =
                    blocks.into_iter().filter(|block| node.primary_blocks.contains(block)).collect();
            } else if routes_peers && !blocks.is_empty() && !node.internal_ips.is_empty() {
                topology.add_peer(config, name, &node.internal_ips, blocks);
            }
        }
        topology
    }

    fn add_peer(&mut self, config: &Config, name: &str, internal_ips: &[IpAddr], blocks: Vec<IpNet>) {
        let network = &config.network;
        let routable = internal_ips.iter().find_map(|ip| match *ip {
            _ if *ip == config.node_ip || network.pods.contains(*ip) || network.services.contains(*ip) => None,
            IpAddr::V4(ip) if !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || ip.is_broadcast()) => {
                Some(ip)
            }
            _ => None,
        });

        match routable {
            Some(ip) => self.peers.push(Peer { ip, blocks }),
            None => self.problems.push(degraded(
                "UnroutableNode",
                format!(
                    "Pods on node {name} are unreachable: none of its InternalIPs {internal_ips:?} is an IPv4 address that this \
                     node can route to; set --node-ip on {name}"
                ),
            )),
        }
    }
}

/// The reason that a node's block is not routed.
#[derive(Debug, thiserror::Error)]
enum BlockError {
    #[error("the block is outside the cluster's Pod CIDR {0}")]
    OutsidePodCidr(DualStack),
    #[error("the block overlaps {other} of node {owner}")]
    Overlap { other: IpNet, owner: String },
}

/// Disjoint blocks and the names of their nodes, by first address.
#[derive(Default)]
struct BlockOwners<'a>(BTreeMap<IpAddr, (IpNet, &'a str)>);

impl<'a> BlockOwners<'a> {
    fn claim(&mut self, config: &Config, block: IpNet, node: &'a str) -> Result<(), BlockError> {
        let pods = config.network.pods;
        if !pods.iter().any(|cidr| cidr.contains(&block)) {
            return Err(BlockError::OutsidePodCidr(pods));
        }

        match self.0.range(..=block.broadcast()).next_back() {
            Some((_, (other, owner))) if other.broadcast() >= block.network() => {
                Err(BlockError::Overlap { other: *other, owner: (*owner).to_owned() })
            }
            _ => {
                self.0.insert(block.network(), (block, node));
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::config;

    /// Nodes are given in the order of their creation.
    fn topology(config: &Config, nodes: &[(&str, &str, &str)]) -> Topology {
        let summary = |(index, (name, ip, block)): (usize, &(&str, &str, &str))| {
            let node = json!({
                "metadata": {"creationTimestamp": format!("2026-01-01T00:00:{index:02}Z")},
                "spec": {"podCIDR": block},
                "status": {"addresses": [{"type": "InternalIP", "address": ip}]},
            });
            (ObjectKey::new("", *name), Summary::new(&serde_json::from_value(node).expect("a Node")))
        };
        Topology::new(config, &nodes.iter().enumerate().map(summary).collect())
    }

    fn routed(topology: &Topology) -> Vec<String> {
        topology.peers.iter().map(|peer| format!("{} {:?}", peer.ip, peer.blocks)).collect()
    }

    #[test]
    fn foreign_and_overlapping_blocks_are_reported_and_not_routed() {
        let nodes = [
            ("z-old", "192.0.2.2", "10.32.2.0/24"),
            ("a-new", "192.0.2.3", "10.32.2.0/23"),
            ("inside-own", "192.0.2.4", "10.32.1.128/25"),
            ("default-route", "192.0.2.5", "0.0.0.0/0"),
            ("own", "192.0.2.1", "10.32.1.0/24"),
        ];

        let topology = topology(&config(), &nodes);

        assert_eq!(routed(&topology), ["192.0.2.2 [10.32.2.0/24]"]);
        assert_eq!(format!("{:?}", topology.primary_blocks), "[10.32.1.0/24]");
        let causes =
            ["overlaps 10.32.2.0/24 of node z-old", "overlaps 10.32.1.0/24 of node own", "outside the cluster's"];
        assert_eq!(topology.problems.len(), causes.len());
        for (problem, cause) in topology.problems.iter().zip(causes) {
            assert!(problem.message.contains(cause), "{problem:?}");
        }
    }

    #[test]
    fn unroutable_node_ip_is_reported_unless_the_tunnel_is_used() {
        for ip in ["127.0.0.1", "10.32.2.1", "192.0.2.1", "2001:db8::2", "0.0.0.0"] {
            let mut config = config();
            let direct = topology(&config, &[("peer", ip, "10.32.2.0/24")]);
            assert_eq!((direct.peers.len(), direct.problems[0].reason), (0, "UnroutableNode"), "{ip}");

            config.network.backend = Backend::Tls;
            assert_eq!(topology(&config, &[("peer", ip, "10.32.2.0/24")]), Topology::default());
        }
    }
}
