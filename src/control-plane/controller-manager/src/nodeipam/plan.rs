//! Decides how many blocks a node needs, and chooses them.

use std::{collections::BTreeSet, net::IpAddr};

use cluster_network::blocks::RESERVED;
use ipnet::{IpAdd, IpNet};

use super::PodRange;

pub const NODE_MASK_IPV6: u8 = 64;
/// The least number of spare IPs that a node keeps, so that a new Pod does not wait for a block.
const SPARE_IPS_MIN: usize = 32;

/// A node's blocks and Pods.
pub struct Demand {
    /// The blocks in `spec.podCIDRs`.
    pub primary: Vec<IpNet>,
    /// The primary blocks, followed by the additional ones.
    pub current: Vec<IpNet>,
    /// The number of Pods that have or need an IP.
    pub pods: usize,
}

impl Demand {
    /// Whether the node needs no further block.
    pub fn is_met(&self, range: &PodRange) -> bool {
        !self.primary.is_empty() && (!range.on_demand || capacity(&self.current) >= self.wanted_ips())
    }

    fn wanted_ips(&self) -> usize {
        self.pods + (self.pods / 8).max(SPARE_IPS_MIN)
    }
}

/// The use of the Pod CIDRs throughout the cluster.
#[derive(Default)]
pub struct Usage {
    /// The blocks of all nodes.
    pub taken: Vec<IpNet>,
    /// The IPs of the node's Pods.
    pub own_ips: Vec<IpAddr>,
    /// An IP of each block that other Pods use. The blocks of `own_ips` may be among them.
    pub other_ips: Vec<IpAddr>,
}

/// The blocks to add to a node.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// One block per IP family, if the node has none yet.
    pub primary: Vec<IpNet>,
    pub additional: Vec<IpNet>,
    /// Whether the node is left without a primary block, or with fewer IPs than Pods.
    pub is_exhausted: bool,
}

/// Chooses the blocks that `demand` lacks.
///
/// Pods can outlive their Node object. A re-created node therefore gets back the blocks that contain its own Pod IPs,
/// and a block with the Pod IPs of another node is used only as a last resort.
pub fn plan(range: &PodRange, demand: &Demand, usage: &Usage) -> Plan {
    let ipv4_cidr = IpNet::from(range.cidrs.ipv4);
    let mut ipv4 = candidates(ipv4_cidr, range.node_mask, usage).peekable();
    let mut plan = Plan::default();
    if demand.primary.is_empty() {
        let ipv6 = range.cidrs.ipv6.map(|cidr| candidates(cidr.into(), NODE_MASK_IPV6, usage).next());
        match [ipv4.next()].into_iter().chain(ipv6).collect() {
            Some(primary) => plan.primary = primary,
            None => return Plan { is_exhausted: true, ..plan },
        }
    }
    if !range.on_demand {
        return plan;
    }

    let mut ips = capacity(&demand.current) + capacity(&plan.primary);
    let is_in_use = |block: &IpNet| usage.own_ips.iter().any(|ip| block.contains(ip));
    while let Some(block) = ipv4.next_if(|block| ips < demand.wanted_ips() || is_in_use(block)) {
        ips += capacity(&[block]);
        plan.additional.push(block);
    }
    Plan { is_exhausted: ips < demand.pods, ..plan }
}

/// The number of Pod IPs in the IPv4 blocks. A block's last address is not counted.
fn capacity(blocks: &[IpNet]) -> usize {
    let sizes = blocks.iter().filter(|block| block.addr().is_ipv4()).map(|block| 1_u64 << (32 - block.prefix_len()));
    let ips: u64 = sizes.map(|size| size.saturating_sub(u64::from(RESERVED) + 1)).sum();
    usize::try_from(ips).unwrap_or(usize::MAX / 2)
}

/// All free blocks of `cidr`, best first.
fn candidates(cidr: IpNet, prefix_len: u8, usage: &Usage) -> impl Iterator<Item = IpNet> {
    let taken = IpNet::aggregate(&usage.taken);
    let free_blocks_of = |ips: &[IpAddr]| -> BTreeSet<IpNet> {
        let blocks = ips.iter().filter_map(|ip| IpNet::new(*ip, prefix_len).ok()).map(|block| block.trunc());
        let blocks: BTreeSet<IpNet> = blocks.filter(|block| cidr.contains(block)).collect();
        blocks.into_iter().filter(|block| overlapping(&taken, *block).is_none()).collect()
    };
    let own = free_blocks_of(&usage.own_ips);
    let of_others = &free_blocks_of(&usage.other_ips) - &own;

    let occupied = IpNet::aggregate(&taken.iter().chain(&own).chain(&of_others).copied().collect());
    own.into_iter().chain(unoccupied(cidr, prefix_len, occupied)).chain(of_others)
}

/// The blocks of `cidr` that do not overlap `occupied`, in order.
fn unoccupied(cidr: IpNet, prefix_len: u8, occupied: Vec<IpNet>) -> impl Iterator<Item = IpNet> {
    let mut next = Some(cidr.network());
    std::iter::from_fn(move || {
        loop {
            let block = IpNet::new(next?, prefix_len).ok().filter(|block| cidr.contains(block))?;
            let other = overlapping(&occupied, block);
            // Skip a larger CIDR in one step, because it may cover billions of IPv6 blocks.
            next = successor(other.map_or(block.broadcast(), |other| other.broadcast().max(block.broadcast())));
            if other.is_none() {
                return Some(block);
            }
        }
    })
}

/// Finds a CIDR that overlaps `block` among `sorted`, which are disjoint.
fn overlapping(sorted: &[IpNet], block: IpNet) -> Option<IpNet> {
    let index = sorted.partition_point(|other| other.broadcast() < block.network());
    sorted.get(index).copied().filter(|other| other.network() <= block.broadcast())
}

fn successor(ip: IpAddr) -> Option<IpAddr> {
    let next: IpAddr = match ip {
        IpAddr::V4(ip) => ip.saturating_add(1).into(),
        IpAddr::V6(ip) => ip.saturating_add(1).into(),
    };
    Some(next).filter(|next| *next != ip)
}

#[cfg(test)]
mod tests {
    use cluster_network::DualStack;
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(list: &str) -> Vec<T> {
        list.split_whitespace().map(|item| item.parse().expect("valid")).collect()
    }

    fn range(ipv4: &str, ipv6: &str) -> PodRange {
        let cidrs = DualStack { ipv4: ipv4.parse().expect("a CIDR"), ipv6: ipv6.parse().ok() };
        PodRange { cidrs, node_mask: 24, on_demand: true }
    }

    fn demand(current: &str, pods: usize) -> Demand {
        let current = parse(current);
        Demand { primary: current.iter().copied().take(1).collect(), current, pods }
    }

    fn taken(list: &str) -> Usage {
        Usage { taken: parse(list), ..Usage::default() }
    }

    #[test]
    fn first_block_is_the_lowest_free_one_unless_pods_outlived_their_node() {
        for (taken, own, others, expected) in [
            ("", "", "", "10.0.0.0/24"),
            ("10.0.0.0/24 10.0.2.0/24", "", "", "10.0.1.0/24"),
            ("10.0.0.0/23", "", "", "10.0.2.0/24"),
            ("10.0.0.64/26", "", "", "10.0.1.0/24"),
            ("192.168.0.0/24 fd00::/64", "", "", "10.0.0.0/24"),
            ("10.0.0.0/22", "", "", ""),
            ("10.0.0.0/8", "", "", ""),
            ("", "10.0.2.7", "", "10.0.2.0/24"),
            ("10.0.2.0/23", "10.0.3.7", "", "10.0.0.0/24"),
            ("", "192.168.0.7", "", "10.0.0.0/24"),
            ("", "", "10.0.0.7", "10.0.1.0/24"),
            ("10.0.0.0/23 10.0.2.0/24", "", "10.0.3.7", "10.0.3.0/24"),
        ] {
            let usage = Usage { taken: parse(taken), own_ips: parse(own), other_ips: parse(others) };
            let expected = Plan { primary: parse(expected), additional: Vec::new(), is_exhausted: expected.is_empty() };
            assert_eq!(plan(&range("10.0.0.0/22", ""), &demand("", 0), &usage), expected, "{taken}; {own}; {others}");
        }
    }

    #[test]
    fn recreated_node_gets_back_all_blocks_of_its_pods() {
        let usage = Usage { own_ips: parse("10.0.7.9 10.0.3.2 fd00:0:0:5::2"), ..Usage::default() };
        let plan = plan(&range("10.0.0.0/16", "fd00::/48"), &demand("", 2), &usage);
        assert_eq!((plan.primary, plan.additional), (parse("10.0.3.0/24 fd00:0:0:5::/64"), parse("10.0.7.0/24")));
    }

    #[test]
    fn dual_stack_node_gets_a_block_of_both_families_or_none() {
        let range = range("10.0.0.0/16", "fd00::/16");
        assert_eq!(plan(&range, &demand("", 0), &taken("fd00::/17")).primary, parse("10.0.0.0/24 fd00:8000::/64"));
        assert_eq!(plan(&range, &demand("", 0), &taken("fd00::/16")), Plan { is_exhausted: true, ..Plan::default() });
    }

    #[test]
    fn block_is_added_before_the_node_is_full() {
        let range = range("10.0.0.0/23", "");
        let first = "10.0.0.0/24";
        assert!(demand(first, 221).is_met(&range) && !demand(first, 222).is_met(&range));
        assert!(demand(first, 9999).is_met(&PodRange { on_demand: false, ..range }));

        for (pods, is_exhausted) in [(222, false), (506, false), (507, true)] {
            let expected = Plan { primary: Vec::new(), additional: parse("10.0.1.0/24"), is_exhausted };
            assert_eq!(plan(&range, &demand(first, pods), &taken(first)), expected, "{pods}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(23), cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn blocks_are_disjoint_and_cover_any_burst(steps in prop::collection::vec((0..6_usize, prop::option::of(0..12_000_usize)), 1..30)) {
            let range = range("10.32.0.0/17", "");
            let mut nodes: [Vec<IpNet>; 6] = Default::default();
            for (node, pods) in steps {
                let Some(pods) = pods else {
                    nodes[node].clear();
                    continue;
                };
                let current = nodes[node].clone();
                let demand = Demand { primary: current.iter().copied().take(1).collect(), current, pods };

                let plan = plan(&range, &demand, &Usage { taken: nodes.concat(), ..Usage::default() });
                nodes[node].extend(plan.primary.iter().chain(&plan.additional));

                let all = nodes.concat();
                prop_assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), all.len());
                prop_assert!(all.iter().all(|block| IpNet::from(range.cidrs.ipv4).contains(block)));
                prop_assert_eq!(plan.is_exhausted, nodes[node].is_empty() || nodes[node].len() * 253 < pods);
                prop_assert!(!plan.is_exhausted || all.len() == 128);
            }
        }
    }
}
