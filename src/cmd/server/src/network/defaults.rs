//! The default CIDRs of a new cluster.

use std::net::Ipv4Addr;

use cluster_network::Datapath;
use ipnet::{IpNet, Ipv4Net};

const fn cidr(first: u8, second: u8, prefix_len: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(first, second, 0, 0), prefix_len)
}

pub const DOMAIN: &str = "cluster.local";
pub const USERSPACE_PODS: Ipv4Net = cidr(127, 64, 12);
pub const USERSPACE_SERVICES: Ipv4Net = cidr(127, 96, 16);
pub const KERNEL_PODS: Ipv4Net = cidr(10, 32, 12);
pub const KERNEL_SERVICES: Ipv4Net = cidr(10, 96, 16);

/// The ranges to search when a default is taken, best first. The start of each private range comes last or is left
/// out, because a host that moves is likely to meet it later: clouds use 10.0.0.0/11, and Docker 172.17.0.0/16.
const PRIVATE_RANGES: [Ipv4Net; 7] = [
    cidr(10, 32, 11),
    cidr(10, 64, 10),
    cidr(10, 128, 9),
    cidr(172, 24, 13),
    cidr(100, 64, 10),
    cidr(172, 16, 13),
    cidr(198, 18, 15),
];

/// The prefix length of a node's IPv4 blocks. A node of the userspace datapath has only one block.
pub fn node_mask(datapath: Datapath) -> u8 {
    match datapath {
        Datapath::Kernel => 24,
        Datapath::Userspace => 18,
    }
}

/// The kernel datapath's Pod CIDR: the default, or else the largest private CIDR, down to a /16, outside `taken`.
pub fn pods(taken: &[IpNet]) -> Option<Ipv4Net> {
    first_free(KERNEL_PODS, &[12, 14, 16], taken)
}

/// The kernel datapath's Service CIDR: the default, or else another private /16 outside `taken`.
pub fn services(taken: &[IpNet]) -> Option<Ipv4Net> {
    first_free(KERNEL_SERVICES, &[16], taken)
}

fn first_free(preferred: Ipv4Net, prefix_lens: &[u8], taken: &[IpNet]) -> Option<Ipv4Net> {
    let subnets = |prefix_len: u8| PRIVATE_RANGES.iter().filter_map(move |range| range.subnets(prefix_len).ok());
    let mut candidates = [preferred].into_iter().chain(prefix_lens.iter().copied().flat_map(subnets).flatten());
    candidates.find(|candidate| !taken.iter().any(|other| overlap((*candidate).into(), *other)))
}

pub fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}
