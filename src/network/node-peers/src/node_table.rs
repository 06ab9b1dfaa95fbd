//! A node's view of the cluster's Nodes: their addresses, the owner of each Pod IP, and the relays.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::Arc,
};

use api_client::failure_detection::Challenge;
use cluster_network::{blocks, node_ips, relays};
use ipnet::IpNet;
use k8s_openapi::{api::core::v1::Node, apimachinery::pkg::apis::meta::v1::Time};
use kube::ResourceExt;

/// Applies to a Node that reports no kubelet port.
const DEFAULT_KUBELET_PORT: u16 = 10250;

/// The fields of a Node that its peers use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeInfo {
    /// The Node's name.
    pub name: String,
    /// The Node's creation time.
    pub created: Option<Time>,
    /// The CIDRs of its Pod IPs.
    pub blocks: Vec<IpNet>,
    /// One per IP family.
    pub gateway_ips: Vec<IpAddr>,
    /// The InternalIP addresses, which the node reports itself.
    pub node_ips: Vec<IpAddr>,
    /// The kubelet's address on the first InternalIP.
    pub kubelet: Option<SocketAddr>,
    /// Whether the node's IP belongs to this host, as it does for this node and for other agents on the same host.
    pub is_on_this_host: bool,
    /// `None` without an InternalIP.
    pub relay_rank: Option<relays::Rank>,
    /// Set while the control plane suspects the node.
    pub challenge: Option<Challenge>,
}

impl NodeInfo {
    /// Extracts the fields of `node`.
    pub fn new(node: &Node) -> Self {
        let node_ips = node_ips::internal(node);
        let ip = node_ips.first().copied();

        Self {
            name: node.name_any(),
            created: node.creation_timestamp(),
            blocks: blocks::all(node),
            gateway_ips: blocks::primary(node).into_iter().map(blocks::gateway_ip).collect(),
            node_ips,
            kubelet: ip.map(|ip| SocketAddr::new(ip, kubelet_port(node).unwrap_or(DEFAULT_KUBELET_PORT))),
            is_on_this_host: ip.is_some_and(|ip| UdpSocket::bind((ip, 0)).is_ok()),
            relay_rank: ip.map(|ip| relays::Rank::new(node, ip)),
            challenge: Challenge::of(node),
        }
    }

    /// Whether the userspace datapath tunnels `block`. Other CIDRs are left to the network's routers, and loopback addresses of
    /// this host need no tunnel.
    fn needs_stream_tunnel(&self, block: IpNet) -> bool {
        block.addr().is_loopback() && self.kubelet.is_some() && !self.is_on_this_host
    }
}

fn kubelet_port(node: &Node) -> Option<u16> {
    let endpoint = node.status.as_ref()?.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?;
    u16::try_from(endpoint.port).ok().filter(|port| *port > 0)
}

/// An immutable snapshot of all Nodes.
#[derive(Debug, Default)]
pub struct NodeTable {
    by_name: HashMap<String, Arc<NodeInfo>>,
    /// Disjoint blocks, by their first address.
    blocks: BTreeMap<IpAddr, (IpNet, Arc<NodeInfo>)>,
    relays: Vec<Arc<NodeInfo>>,
}

impl NodeTable {
    /// A block that overlaps one of an older Node is ignored, so that a new Node cannot take over existing Pod IPs.
    pub fn new(nodes: impl IntoIterator<Item = Arc<NodeInfo>>) -> Self {
        let mut nodes: Vec<_> = nodes.into_iter().collect();
        nodes.sort_by(|left, right| (&left.created, &left.name).cmp(&(&right.created, &right.name)));

        let mut blocks: BTreeMap<IpAddr, (IpNet, Arc<NodeInfo>)> = BTreeMap::new();
        for node in &nodes {
            for block in &node.blocks {
                let previous = blocks.range(..=block.broadcast()).next_back();
                if previous.is_none_or(|(_, (previous, _))| previous.broadcast() < block.network()) {
                    blocks.insert(block.network(), (*block, node.clone()));
                }
            }
        }

        let relays = relays::select(nodes.iter().filter_map(|node| Some((node.relay_rank.clone()?, node.clone()))));
        let by_name = nodes.into_iter().map(|node| (node.name.clone(), node)).collect();
        Self { by_name, blocks, relays }
    }

    /// The node with this name.
    pub fn get(&self, name: &str) -> Option<&Arc<NodeInfo>> {
        self.by_name.get(name)
    }

    /// All nodes, in no order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<NodeInfo>> {
        self.by_name.values()
    }

    /// The node that has `ip` in one of its blocks.
    pub fn owner(&self, ip: IpAddr) -> Option<&Arc<NodeInfo>> {
        self.block_of(ip).map(|(_, node)| node)
    }

    /// Whether the node `name` is the [`owner`](Self::owner) of `ip`.
    pub fn is_owner(&self, name: &str, ip: IpAddr) -> bool {
        self.owner(ip).is_some_and(|node| node.name == name)
    }

    /// The [`owner`](Self::owner) of `ip`, if the userspace datapath reaches it through the tunnel.
    pub fn tunnelled_owner(&self, ip: IpAddr) -> Option<&Arc<NodeInfo>> {
        self.block_of(ip).filter(|(block, node)| node.needs_stream_tunnel(*block)).map(|(_, node)| node)
    }

    /// The blocks that the userspace datapath reaches through the tunnel.
    pub fn tunnelled_blocks(&self) -> impl Iterator<Item = IpNet> {
        self.blocks.values().filter(|(block, node)| node.needs_stream_tunnel(*block)).map(|(block, _)| *block)
    }

    /// The relays, best first.
    pub fn relays(&self) -> &[Arc<NodeInfo>] {
        &self.relays
    }

    fn block_of(&self, ip: IpAddr) -> Option<&(IpNet, Arc<NodeInfo>)> {
        self.blocks.range(..=ip).next_back().map(|(_, entry)| entry).filter(|(block, _)| block.contains(&ip))
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::{prelude::*, test_runner::RngSeed};
    use serde_json::{from_value, json};

    use super::*;

    fn tunnel_endpoint(pod_cidr: &str, node_ip: &str, port: i32) -> Option<String> {
        let node = json!({
            "spec": {"podCIDR": pod_cidr},
            "status": {
                "addresses": [{"type": "Hostname", "address": "n"}, {"type": "InternalIP", "address": node_ip}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": port}},
            },
        });
        let node = Arc::new(NodeInfo::new(&from_value(node).expect("a Node")));
        let pod = node.gateway_ips[0];

        NodeTable::new([node]).tunnelled_owner(pod)?.kubelet.map(|kubelet| kubelet.to_string())
    }

    #[test]
    fn only_loopback_blocks_of_other_hosts_are_tunnelled() {
        assert_eq!(tunnel_endpoint("127.64.64.0/18", "203.0.113.7", 0).as_deref(), Some("203.0.113.7:10250"));
        assert_eq!(tunnel_endpoint("127.64.64.0/18", "203.0.113.7", 99).as_deref(), Some("203.0.113.7:99"));
        assert_eq!(tunnel_endpoint("127.64.64.0/18", "127.0.0.1", 0), None, "another node on this host");
        assert_eq!(tunnel_endpoint("10.244.1.0/24", "203.0.113.7", 0), None, "a routable CIDR");
    }

    #[test]
    fn node_without_cidr_or_address_is_neither_tunnelled_nor_a_relay() {
        let table = NodeTable::new([Arc::new(NodeInfo::new(&Node::default()))]);

        assert_eq!(table.tunnelled_blocks().count(), 0);
        assert!(table.relays().is_empty());
    }

    /// One of 256 addresses in each family, so that blocks often overlap.
    fn ip() -> impl Strategy<Value = IpAddr> {
        prop_oneof![
            any::<u8>().prop_map(|last| Ipv4Addr::new(10, 0, 0, last).into()),
            any::<u8>().prop_map(|last| Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last.into()).into()),
        ]
    }

    fn block() -> impl Strategy<Value = IpNet> {
        (ip(), 0..8_u8).prop_map(|(ip, host_bits)| {
            IpNet::new(ip, IpNet::from(ip).max_prefix_len() - host_bits).expect("a valid prefix length").trunc()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn owner_matches_a_linear_search(
            nodes in prop::collection::vec(prop::collection::vec(block(), 0..4), 0..9),
            ips in prop::collection::vec(ip(), 50),
        ) {
            let nodes = nodes.into_iter().enumerate();
            let nodes: Vec<_> =
                nodes.map(|(index, blocks)| NodeInfo { name: format!("n{index}"), blocks, ..NodeInfo::default() }).collect();
            let mut model: Vec<(IpNet, &str)> = Vec::new();
            for node in &nodes {
                for block in &node.blocks {
                    if !model.iter().any(|(other, _)| other.contains(block) || block.contains(other)) {
                        model.push((*block, &node.name));
                    }
                }
            }

            let table = NodeTable::new(nodes.iter().rev().cloned().map(Arc::new));

            for ip in ips {
                let expected = model.iter().find(|(block, _)| block.contains(&ip)).map(|(_, name)| *name);
                prop_assert_eq!(table.owner(ip).map(|node| node.name.as_str()), expected);
            }
        }
    }
}
