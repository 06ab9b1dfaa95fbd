//! The probes of features outside nftables. Each returns the kernel's errno.

use std::{
    fs::{self, File},
    io,
};

use netlink::{Connection, NETLINK_ROUTE};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage},
    route::RouteHeader,
    rule::{RuleAction, RuleAttribute, RuleMessage},
};
use nix::{
    errno::Errno,
    sys::socket::{self, SockFlag, SockType},
};

/// Requests a link with an invalid MAC address, which only the driver rejects. A link that was created would have to be deleted, and
/// the kernel then holds the RTNL lock, which all namespaces share, during an RCU grace period.
pub fn link(kind: InfoKind) -> io::Result<()> {
    let mut link = LinkMessage::default();
    link.attributes = vec![LinkAttribute::Address(vec![0; 6]), LinkAttribute::LinkInfo(vec![LinkInfo::Kind(kind)])];

    match create(RouteNetlinkMessage::NewLink(link)) {
        Err(error) if error.raw_os_error() == Some(Errno::EADDRNOTAVAIL as i32) => Ok(()),
        result => result,
    }
}

pub fn routing_rule(family: AddressFamily) -> io::Result<()> {
    let mut rule = RuleMessage::default();
    rule.header.family = family;
    rule.header.table = RouteHeader::RT_TABLE_MAIN;
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![RuleAttribute::Priority(1)];
    create(RouteNetlinkMessage::NewRule(rule))
}

pub fn conntrack_netlink() -> io::Result<()> {
    nftables::conntrack::open_tcp_flows().map(drop).map_err(io_error)
}

/// The tracker is a part of `nf_conntrack`, which the earlier probes have loaded, and has its own sysctls.
pub fn sctp_conntrack() -> io::Result<()> {
    fs::metadata("/proc/sys/net/netfilter/nf_conntrack_sctp_timeout_established").map(drop)
}

pub fn tun() -> io::Result<()> {
    ignore_permissions(File::open("/dev/net/tun").map(drop))
}

pub fn ipv6() -> io::Result<()> {
    open_socket(socket::AddressFamily::Inet6)
}

pub fn packet_socket() -> io::Result<()> {
    ignore_permissions(open_socket(socket::AddressFamily::Packet))
}

pub fn io_error(error: nftables::Error) -> io::Error {
    match error {
        nftables::Error::Unsupported(source) | nftables::Error::Rejected { source, .. } => source,
        nftables::Error::PermissionDenied => Errno::EPERM.into(),
    }
}

fn create(request: RouteNetlinkMessage) -> io::Result<()> {
    Connection::open(NETLINK_ROUTE)?.request([(request, NLM_F_CREATE | NLM_F_EXCL)])?;
    Ok(())
}

fn open_socket(family: socket::AddressFamily) -> io::Result<()> {
    socket::socket(family, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    Ok(())
}

/// A container may withhold a device or `CAP_NET_RAW`, which is no fault of the kernel.
fn ignore_permissions(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::PermissionDenied { Ok(()) } else { Err(error) })
}
