//! A range of IPv4 addresses, as `127.64.0.0/18` says it.

use std::{fmt, net::Ipv4Addr};

/// All addresses that begin alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// Its first address.
    pub first: Ipv4Addr,
    /// How many bits are alike; from 1 to 32.
    pub bits: u8,
}

impl Range {
    /// One address alone.
    pub const fn one(address: Ipv4Addr) -> Self {
        Self { first: address, bits: 32 }
    }

    /// The range that `cidr` means; `None` when it means none.
    pub fn parse(cidr: &str) -> Option<Self> {
        let net = apimachinery::cidr::parse_v4(cidr).filter(|net| net.prefix_len() > 0)?;
        Some(Self { first: net.network(), bits: net.prefix_len() })
    }

    /// Ones where its addresses are alike.
    pub fn mask(self) -> Ipv4Addr {
        Ipv4Addr::from(u32::MAX << (32 - u32::from(self.bits)))
    }

    /// Whether an address is one of it.
    pub fn contains(self, address: Ipv4Addr) -> bool {
        address & self.mask() == self.first
    }

    /// How many addresses it has, up to 2³¹.
    pub fn size(self) -> u32 {
        1 << (32 - u32::from(self.bits))
    }
}

impl fmt::Display for Range {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.first, self.bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_begins_where_its_bits_say() {
        let range = Range::parse("127.65.3.9/18").expect("a range");
        assert_eq!((range.to_string(), range.size()), ("127.65.0.0/18".to_owned(), 1 << 14));
        assert_eq!(range.mask().to_string(), "255.255.192.0");
        let has = |address: [u8; 4]| range.contains(address.into());
        assert!(has([127, 65, 0, 0]) && has([127, 65, 63, 255]) && !has([127, 65, 64, 0]));
        assert_eq!(Range::parse("1.2.3.4/32"), Some(Range::one([1, 2, 3, 4].into())));
        for wrong in ["", "1.2.3.4", "1.2.3.4/0", "1.2.3.4/33", "x/8", "::/8"] {
            assert_eq!(Range::parse(wrong), None, "{wrong}");
        }
    }
}
