//! Applies a plan's changes over netlink.

use std::net::IpAddr;

use netlink::{
    Connection,
    rtnetlink::{self, address_family},
};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    address::{AddressAttribute, AddressHeaderFlags, AddressMessage, CacheInfo},
    neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState},
    route::{RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteScope},
};

use crate::{
    Error,
    plan::{Change, Entry},
    snapshot::{Address, Neighbour, Route},
};

/// Applies all changes that the kernel accepts, and returns the first error.
pub fn apply(connection: &mut Connection, changes: &[Change]) -> Result<(), Error> {
    let Err(error) = connection.request(changes.iter().map(request)) else { return Ok(()) };

    let action = match error.index.and_then(|index| changes.get(index)) {
        Some(Change::Add(entry)) => format!("add {}", describe(entry)),
        Some(Change::Delete(entry)) => format!("delete {}", describe(entry)),
        None => "update routes".to_owned(),
    };
    Err(Error::host(action)(error))
}

fn describe(entry: &Entry) -> String {
    match entry {
        Entry::Address(address) => format!("address {}", address.cidr),
        Entry::Neighbour(neighbour) => format!("the VXLAN entry of {}", neighbour.ip),
        Entry::Route(route) => format!("the route to {}", route.destination),
    }
}

fn request(change: &Change) -> (RouteNetlinkMessage, u16) {
    use RouteNetlinkMessage::{DelAddress, DelNeighbour, DelRoute, NewAddress, NewNeighbour, NewRoute};

    let add = NLM_F_CREATE | NLM_F_REPLACE;
    match change {
        Change::Add(Entry::Address(address)) => (NewAddress(address_message(address)), add),
        Change::Add(Entry::Neighbour(neighbour)) => (NewNeighbour(neighbour_message(neighbour)), add),
        Change::Add(Entry::Route(route)) => (NewRoute(route_message(route, RouteScope::Universe)), add),
        Change::Delete(Entry::Address(address)) => (DelAddress(address_message(address)), 0),
        Change::Delete(Entry::Neighbour(neighbour)) => (DelNeighbour(neighbour_message(neighbour)), 0),
        // This scope matches every scope.
        Change::Delete(Entry::Route(route)) => (DelRoute(route_message(route, RouteScope::NoWhere)), 0),
    }
}

fn address_message(address: &Address) -> AddressMessage {
    let mut message = rtnetlink::address_message(address.link, address.cidr);
    message.header.scope = address.scope;

    if address.cidr.addr().is_ipv6() {
        message.header.flags = AddressHeaderFlags::Nodad;
    }
    if !address.stable {
        let mut deprecated = CacheInfo::default();
        deprecated.ifa_valid = u32::MAX;
        message.attributes.push(AddressAttribute::CacheInfo(deprecated));
    }
    message
}

fn neighbour_message(neighbour: &Neighbour) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = address_family(neighbour.ip);
    message.header.ifindex = neighbour.link;
    message.header.state = NeighbourState::Permanent;
    if neighbour.is_fdb {
        message.header.family = AddressFamily::Bridge;
        message.header.flags = NeighbourFlags::Own;
    }

    let destination = match neighbour.ip {
        IpAddr::V4(ip) => NeighbourAddress::Inet(ip),
        IpAddr::V6(ip) => NeighbourAddress::Inet6(ip),
    };
    message.attributes =
        vec![NeighbourAttribute::Destination(destination), NeighbourAttribute::LinkLayerAddress(neighbour.mac.into())];
    message
}

fn route_message(route: &Route, scope: RouteScope) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = address_family(route.destination.addr());
    message.header.destination_prefix_length = route.destination.prefix_len();
    message.header.table = route.table;
    message.header.protocol = route.protocol;
    message.header.kind = route.kind;
    message.header.scope = scope;
    if route.gateway.is_some_and(|gateway| gateway.is_ipv4()) {
        message.header.flags = RouteFlags::Onlink;
    }

    message.attributes =
        vec![RouteAttribute::Destination(route.destination.addr().into()), RouteAttribute::Priority(route.metric)];
    message.attributes.extend(route.link.map(RouteAttribute::Oif));
    message.attributes.extend(route.gateway.map(RouteAddress::from).map(RouteAttribute::Gateway));
    message.attributes.extend(route.source.map(RouteAddress::from).map(RouteAttribute::PrefSource));
    message
}
