//! The addresses of one Service CIDR.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use cluster_network::DualStack;
use ipnet::IpNet;

/// A Service CIDR, from which cluster IPs are allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceRange(pub IpNet);

impl ServiceRange {
    /// The range of an IP family, if the cluster has that family.
    pub fn of(cidrs: DualStack, is_ipv6: bool) -> Option<Self> {
        cidrs.iter().find(|cidr| cidr.addr().is_ipv6() == is_ipv6).map(Self)
    }

    /// Whether `address` can be allocated. The network address and an IPv4 broadcast address cannot.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address) && (1..=self.last_offset()).contains(&self.offset_of(address))
    }

    /// The distance of `address`, which is in this range, from the network address.
    pub fn offset_of(&self, address: IpAddr) -> u128 {
        number(address) & number(self.0.hostmask())
    }

    /// The address at `offset`, if it can be allocated.
    pub fn at(&self, offset: u128) -> Option<IpAddr> {
        let number =
            number(self.0.network()) + Some(offset).filter(|offset| (1..=self.last_offset()).contains(offset))?;
        match self.0 {
            IpNet::V4(_) => u32::try_from(number).ok().map(|number| Ipv4Addr::from(number).into()),
            IpNet::V6(_) => Some(Ipv6Addr::from(number).into()),
        }
    }

    /// All addresses in the order of dynamic allocation: the upper band, starting at a position that `random` selects,
    /// and then the lower band, which kube-apiserver also leaves to static allocations for as long as possible.
    pub fn candidates(self, random: u128) -> impl Iterator<Item = IpAddr> {
        let size = number(self.0.hostmask()).saturating_add(1);
        let lower = (size / 16).clamp(16, 256).min(size / 2);
        let upper = self.last_offset().saturating_add(1).saturating_sub(lower);
        let start = lower + random % upper.max(1);
        (start..lower + upper).chain(lower..start).chain(1..lower).filter_map(move |offset| self.at(offset))
    }

    fn last_offset(&self) -> u128 {
        number(self.0.hostmask()).saturating_sub(self.0.addr().is_ipv4().into())
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u32::from(address).into(),
        IpAddr::V6(address) => address.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn network_and_broadcast_addresses_are_excluded() {
        let contains = |cidr: &str, ip: &str| ServiceRange(cidr.parse().unwrap()).contains(ip.parse().unwrap());
        assert!(contains("127.96.0.0/16", "127.96.0.10") && contains("fd00::/112", "fd00::ffff"));
        for ip in ["127.96.0.0", "127.96.255.255", "127.97.0.1", "fd00::1"] {
            assert!(!contains("127.96.0.0/16", ip), "{ip}");
        }
        assert!(!contains("fd00::/112", "fd00::"));
    }

    #[test]
    fn candidates_cover_the_range_once_with_the_static_band_last() {
        for (cidr, count, lower) in [("10.0.0.0/28", 14, 8), ("10.0.0.0/22", 1022, 64), ("fd00::/120", 255, 16)] {
            let range = ServiceRange(cidr.parse().unwrap());
            for random in [0, 5, 1_000_003, u128::MAX] {
                let offsets: Vec<u128> = range.candidates(random).map(|ip| range.offset_of(ip)).collect();
                assert_eq!((offsets.len(), offsets.iter().collect::<BTreeSet<_>>().len()), (count, count), "{cidr}");
                assert!(offsets.is_sorted_by_key(|offset| *offset < lower), "{cidr}");
            }
        }
    }
}
