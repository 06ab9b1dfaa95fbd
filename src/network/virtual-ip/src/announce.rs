//! Gratuitous ARP and unsolicited neighbour advertisements, which update the neighbour caches of a segment.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6},
    os::fd::{AsRawFd, OwnedFd},
};

use nix::{
    errno::Errno,
    libc,
    sys::socket::{
        AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn6, SockaddrLike, sendto,
        setsockopt, socket, sockopt,
    },
};

/// Ethernet, IPv4, the lengths of their addresses, and the request opcode.
const ARP_REQUEST_HEADER: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
/// The ICMPv6 type and code, a checksum that the kernel fills in, and the Override flag.
const ADVERTISEMENT_HEADER: [u8; 8] = [136, 0, 0, 0, 0x20, 0, 0, 0];
/// The type of the Target Link-Layer Address option, and its length in units of 8 bytes.
const TARGET_MAC_OPTION: [u8; 2] = [2, 1];
/// Receivers drop NDP packets with any other hop limit.
const NDP_HOP_LIMIT: libc::c_int = 255;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// Opens a socket for announcing `ip`, which requires `CAP_NET_RAW`.
pub fn open_socket(ip: IpAddr) -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    if ip.is_ipv4() {
        return Ok(socket(AddressFamily::Packet, SockType::Datagram, flags, None)?);
    }

    let socket = socket(AddressFamily::Inet6, SockType::Raw, flags, SockProtocol::IcmpV6)?;
    setsockopt(&socket, sockopt::Ipv6MulticastHops, &NDP_HOP_LIMIT)?;
    Ok(socket)
}

/// Announces on the interface with the index `link` that `ip` is at `mac`.
pub fn send(ip: IpAddr, link: u32, mac: [u8; 6]) -> io::Result<()> {
    let socket = open_socket(ip)?;
    match ip {
        IpAddr::V4(ip) => send_arp(&socket, ip, link, mac)?,
        IpAddr::V6(ip) => send_advertisement(&socket, ip, link, mac)?,
    };
    Ok(())
}

fn send_arp(socket: &OwnedFd, ip: Ipv4Addr, link: u32, mac: [u8; 6]) -> nix::Result<usize> {
    let broadcast = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
        sll_ifindex: link.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff; 8],
    };
    // SAFETY: the pointer is to an initialized `sockaddr_ll`, which the call copies.
    let destination = unsafe { LinkAddr::from_raw((&raw const broadcast).cast(), None) }.ok_or(Errno::EINVAL)?;

    let packet = [ARP_REQUEST_HEADER.as_slice(), &mac, &ip.octets(), &[0; 6], &ip.octets()].concat();
    sendto(socket.as_raw_fd(), &packet, &destination, MsgFlags::empty())
}

fn send_advertisement(socket: &OwnedFd, ip: Ipv6Addr, link: u32, mac: [u8; 6]) -> nix::Result<usize> {
    let destination = SockaddrIn6::from(SocketAddrV6::new(ALL_NODES, 0, 0, link));
    let packet = [ADVERTISEMENT_HEADER.as_slice(), &ip.octets(), &TARGET_MAC_OPTION, &mac].concat();
    sendto(socket.as_raw_fd(), &packet, &destination, MsgFlags::empty())
}
