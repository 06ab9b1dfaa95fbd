//! The properties of a packet that rules can load, and their nftables data types.

use std::net::IpAddr;

/// The size of a register. Each field of a concatenation starts in a new one.
pub(crate) const REGISTER_BYTES: usize = 4;
pub(crate) const IFNAMSIZ: usize = 16;

/// The bits of [`Field::CtState`].
#[allow(missing_docs)]
pub mod ct_state {
    pub const INVALID: u32 = 1 << 0;
    pub const ESTABLISHED: u32 = 1 << 1;
    pub const RELATED: u32 = 1 << 2;
    pub const NEW: u32 = 1 << 3;
}

/// The bits of [`Field::CtStatus`].
#[allow(missing_docs)]
pub mod ct_status {
    pub const DNAT: u32 = 1 << 5;
}

/// The values of [`Field::SaddrType`] and [`Field::DaddrType`].
pub mod address_type {
    /// An address of this host (`RTN_LOCAL`).
    pub const LOCAL: u32 = 2;
}

/// An IP family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Family {
    /// `NFPROTO_IPV4`.
    Ipv4 = 2,
    /// `NFPROTO_IPV6`.
    Ipv6 = 10,
}

impl Family {
    /// The family of `ip`.
    pub fn of(ip: IpAddr) -> Self {
        if ip.is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }

    pub(crate) fn address_bytes(self) -> usize {
        match self {
            Self::Ipv4 => 4,
            Self::Ipv6 => 16,
        }
    }
}

/// A property of a packet. Each is documented with its name in `nft`. A rule that uses a field of one family matches only packets of
/// that family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    /// `ip saddr` or `ip6 saddr`.
    Saddr(Family),
    /// `ip daddr` or `ip6 daddr`.
    Daddr(Family),
    /// `meta l4proto`.
    Protocol,
    /// `th sport`.
    Sport,
    /// `th dport`.
    Dport,
    /// The VNI of a VXLAN packet, `@th,96,24`. The rule must match the protocol and the port first.
    VxlanId,
    /// `iifname`.
    Iifname,
    /// `oifname`.
    Oifname,
    /// `meta mark`.
    Mark,
    /// `ct state`.
    CtState,
    /// `ct status`.
    CtStatus,
    /// `ct original ip saddr`: the source before SNAT.
    OriginalSaddr(Family),
    /// `ct original ip daddr`: the destination before DNAT.
    OriginalDaddr(Family),
    /// `ct original proto-dst`: the destination port before DNAT.
    OriginalDport,
    /// `fib saddr type`.
    SaddrType,
    /// `fib daddr type`.
    DaddrType,
    /// `numgen random mod N`.
    Random(u32),
}

impl Field {
    pub(crate) fn family(self) -> Option<Family> {
        match self {
            Self::Saddr(family) | Self::Daddr(family) | Self::OriginalSaddr(family) | Self::OriginalDaddr(family) => {
                Some(family)
            }
            _ => None,
        }
    }

    pub(crate) fn bytes(self) -> usize {
        match self {
            Self::Protocol => 1,
            Self::VxlanId => 3,
            Self::Sport | Self::Dport | Self::OriginalDport => 2,
            Self::Iifname | Self::Oifname => IFNAMSIZ,
            _ => self.family().map_or(size_of::<u32>(), Family::address_bytes),
        }
    }

    /// The ID of the data type in `nft`. The kernel only stores it, for `nft list`.
    pub(crate) fn type_id(self) -> u32 {
        match self {
            Self::Saddr(family) | Self::Daddr(family) | Self::OriginalSaddr(family) | Self::OriginalDaddr(family) => {
                if family == Family::Ipv4 {
                    7
                } else {
                    8
                }
            }
            Self::VxlanId => 4,
            Self::Protocol => 12,
            Self::Sport | Self::Dport | Self::OriginalDport => 13,
            // `nft` has no other 32-bit integer type that may be part of a concatenation.
            Self::Mark | Self::Random(_) => 19,
            Self::CtState => 26,
            Self::CtStatus => 28,
            Self::SaddrType | Self::DaddrType => 38,
            Self::Iifname | Self::Oifname => 41,
        }
    }

    pub(crate) fn is_big_endian(self) -> bool {
        self.family().is_some()
            || matches!(self, Self::VxlanId | Self::Protocol | Self::Sport | Self::Dport | Self::OriginalDport)
    }
}
