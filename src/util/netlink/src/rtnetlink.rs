//! Builds and executes rtnetlink requests. Those that add an address or route replace an existing one.

use std::{io, net::IpAddr};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    address::{AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope},
    link::{LinkAttribute, LinkFlags, LinkMessage},
    route::{RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType},
    rule::{RuleAction, RuleAttribute, RuleMessage},
};
use nix::errno::Errno;

use crate::{Connection, NETLINK_ROUTE};

/// The index of `lo` in every namespace.
pub const LOOPBACK_INDEX: u32 = 1;
/// The routing table of the host's own addresses, which the kernel consults first.
const TABLE_LOCAL: u8 = 255;

/// A message and its flags.
pub type Request = (RouteNetlinkMessage, u16);

/// Executes all `requests` on a new socket.
///
/// # Errors
/// Returns the first error.
pub fn execute(requests: impl IntoIterator<Item = Request>) -> io::Result<()> {
    Connection::open(NETLINK_ROUTE)?.request(requests)?;
    Ok(())
}

/// Executes a request to delete something, which need not exist.
///
/// # Errors
/// Fails if the kernel rejects the request for another reason.
pub fn delete(request: Request) -> io::Result<()> {
    match execute([request]) {
        Err(error) if is_not_found(&error) => Ok(()),
        result => result,
    }
}

/// Returns the link called `name`, if there is one.
///
/// # Errors
/// Fails if the socket cannot be opened, or the kernel rejects the request.
pub fn get_link(name: &str) -> io::Result<Option<LinkMessage>> {
    let mut link = LinkMessage::default();
    link.attributes.push(LinkAttribute::IfName(name.to_owned()));

    match Connection::open(NETLINK_ROUTE)?.request([(RouteNetlinkMessage::GetLink(link), 0)]) {
        Ok(responses) => Ok(responses.into_iter().find_map(|response| match response {
            RouteNetlinkMessage::NewLink(link) => Some(link),
            _ => None,
        })),
        Err(error) if is_not_found(&error.source) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The errors for a missing link, route and address.
fn is_not_found(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::ENODEV | Errno::ESRCH | Errno::EADDRNOTAVAIL))
}

/// `ip link set LINK up`.
pub fn set_up(link: u32) -> Request {
    set_up_flag(link, LinkFlags::Up)
}

/// The kernel also deletes the link's routes.
pub fn set_down(link: u32) -> Request {
    set_up_flag(link, LinkFlags::empty())
}

fn set_up_flag(link: u32, flags: LinkFlags) -> Request {
    let mut message = link_message(link);
    message.header.flags = flags;
    message.header.change_mask = LinkFlags::Up;
    (RouteNetlinkMessage::SetLink(message), 0)
}

/// `ip link set LINK ATTRIBUTE`.
pub fn set_link(link: u32, attribute: LinkAttribute) -> Request {
    let mut message = link_message(link);
    message.attributes.push(attribute);
    (RouteNetlinkMessage::SetLink(message), 0)
}

/// The kernel also deletes the link's peer and routes.
pub fn delete_link(link: u32) -> Request {
    (RouteNetlinkMessage::DelLink(link_message(link)), 0)
}

fn link_message(link: u32) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = link;
    message
}

/// An IPv6 address is usable at once, without duplicate address detection.
pub fn add_address(link: u32, address: impl Into<IpNet>) -> Request {
    let mut message = address_message(link, address.into());
    message.header.flags = AddressHeaderFlags::Nodad;
    message.header.scope = if link == LOOPBACK_INDEX { AddressScope::Host } else { AddressScope::Universe };
    (RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
}

/// `ip address del ADDRESS dev LINK`.
pub fn delete_address(link: u32, address: impl Into<IpNet>) -> Request {
    (RouteNetlinkMessage::DelAddress(address_message(link, address.into())), 0)
}

/// The fields that identify an address, for a request with other flags or attributes than [`add_address`] sets.
pub fn address_message(link: u32, address: IpNet) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = address_family(address.addr());
    message.header.index = link;
    message.header.prefix_len = address.prefix_len();
    message.attributes = vec![AddressAttribute::Local(address.addr()), AddressAttribute::Address(address.addr())];
    message
}

/// A route, in the terms of `ip route`.
#[derive(Debug, Clone)]
#[must_use]
pub struct Route(RouteMessage);

impl Route {
    /// `DESTINATION dev LINK`.
    pub fn new(destination: impl Into<IpNet>, link: u32) -> Self {
        let destination = destination.into();
        let mut message = RouteMessage::default();
        message.header = RouteHeader {
            address_family: address_family(destination.addr()),
            destination_prefix_length: destination.prefix_len(),
            table: RouteHeader::RT_TABLE_MAIN,
            protocol: RouteProtocol::Static,
            scope: RouteScope::Link,
            kind: RouteType::Unicast,
            ..RouteHeader::default()
        };
        message.attributes = vec![RouteAttribute::Destination(destination.network().into()), RouteAttribute::Oif(link)];
        Self(message)
    }

    /// `local CIDR dev lo`, which makes every address in `cidr` the host's own, like those in 127.0.0.0/8.
    pub fn local(cidr: impl Into<IpNet>) -> Self {
        let mut route = Self::new(cidr, LOOPBACK_INDEX).in_local_table();
        route.0.header.scope = RouteScope::Host;
        route.0.header.kind = RouteType::Local;
        route
    }

    /// `via GATEWAY onlink`.
    pub fn via(mut self, gateway: IpAddr) -> Self {
        self.0.header.scope = RouteScope::Universe;
        self.0.header.flags = RouteFlags::Onlink;
        self.with(RouteAttribute::Gateway(gateway.into()))
    }

    /// `src SOURCE`.
    pub fn source(self, source: IpAddr) -> Self {
        self.with(RouteAttribute::PrefSource(source.into()))
    }

    /// `metric METRIC`.
    pub fn metric(self, metric: u32) -> Self {
        self.with(RouteAttribute::Priority(metric))
    }

    /// `table local`.
    pub fn in_local_table(mut self) -> Self {
        self.0.header.table = TABLE_LOCAL;
        self
    }

    /// `ip route replace`.
    pub fn replace(self) -> Request {
        (RouteNetlinkMessage::NewRoute(self.0), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// `ip route del`.
    pub fn delete(self) -> Request {
        (RouteNetlinkMessage::DelRoute(self.0), 0)
    }

    fn with(mut self, attribute: RouteAttribute) -> Self {
        self.0.attributes.push(attribute);
        self
    }
}

/// `ip rule add pref 10 iif LINK lookup local; ip rule del pref 0`: only packets from `link` are delivered locally.
pub fn restrict_local_table(family: AddressFamily, link: &str) -> [Request; 2] {
    let rule = |attributes| {
        let mut message = RuleMessage::default();
        message.header.family = family;
        message.header.table = TABLE_LOCAL;
        message.header.action = RuleAction::ToTable;
        message.attributes = attributes;
        message
    };

    let restricted = rule(vec![RuleAttribute::Priority(10), RuleAttribute::Iifname(link.to_owned())]);
    [
        (RouteNetlinkMessage::NewRule(restricted), NLM_F_CREATE | NLM_F_EXCL),
        (RouteNetlinkMessage::DelRule(rule(vec![RuleAttribute::Priority(0)])), 0),
    ]
}

/// The family of `ip`.
pub fn address_family(ip: IpAddr) -> AddressFamily {
    if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}
