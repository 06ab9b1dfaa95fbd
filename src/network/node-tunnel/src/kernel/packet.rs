//! The forwarding decisions for IP packets.

use std::net::IpAddr;

use cluster_network::ClusterNetwork;

use node_peers::NodeTable;

/// The addresses in an IP header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Addresses {
    source: IpAddr,
    destination: IpAddr,
}

impl Addresses {
    /// The TUN device also determines the family from the version field, and the kernel validates the rest.
    fn parse(packet: &[u8]) -> Option<Self> {
        match packet.first()? >> 4 {
            4 => Self::at::<4>(packet, 12),
            6 => Self::at::<16>(packet, 8),
            _ => None,
        }
    }

    fn at<const BYTES: usize>(packet: &[u8], offset: usize) -> Option<Self>
    where
        IpAddr: From<[u8; BYTES]>,
    {
        let (source, rest) = packet.get(offset..)?.split_first_chunk::<BYTES>()?;
        Some(Self { source: (*source).into(), destination: (*rest.first_chunk::<BYTES>()?).into() })
    }
}

/// Returns the name of the node to which an outgoing packet is addressed.
pub fn next_hop<'a>(nodes: &'a NodeTable, packet: &[u8]) -> Option<&'a str> {
    nodes.owner(Addresses::parse(packet)?.destination).map(|node| node.name.as_str())
}

/// Whether the node `local` accepts a packet from `peer`. The source must belong to the peer, and the destination to the Pod network of
/// `local`, so that a peer can neither impersonate other nodes nor use this one as a router.
pub fn is_allowed(nodes: &NodeTable, network: &ClusterNetwork, local: &str, peer: &str, packet: &[u8]) -> bool {
    let Some(Addresses { source, destination }) = Addresses::parse(packet) else { return false };

    // A node reports its own IPs, so they do not count inside the cluster's CIDRs or where they are also this node's.
    let has_node_ip = |name| nodes.get(name).is_some_and(|node| node.node_ips.contains(&source));
    let is_from_peer = if network.pods.contains(source) {
        nodes.is_owner(peer, source)
    } else {
        has_node_ip(peer) && !has_node_ip(local) && !network.services.contains(source) && !source.is_loopback()
    };
    is_from_peer && network.pods.contains(destination) && nodes.is_owner(local, destination)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cluster_network::{Backend, DualStack};
    use proptest::{prelude::*, sample::select, test_runner::RngSeed};

    use super::*;
    use node_peers::NodeInfo;

    /// Addresses, each with the node that may use it as a source and the node that receives packets for it.
    const ADDRESSES: [(&str, Option<&str>, Option<&str>); 13] = [
        ("10.32.0.9", Some("a"), Some("a")),
        ("10.32.1.0", Some("b"), Some("b")),
        ("10.32.7.255", Some("b"), Some("b")),
        ("10.32.2.9", Some("c"), Some("c")),
        ("10.32.3.1", None, None),
        ("10.96.0.1", None, None),
        ("127.0.0.1", None, None),
        ("192.168.0.2", Some("b"), None),
        ("192.168.0.99", None, None),
        ("fd00::9", Some("a"), Some("a")),
        ("fd00:0:0:1::9", Some("b"), Some("b")),
        ("fd00:0:0:5::9", None, None),
        ("ff02::2", None, None),
    ];

    fn cluster() -> (NodeTable, ClusterNetwork) {
        let node = |name: &str, blocks: &[&str], ips: &[&str]| {
            Arc::new(NodeInfo {
                name: name.to_owned(),
                blocks: blocks.iter().map(|block| block.parse().expect("a CIDR")).collect(),
                node_ips: ips.iter().map(|ip| ip.parse().expect("an IP")).collect(),
                ..NodeInfo::default()
            })
        };
        let nodes = NodeTable::new([
            node("a", &["10.32.0.0/24", "fd00::/64"], &["192.168.0.1"]),
            node("b", &["10.32.1.0/24", "fd00:0:0:1::/64", "10.32.7.0/24"], &["192.168.0.2"]),
            // Reports node IPs that are not its own.
            node("c", &["10.32.2.0/24"], &["10.32.1.0", "10.32.3.1", "10.96.0.1", "127.0.0.1"]),
        ]);

        let pods = DualStack { ipv4: "10.32.0.0/12".parse().expect("a CIDR"), ipv6: "fd00::/48".parse().ok() };
        let services = DualStack { ipv4: "10.96.0.0/16".parse().expect("a CIDR"), ipv6: None };
        (nodes, ClusterNetwork { pods, services, backend: Backend::Tls })
    }

    /// Returns `None` if the families differ.
    fn packet(source: &str, destination: &str, mut bytes: Vec<u8>) -> Option<Vec<u8>> {
        let (version, offset, addresses) = match (source.parse().ok()?, destination.parse().ok()?) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => (4, 12, [source.octets(), destination.octets()].concat()),
            (IpAddr::V6(source), IpAddr::V6(destination)) => (6, 8, [source.octets(), destination.octets()].concat()),
            _ => return None,
        };
        bytes[0] = version << 4 | bytes[0] & 0xf;
        bytes[offset..offset + addresses.len()].copy_from_slice(&addresses);
        Some(bytes)
    }

    #[test]
    fn truncated_headers_are_dropped() {
        let (nodes, network) = cluster();

        for (source, destination, header_bytes) in [("10.32.1.9", "10.32.0.9", 20), ("fd00:0:0:1::9", "fd00::9", 40)] {
            let packet = packet(source, destination, vec![0; 40]).expect("one family");
            for length in 0..=header_bytes {
                assert_eq!(is_allowed(&nodes, &network, "a", "b", &packet[..length]), length == header_bytes);
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, rng_seed: RngSeed::Fixed(3), ..ProptestConfig::default() })]

        #[test]
        fn packets_pass_only_between_the_owners_of_their_addresses(
            (source, sender, _) in select(&ADDRESSES[..]),
            (destination, _, receiver) in select(&ADDRESSES[..]),
            bytes in prop::collection::vec(any::<u8>(), 40..60),
        ) {
            let (nodes, network) = cluster();
            let Some(packet) = packet(source, destination, bytes) else { return Ok(()) };

            prop_assert_eq!(next_hop(&nodes, &packet), receiver);
            for (local, peer) in [("a", "b"), ("a", "c"), ("b", "a"), ("b", "c"), ("c", "b"), ("a", "deleted")] {
                let expected = sender == Some(peer) && receiver == Some(local);
                prop_assert_eq!(is_allowed(&nodes, &network, local, peer, &packet), expected, "{} to {}", peer, local);
            }
        }
    }
}
