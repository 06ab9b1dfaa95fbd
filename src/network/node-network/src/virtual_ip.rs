//! Recognizes the address that the `virtual-ip` crate assigns. It is not the host's own, and it is renewed several times a
//! second, so snapshots and notifications leave it out.

use netlink_packet_core::NetlinkHeader;
use netlink_packet_route::{AddressFamily, address::AddressHeaderFlags};
use nix::libc::{RTM_DELADDR, RTM_NEWADDR};

/// Whether an address is deprecated, expires and has no subnet.
pub fn is_address(family: AddressFamily, prefix_len: u8, flags: AddressHeaderFlags) -> bool {
    let is_expiring = flags.contains(AddressHeaderFlags::Deprecated) && !flags.contains(AddressHeaderFlags::Permanent);
    match (family, prefix_len) {
        (AddressFamily::Inet, 32) => is_expiring,
        // A DHCPv6 lease near its end differs only in this flag.
        (AddressFamily::Inet6, 128) => is_expiring && flags.contains(AddressHeaderFlags::Nodad),
        _ => false,
    }
}

/// Whether a notification is about such an address.
pub fn is_notification(header: &NetlinkHeader, payload: &[u8]) -> bool {
    // The first fields of `struct ifaddrmsg`.
    let &[family, prefix_len, flags, ..] = payload else { return false };
    matches!(header.message_type, RTM_NEWADDR | RTM_DELADDR)
        && is_address(family.into(), prefix_len, AddressHeaderFlags::from_bits_retain(flags))
}
