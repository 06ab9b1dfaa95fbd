//! The parts of the Pod CIDRs that belong to one node.
//!
//! `spec.podCIDRs` holds a node's first block of each IP family, and is immutable. The node IPAM controller lists
//! further IPv4 blocks in [`ANNOTATION`] as the node fills up. The first two addresses of every block are never given
//! to Pods.

use std::net::IpAddr;

use ipnet::{IpAdd, IpNet};
use k8s_openapi::api::core::v1::Node;

/// The Node annotation with the additional blocks, comma-separated. A node cannot change it.
pub const ANNOTATION: &str = "coracle.dev/additional-pod-cidrs";

/// The number of addresses at the start of a block that are not Pod IPs.
pub const RESERVED: u8 = 2;

/// The first block of each IP family, IPv4 first. Empty until the node has been assigned one.
pub fn primary(node: &Node) -> Vec<IpNet> {
    let Some(spec) = &node.spec else { return Vec::new() };
    let cidrs = spec.pod_cidrs.as_deref().filter(|cidrs| !cidrs.is_empty()).unwrap_or(spec.pod_cidr.as_slice());
    parse(cidrs.iter().map(String::as_str)).collect()
}

/// The [`primary`] blocks, followed by the additional ones.
pub fn all(node: &Node) -> Vec<IpNet> {
    let additional = node.metadata.annotations.as_ref().and_then(|annotations| annotations.get(ANNOTATION));
    let mut blocks = primary(node);
    blocks.extend(parse(additional.into_iter().flat_map(|list| list.split(','))));
    blocks
}

/// The source IP of a node's ingress proxy. It differs from [`gateway_ip`] so that NetworkPolicy can select it.
pub fn ingress_ip(primary_block: IpNet) -> IpAddr {
    primary_block.network()
}

/// The node's own IP in the Pod network.
pub fn gateway_ip(primary_block: IpNet) -> IpAddr {
    match primary_block {
        IpNet::V4(block) => block.network().saturating_add(1).into(),
        IpNet::V6(block) => block.network().saturating_add(1).into(),
    }
}

fn parse<'a>(cidrs: impl Iterator<Item = &'a str>) -> impl Iterator<Item = IpNet> {
    cidrs.filter_map(|cidr| cidr.trim().parse::<IpNet>().ok()).map(|block| block.trunc())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::NodeSpec;

    use super::*;

    #[test]
    fn additional_blocks_follow_the_primary_ones() {
        let pod_cidrs = Some(vec!["10.32.1.0/24".to_owned(), "fd00:0:0:1::/64".to_owned()]);
        let mut node = Node { spec: Some(NodeSpec { pod_cidrs, ..NodeSpec::default() }), ..Node::default() };
        node.metadata.annotations = Some([(ANNOTATION.to_owned(), "10.32.7.0/24,invalid".to_owned())].into());

        let blocks = all(&node);

        let texts: Vec<_> = blocks.iter().map(ToString::to_string).collect();
        assert_eq!(texts, ["10.32.1.0/24", "fd00:0:0:1::/64", "10.32.7.0/24"]);
        assert_eq!(gateway_ip(blocks[0]).to_string(), "10.32.1.1");
        assert_eq!(ingress_ip(blocks[1]).to_string(), "fd00:0:0:1::");
    }
}
