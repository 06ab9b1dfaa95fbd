//! Blocks of addresses, and the loopback addresses that stand for pods and Services.
//!
//! Linux lets any process bind any address of 127.0.0.0/8, so a cluster needs no privileges to give each pod and Service
//! one of its own. The part that is theirs is 127.64.0.0/10; the rest is the host's, and is refused where Kubernetes refuses loopback
//! addresses.

use std::net::IpAddr;

/// A block of addresses (`10.0.0.0/8`): one of them, and how many first bits all share with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Block(IpAddr, u8);

impl Block {
    /// Reads one; `None` when the text is none.
    pub fn parse(text: &str) -> Option<Self> {
        let (address, bits) = text.split_once('/')?;
        Some(Self(address.parse().ok()?, bits.parse().ok()?))
    }

    /// Whether `address` is in it.
    pub fn contains(self, address: IpAddr) -> bool {
        let (own, other, all) = match (self.0, address) {
            (IpAddr::V4(own), IpAddr::V4(other)) => (u128::from(own.to_bits()), u128::from(other.to_bits()), 32),
            (IpAddr::V6(own), IpAddr::V6(other)) => (own.to_bits(), other.to_bits(), 128),
            _ => return false,
        };
        let rest = u32::saturating_sub(all, self.1.into());
        own.checked_shr(rest) == other.checked_shr(rest)
    }
}

/// Whether `address` belongs to the loopback network's pods or Services (127.64.0.0/10).
pub fn is_cluster_address(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if matches!(address.octets(), [127, 64..=127, _, _]))
}
