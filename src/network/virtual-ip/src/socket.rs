//! A raw socket for the ARP or NDP packets of one interface.

use std::{
    ffi::OsString,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddrV6},
    os::fd::{AsRawFd, OwnedFd},
};

use nix::{
    errno::Errno,
    libc,
    sys::socket::{
        AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn6, SockaddrLike, bind, recv,
        sendto, setsockopt, socket, sockopt,
    },
};
use tokio::io::{Interest, unix::AsyncFd};

use crate::{
    Mac,
    election::Message,
    link::Link,
    packet::{self, Packet},
};

/// Receivers drop NDP packets with any other hop limit.
const NDP_HOP_LIMIT: libc::c_int = 255;
/// Probes go here too, because the other candidates are not in the IP's solicited-node group.
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// Longer packets are truncated.
const PACKET_BYTES_MAX: usize = 32;

pub struct Socket {
    ip: IpAddr,
    link: u32,
    fd: AsyncFd<OwnedFd>,
}

/// Requires `CAP_NET_RAW`.
pub fn open_unbound(ip: IpAddr) -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    if ip.is_ipv4() {
        return Ok(socket(AddressFamily::Packet, SockType::Datagram, flags, None)?);
    }

    let socket = socket(AddressFamily::Inet6, SockType::Raw, flags, SockProtocol::IcmpV6)?;
    setsockopt(&socket, sockopt::Ipv6MulticastHops, &NDP_HOP_LIMIT)?;
    Ok(socket)
}

impl Socket {
    pub fn open(ip: IpAddr, link: &Link) -> io::Result<Self> {
        let fd = open_unbound(ip)?;
        if ip.is_ipv4() {
            bind(fd.as_raw_fd(), &arp_broadcast(link.index)?)?;
        } else {
            setsockopt(&fd, sockopt::BindToDevice, &OsString::from(&link.name))?;
        }

        // SAFETY: the `OwnedFd` keeps its descriptor open and unchanged until the `AsyncFd` drops it.
        let fd = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?;
        Ok(Self { ip, link: link.index, fd })
    }

    pub fn send(&self, message: Message, mac: Mac) -> io::Result<()> {
        let Some(bytes) = packet::encode(self.ip, mac, message) else { return Ok(()) };
        if self.ip.is_ipv4() {
            sendto(self.fd.as_raw_fd(), &bytes, &arp_broadcast(self.link)?, MsgFlags::empty())?;
        } else {
            let destination = SockaddrIn6::from(SocketAddrV6::new(ALL_NODES, 0, 0, self.link));
            sendto(self.fd.as_raw_fd(), &bytes, &destination, MsgFlags::empty())?;
        }
        Ok(())
    }

    /// Waits for a packet, and returns it if it is about the IP. Cancel safe.
    pub async fn receive(&self) -> io::Result<Option<Packet>> {
        let mut buffer = [0; PACKET_BYTES_MAX];
        let read = |fd: &OwnedFd| recv(fd.as_raw_fd(), &mut buffer, MsgFlags::empty()).map_err(io::Error::from);
        let length = self.fd.async_io(Interest::READABLE, read).await?;
        Ok(buffer.get(..length).and_then(|bytes| packet::decode(self.ip, bytes)))
    }
}

fn arp_broadcast(link: u32) -> nix::Result<LinkAddr> {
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
    unsafe { LinkAddr::from_raw((&raw const broadcast).cast(), None) }.ok_or(Errno::EINVAL)
}
