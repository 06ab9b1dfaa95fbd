//! Chooses a node's Pod CIDR.

use std::{collections::BTreeSet, net::Ipv4Addr};

/// Chooses a CIDR of length `node_bits` in `cluster` that does not overlap `taken`.
///
/// Pods can outlive their Node object. A re-created node therefore gets back the CIDR that contains its `own` Pod IPs,
/// and a CIDR that contains the Pod IPs of `others` is used only as a last resort.
pub fn choose(cluster: &str, node_bits: u8, taken: &[String], own: &[Ipv4Addr], others: &[Ipv4Addr]) -> Option<String> {
    let taken = || taken.iter().map(String::as_str);
    let range_of = |address: &Ipv4Addr| format!("{address}/{node_bits}");
    let is_free = |range: &String| overlap(range, cluster) && !taken().any(|other| overlap(range, other));
    let before = own.iter().map(range_of).find(is_free);
    let occupied: Vec<String> = others.iter().map(range_of).collect();
    before
        .and_then(|range| allocate(&range, node_bits, []))
        .or_else(|| allocate(cluster, node_bits, taken().chain(occupied.iter().map(String::as_str))))
        .or_else(|| allocate(cluster, node_bits, taken()))
}

/// Returns the first CIDR of length `node_bits` in `cluster` that does not overlap `taken`, or `None` if there is none.
fn allocate<'a>(cluster: &str, node_bits: u8, taken: impl IntoIterator<Item = &'a str>) -> Option<String> {
    let (first, bits) = parse(cluster)?;
    if node_bits < bits || node_bits > 32 {
        return None;
    }

    let size = 1u64 << (32 - node_bits);
    let count = 1u64 << (node_bits - bits);
    let mut used = BTreeSet::new();
    for (start, bits) in taken.into_iter().filter_map(parse) {
        let length = 1u64 << (32 - bits);
        let Some(offset) = u64::from(start).checked_sub(u64::from(first)) else { continue };
        let (low, high) = (offset / size, (offset + length - 1) / size);
        used.extend((low..=high).take_while(|index| *index < count));
    }

    let free = (0..count).find(|index| !used.contains(index))?;
    let address = u32::try_from(u64::from(first) + free * size).ok()?;
    Some(format!("{}/{node_bits}", Ipv4Addr::from(address)))
}

fn overlap(one: &str, other: &str) -> bool {
    let (Some((one, bits)), Some((other, other_bits))) = (parse(one), parse(other)) else { return false };
    (one ^ other).leading_zeros() >= bits.min(other_bits).into()
}

fn parse(range: &str) -> Option<(u32, u8)> {
    apimachinery::cidr::parse_v4(range).map(|net| (net.network().into(), net.prefix_len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cidr_follows_running_pods() {
        let choose = |taken: &[&str], own: &[&str], others: &[&str]| {
            let addresses = |all: &[&str]| all.iter().map(|one| one.parse().expect("an address")).collect::<Vec<_>>();
            let taken: Vec<String> = taken.iter().map(|range| (*range).to_owned()).collect();
            choose("10.0.0.0/22", 24, &taken, &addresses(own), &addresses(others)).expect("one is free")
        };
        assert_eq!(choose(&[], &["10.0.2.7"], &[]), "10.0.2.0/24");
        assert_eq!(choose(&["10.0.2.0/23"], &["10.0.3.7"], &[]), "10.0.0.0/24", "the CIDR now belongs to another node");
        assert_eq!(choose(&[], &["192.168.0.7"], &[]), "10.0.0.0/24", "the IP is outside the cluster CIDR");
        assert_eq!(choose(&[], &[], &["10.0.0.7"]), "10.0.1.0/24");
        assert_eq!(choose(&["10.0.0.0/23", "10.0.2.0/24"], &[], &["10.0.3.7"]), "10.0.3.0/24", "no other CIDR is free");
    }

    #[test]
    fn cidrs_are_allocated_in_order_without_overlap() {
        let allocate = |taken: &[&str]| allocate("10.0.0.0/22", 24, taken.iter().copied());
        assert_eq!(allocate(&[]).as_deref(), Some("10.0.0.0/24"));
        assert_eq!(allocate(&["10.0.0.0/24", "10.0.2.0/24"]).as_deref(), Some("10.0.1.0/24"));
        assert_eq!(allocate(&["10.0.0.0/23"]).as_deref(), Some("10.0.2.0/24"), "a larger CIDR occupies several blocks");
        assert_eq!(allocate(&["192.168.0.0/24"]).as_deref(), Some("10.0.0.0/24"), "a foreign CIDR is ignored");
        assert_eq!(allocate(&["10.0.0.0/22"]), None);
        assert_eq!(super::allocate("nonsense", 24, []), None);
    }
}
