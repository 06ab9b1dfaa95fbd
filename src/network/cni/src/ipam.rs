//! Allocates Pod IPs from a node's blocks.
//!
//! Addresses are allocated round-robin, and recently released ones only when no other is free, so that a client with a stale IP
//! does not reach another Pod. The state is in memory: after a restart, the runtime claims the IPs of the sandboxes that it
//! recovers.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    iter,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
};

use cluster_network::blocks::RESERVED;
use ipnet::IpNet;

/// The number of released addresses per IP family that are reused last.
const RECENTLY_RELEASED_MAX: usize = 256;

/// The IPs of one Pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PodIps {
    /// The primary IP.
    pub ipv4: Ipv4Addr,
    /// `None` on a single-stack node.
    pub ipv6: Option<Ipv6Addr>,
}

impl PodIps {
    /// The IPs, IPv4 first.
    pub fn iter(self) -> impl Iterator<Item = IpAddr> {
        iter::once(self.ipv4.into()).chain(self.ipv6.map(IpAddr::V6))
    }
}

impl From<Ipv4Addr> for PodIps {
    fn from(ipv4: Ipv4Addr) -> Self {
        Self { ipv4, ipv6: None }
    }
}

/// An invalid list of blocks, or a failed allocation.
#[derive(Debug, thiserror::Error)]
pub enum IpamError {
    /// A block is malformed, too small or too large.
    #[error("invalid Pod CIDR {0:?}: expected an IPv4 CIDR of /8 to /30 or an IPv6 CIDR of /8 to /126")]
    InvalidCidr(String),
    /// The list has only IPv6 blocks.
    #[error("invalid Pod CIDR {0:?}: an IPv4 CIDR is required")]
    NoIpv4Block(String),
    /// The node has no blocks yet.
    #[error("the Pod CIDR is not known yet")]
    NoBlocks,
    /// Every address of one IP family is in use.
    #[error("failed to allocate a Pod IP: no address is free in {0}")]
    Exhausted(String),
}

/// Parses a comma-separated list of blocks, and clears their host bits.
///
/// # Errors
/// Fails if a block is invalid or none is IPv4.
pub fn parse_blocks(list: &str) -> Result<Vec<IpNet>, IpamError> {
    let parse = |cidr: &str| {
        let block = apimachinery::cidr::parse(cidr.trim());
        let block = block.filter(|block| (8..=block.max_prefix_len() - 2).contains(&block.prefix_len()));
        block.map(|block| block.trunc()).ok_or_else(|| IpamError::InvalidCidr(cidr.to_owned()))
    };

    let blocks: Vec<IpNet> = list.split(',').map(parse).collect::<Result<_, _>>()?;
    if blocks.iter().any(|block| block.addr().is_ipv4()) {
        Ok(blocks)
    } else {
        Err(IpamError::NoIpv4Block(list.to_owned()))
    }
}

/// The inverse of [`parse_blocks`].
pub fn format_blocks<'a>(blocks: impl IntoIterator<Item = &'a IpNet>) -> String {
    blocks.into_iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// The Pod IPs of one node, by sandbox ID.
#[derive(Debug, Default)]
pub struct Ipam {
    blocks: Vec<IpNet>,
    ipv4: Pool,
    ipv6: Pool,
    owners: BTreeMap<String, PodIps>,
}

impl Ipam {
    /// The blocks, in the order in which they were set.
    pub fn blocks(&self) -> &[IpNet] {
        &self.blocks
    }

    /// Replaces the blocks, which must come from [`parse_blocks`]. Owners keep their IPs, even outside the new blocks.
    pub fn set_blocks(&mut self, blocks: Vec<IpNet>) {
        self.ipv4.ranges.clear();
        self.ipv6.ranges.clear();
        for block in &blocks {
            let first = bits(block.network()) + u128::from(RESERVED);
            match block {
                IpNet::V4(_) => self.ipv4.ranges.push(first..=bits(block.broadcast()) - 1),
                IpNet::V6(_) => self.ipv6.ranges.push(first..=bits(block.broadcast())),
            }
        }
        self.ipv4.count_free();
        self.ipv6.count_free();
        self.blocks = blocks;
    }

    /// Returns the IPs of `owner`, allocating one per IP family if it has none.
    ///
    /// # Errors
    /// Fails if there are no blocks, or one family has no free address. Nothing is allocated then.
    pub fn allocate(&mut self, owner: &str) -> Result<PodIps, IpamError> {
        if let Some(ips) = self.owners.get(owner) {
            return Ok(*ips);
        }
        if self.blocks.is_empty() {
            return Err(IpamError::NoBlocks);
        }

        let exhausted = |is_ipv6: bool| {
            IpamError::Exhausted(format_blocks(self.blocks.iter().filter(|block| block.addr().is_ipv6() == is_ipv6)))
        };
        let ipv4 = self.ipv4.next_free().and_then(|bits| u32::try_from(bits).ok()).ok_or_else(|| exhausted(false))?;
        let is_dual_stack = !self.ipv6.ranges.is_empty();
        let ipv6 = is_dual_stack.then(|| self.ipv6.next_free().ok_or_else(|| exhausted(true))).transpose()?;

        let ips = PodIps { ipv4: ipv4.into(), ipv6: ipv6.map(Ipv6Addr::from) };
        self.insert(owner, ips);
        Ok(ips)
    }

    /// Assigns the IPs that `owner` had before a restart, and continues allocating after them. Returns `false` if one of them has
    /// another owner.
    pub fn claim(&mut self, owner: &str, ips: PodIps) -> bool {
        if let Some(own) = self.owners.get(owner) {
            return *own == ips;
        }

        let is_free = ips.iter().all(|ip| !self.pool(ip).used.contains(&bits(ip)));
        if is_free {
            self.insert(owner, ips);
        }
        is_free
    }

    /// Whether `ips` are in the blocks, and cover their IP families.
    pub fn could_allocate(&self, ips: PodIps) -> bool {
        let is_dual_stack = !self.ipv6.ranges.is_empty();
        ips.ipv6.is_some() == is_dual_stack && ips.iter().all(|ip| self.blocks.iter().any(|block| block.contains(&ip)))
    }

    /// The IPs of `owner`, if it has any.
    pub fn get(&self, owner: &str) -> Option<PodIps> {
        self.owners.get(owner).copied()
    }

    /// Releases the IPs of `owner`, if it has any.
    pub fn release(&mut self, owner: &str) {
        for ip in self.owners.remove(owner).into_iter().flat_map(PodIps::iter) {
            self.pool(ip).release(bits(ip));
        }
    }

    /// The number of owners.
    pub fn in_use(&self) -> usize {
        self.owners.len()
    }

    /// Whether there are blocks, and one of their IP families has no free address.
    pub fn is_exhausted(&self) -> bool {
        [&self.ipv4, &self.ipv6].iter().any(|pool| !pool.ranges.is_empty() && pool.free == 0)
    }

    /// The IPs that are in use but in none of the blocks, because those have changed.
    pub fn outside_blocks(&self) -> Vec<IpAddr> {
        let ips = self.owners.values().flat_map(|ips| ips.iter());
        ips.filter(|ip| !self.blocks.iter().any(|block| block.contains(ip))).collect()
    }

    fn insert(&mut self, owner: &str, ips: PodIps) {
        for ip in ips.iter() {
            self.pool(ip).take(bits(ip));
        }
        self.owners.insert(owner.to_owned(), ips);
    }

    fn pool(&mut self, ip: IpAddr) -> &mut Pool {
        if ip.is_ipv4() { &mut self.ipv4 } else { &mut self.ipv6 }
    }
}

/// The addresses of one IP family, as integers.
#[derive(Debug, Default)]
struct Pool {
    ranges: Vec<RangeInclusive<u128>>,
    used: BTreeSet<u128>,
    /// The number of unused addresses in `ranges`.
    free: u128,
    last_taken: u128,
    /// Oldest first.
    recently_released: VecDeque<u128>,
}

impl Pool {
    /// Takes time in proportion to the number of used addresses, not to the size of the ranges.
    fn next_free(&self) -> Option<u128> {
        if self.free == 0 {
            return None;
        }

        let current = self.ranges.iter().position(|range| range.contains(&self.last_taken));
        let rest_of_current = current.map(|index| (self.last_taken..=*self.ranges[index].end()).skip(1));
        let (before, after) = self.ranges.split_at(current.map_or(0, |index| index + 1));
        let mut candidates = rest_of_current.into_iter().flatten().chain(after.iter().chain(before).cloned().flatten());

        candidates
            .find(|address| !self.used.contains(address) && !self.recently_released.contains(address))
            .or_else(|| self.recently_released.iter().copied().find(|address| self.occurrences(*address) > 0))
    }

    fn count_free(&mut self) {
        let free = |range: &RangeInclusive<u128>| {
            range.end() - range.start() + 1 - self.used.range(range.clone()).count() as u128
        };
        self.free = self.ranges.iter().map(free).fold(0, u128::saturating_add);
    }

    /// The number of ranges that contain `address`. Blocks may overlap.
    fn occurrences(&self, address: u128) -> u128 {
        self.ranges.iter().filter(|range| range.contains(&address)).count() as u128
    }

    fn take(&mut self, address: u128) {
        self.used.insert(address);
        self.free -= self.occurrences(address);
        self.recently_released.retain(|released| *released != address);
        self.last_taken = address;
    }

    fn release(&mut self, address: u128) {
        self.used.remove(&address);
        self.free = self.free.saturating_add(self.occurrences(address));
        if self.recently_released.len() == RECENTLY_RELEASED_MAX {
            self.recently_released.pop_front();
        }
        self.recently_released.push_back(address);
    }
}

fn bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ipam(blocks: &str) -> Ipam {
        let mut ipam = Ipam::default();
        ipam.set_blocks(parse_blocks(blocks).expect("valid blocks"));
        ipam
    }

    fn allocate(ipam: &mut Ipam, owner: &str) -> String {
        let ips = ipam.allocate(owner).expect("a free address");
        ips.iter().map(|ip| ip.to_string()).collect::<Vec<_>>().join(" ")
    }

    fn ipv4(text: &str) -> PodIps {
        text.parse::<Ipv4Addr>().expect("an IPv4 address").into()
    }

    #[test]
    fn ips_fit_only_blocks_that_contain_them_and_have_their_families() {
        assert!(ipam("10.32.4.0/24").could_allocate(ipv4("10.32.4.7")));
        assert!(!ipam("10.32.5.0/24").could_allocate(ipv4("10.32.4.7")));
        assert!(!ipam("10.32.4.0/24,fd00::/64").could_allocate(ipv4("10.32.4.7")));
    }

    #[test]
    fn reserved_and_broadcast_addresses_are_skipped_in_every_block() {
        let mut ipam = ipam("10.32.4.0/30,fd00::/64,10.32.1.0/30");

        assert_eq!(allocate(&mut ipam, "a"), "10.32.4.2 fd00::2");
        assert_eq!(allocate(&mut ipam, "b"), "10.32.1.2 fd00::3");
        assert_eq!(allocate(&mut ipam, "a"), "10.32.4.2 fd00::2");
        let error = ipam.allocate("c").expect_err("exhausted").to_string();
        assert_eq!(error, "failed to allocate a Pod IP: no address is free in 10.32.4.0/30,10.32.1.0/30");
    }

    #[test]
    fn exhausted_ipv6_block_allocates_no_ipv4_address() {
        let mut ipam = ipam("10.32.0.0/24,fd00::/126");
        allocate(&mut ipam, "a");
        allocate(&mut ipam, "b");

        assert!(matches!(ipam.allocate("c"), Err(IpamError::Exhausted(blocks)) if blocks == "fd00::/126"));

        ipam.release("a");
        assert_eq!(allocate(&mut ipam, "c"), "10.32.0.4 fd00::2");
    }

    #[test]
    fn released_addresses_are_reused_last_and_oldest_first() {
        let mut ipam = ipam("10.32.0.0/29");
        for owner in ["2", "3", "4", "5"] {
            allocate(&mut ipam, owner);
        }

        ipam.release("4");
        ipam.release("2");

        assert_eq!(["a", "b", "c"].map(|owner| allocate(&mut ipam, owner)), ["10.32.0.6", "10.32.0.4", "10.32.0.2"]);
    }

    #[test]
    fn claimed_address_has_one_owner_and_allocation_continues_after_it() {
        let mut ipam = ipam("10.32.0.0/24");

        assert!(ipam.claim("a", ipv4("10.32.0.9")) && ipam.claim("a", ipv4("10.32.0.9")));
        assert!(!ipam.claim("a", ipv4("10.32.0.10")));
        assert!(!ipam.claim("b", ipv4("10.32.0.9")));
        assert_eq!(allocate(&mut ipam, "b"), "10.32.0.10");
    }

    #[test]
    fn address_claimed_before_its_block_is_known_stays_in_use() {
        let mut ipam = Ipam::default();
        assert!(matches!(ipam.allocate("b"), Err(IpamError::NoBlocks)));
        assert!(ipam.claim("a", ipv4("10.32.7.2")));
        assert_eq!(ipam.outside_blocks(), [IpAddr::from([10, 32, 7, 2])]);

        ipam.set_blocks(parse_blocks("10.32.7.0/30").expect("a valid block"));

        assert!(ipam.outside_blocks().is_empty());
        assert!(matches!(ipam.allocate("b"), Err(IpamError::Exhausted(_))));
    }

    #[test]
    fn invalid_blocks_are_rejected() {
        for list in ["", "10.0.0.0", "10.0.0.0/33", "x/18", "10.0.0.0/31", "10.0.0.0/7", "10.0.0.0/24,", "fd00::/127"] {
            assert!(matches!(parse_blocks(list), Err(IpamError::InvalidCidr(_))), "{list}");
        }
        assert!(matches!(parse_blocks("fd00::/64"), Err(IpamError::NoIpv4Block(_))));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn allocation_fails_only_when_full_and_never_shares_an_ip(
            steps in prop::collection::vec((0_u8..30, prop::bool::weighted(0.7)), 1..300),
        ) {
            const CAPACITY: usize = 13 + 5;
            let mut ipam = ipam("10.32.9.0/28,fd00::/123,10.32.1.0/29");

            for (owner, is_allocation) in steps {
                let owner = owner.to_string();
                if is_allocation {
                    let must_succeed = ipam.in_use() < CAPACITY || ipam.get(&owner).is_some();
                    prop_assert_eq!(ipam.allocate(&owner).is_ok(), must_succeed);
                } else {
                    ipam.release(&owner);
                }

                let distinct: BTreeSet<IpAddr> = ipam.owners.values().flat_map(|ips| ips.iter()).collect();
                prop_assert_eq!(distinct.len(), 2 * ipam.in_use());
                prop_assert!(ipam.outside_blocks().is_empty());
                prop_assert_eq!(ipam.is_exhausted(), ipam.in_use() == CAPACITY);
            }
        }
    }
}
