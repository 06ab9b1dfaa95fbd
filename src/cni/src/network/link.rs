//! What a pod's link is made of, in the kernel's words.
//!
//! Both ends have the same hardware address, and neither asks for the other's: there is nobody else on the link.

use std::{io, net::Ipv4Addr};

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    address::{AddressAttribute, AddressMessage, AddressScope},
    link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage},
    route::{
        RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
    },
};
use netlink_sys::protocols::NETLINK_ROUTE;

use super::{Range, netlink};

/// The table that the kernel looks into first, and where it has its own addresses.
const TABLE_LOCAL: u8 = 255;
/// In every namespace.
pub const LOOPBACK: u32 = 1;
/// In a namespace that has only the loopback link so far.
const POD_END: u32 = 2;
const POD_END_NAME: &str = "eth0";
const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

type Request = (RouteNetlinkMessage, u16);

/// Carries out `requests` in the namespace of this thread.
pub fn ask(requests: Vec<Request>) -> io::Result<()> {
    netlink::ask(NETLINK_ROUTE, requests).map(|_| ())
}

/// A link with one end here, called `name`, and the other in `namespace`, where it is not up yet.
pub fn make(name: &str, address: Ipv4Addr, namespace: i32) -> Request {
    let [a, b, c, d] = address.octets();
    // Locally administered, as the second bit says.
    let hardware = vec![2, 0, a, b, c, d];
    let end = |name: &str, attributes: Vec<LinkAttribute>| {
        let mut end = LinkMessage::default();
        end.header.flags = LinkFlags::Up | LinkFlags::Noarp;
        end.header.change_mask = end.header.flags;
        let own = [LinkAttribute::IfName(name.to_owned()), LinkAttribute::Address(hardware.clone())];
        end.attributes = own.into_iter().chain(attributes).collect();
        end
    };
    let mut theirs = end(POD_END_NAME, vec![LinkAttribute::NetNsFd(namespace)]);
    theirs.header.index = POD_END;

    // It is made first, and cannot be up alone.
    theirs.header.flags = LinkFlags::Noarp;
    let info = vec![LinkInfo::Kind(InfoKind::Veth), LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(theirs)))];
    let link = end(name, vec![LinkAttribute::LinkInfo(info)]);
    (RouteNetlinkMessage::NewLink(link), NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)
}

/// The number of a link, once it carries what is sent.
///
/// The kernel lets a link send only some time after its other end is up, but makes up for it before it answers who asks
/// (since 6.8; before that a first packet may be lost, and is sent again a second later).
pub fn number(name: &str) -> io::Result<u32> {
    let told = netlink::ask(NETLINK_ROUTE, vec![(RouteNetlinkMessage::GetLink(named(name)), NLM_F_ACK)])?;
    let number = told.iter().find_map(|message| match message {
        RouteNetlinkMessage::NewLink(link) => Some(link.header.index),
        _other => None,
    });
    number.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Takes a link away, with its other end and all that leads there.
pub fn remove(name: &str) -> Request {
    (RouteNetlinkMessage::DelLink(named(name)), NLM_F_ACK)
}

fn named(name: &str) -> LinkMessage {
    let mut link = LinkMessage::default();
    link.attributes.push(LinkAttribute::IfName(name.to_owned()));
    link
}

/// What is to be set in a pod's namespace whose addresses are `own`, the first of which is for the cluster.
///
/// The kernel gives the loopback link all of 127.0.0.0/8. Here it has only what lies below the `cluster`'s addresses.
pub fn inside(own: [Ipv4Addr; 2], cluster: [Range; 2]) -> Vec<Request> {
    let localhost = |bits| Range { first: Ipv4Addr::LOCALHOST, bits };
    let mut requests =
        vec![remove_address(LOOPBACK, localhost(8)), address(LOOPBACK, localhost(10), AddressScope::Host), up(POD_END)];
    requests.extend(own.map(|own| address(POD_END, Range::one(own), AddressScope::Universe)));
    let [for_cluster, for_others] = own;
    requests.extend(cluster.map(|range| route(range, RouteHeader::RT_TABLE_MAIN, POD_END, Some(for_cluster))));
    requests.push(default_route(POD_END, for_others));
    requests
}

/// The ways to a pod's addresses `own` by the link of number `link`. Who dials the first from here, and says nothing of
/// itself, is `node`.
///
/// The first may be in 127.0.0.0/8, which is all this machine's own: what is more exact in the same table wins.
pub fn outside(own: [Ipv4Addr; 2], link: u32, node: Ipv4Addr) -> Vec<Request> {
    let [for_cluster, for_others] = own.map(Range::one);
    vec![route(for_others, RouteHeader::RT_TABLE_MAIN, link, None), route(for_cluster, TABLE_LOCAL, link, Some(node))]
}

/// Lets a link carry something.
pub fn up(link: u32) -> Request {
    let mut message = LinkMessage::default();
    message.header.index = link;
    message.header.flags = LinkFlags::Up;
    message.header.change_mask = LinkFlags::Up;
    (RouteNetlinkMessage::SetLink(message), NLM_F_ACK)
}

/// An address of a link, and the route to those beside it.
pub fn address(link: u32, of: Range, scope: AddressScope) -> Request {
    let mut message = address_message(link, of);
    message.header.scope = scope;
    (RouteNetlinkMessage::NewAddress(message), NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE)
}

/// Takes an address away from a link.
pub fn remove_address(link: u32, of: Range) -> Request {
    (RouteNetlinkMessage::DelAddress(address_message(link, of)), NLM_F_ACK)
}

fn address_message(link: u32, of: Range) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.index = link;
    message.header.prefix_len = of.bits;
    let first = of.first.into();
    message.attributes = vec![AddressAttribute::Local(first), AddressAttribute::Address(first)];
    message
}

/// A route by a link; who says nothing of itself sends from `source`.
pub fn route(to: Range, table: u8, link: u32, source: Option<Ipv4Addr>) -> Request {
    let source = source.map(|source| RouteAttribute::PrefSource(RouteAddress::Inet(source)));
    let attributes = [RouteAttribute::Destination(RouteAddress::Inet(to.first)), RouteAttribute::Oif(link)];
    let (scope, kind) = (RouteScope::Link, RouteType::Unicast);
    let header = RouteHeader { destination_prefix_length: to.bits, table, scope, kind, ..Default::default() };
    new_route(header, attributes.into_iter().chain(source).collect())
}

/// To everywhere else. By a gateway, which is but a name for the other end: without one the kernel would keep an entry for
/// each address that is spoken to.
pub fn default_route(link: u32, source: Ipv4Addr) -> Request {
    let attributes = vec![
        RouteAttribute::Gateway(RouteAddress::Inet(GATEWAY)),
        RouteAttribute::Oif(link),
        RouteAttribute::PrefSource(RouteAddress::Inet(source)),
    ];
    let (table, kind) = (RouteHeader::RT_TABLE_MAIN, RouteType::Unicast);
    new_route(RouteHeader { table, kind, flags: RouteFlags::Onlink, ..Default::default() }, attributes)
}

/// Makes all addresses of a range this machine's own, as those of 127.0.0.0/8 are: anybody may listen at them.
pub fn own(range: Range) -> Request {
    let attributes = vec![RouteAttribute::Destination(RouteAddress::Inet(range.first)), RouteAttribute::Oif(LOOPBACK)];
    let (table, scope, kind) = (TABLE_LOCAL, RouteScope::Host, RouteType::Local);
    new_route(
        RouteHeader { destination_prefix_length: range.bits, table, scope, kind, ..Default::default() },
        attributes,
    )
}

fn new_route(header: RouteHeader, attributes: Vec<RouteAttribute>) -> Request {
    let mut message = RouteMessage::default();
    message.header = RouteHeader { address_family: AddressFamily::Inet, protocol: RouteProtocol::Static, ..header };
    message.attributes = attributes;
    (RouteNetlinkMessage::NewRoute(message), NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE)
}
