//! A snapshot of the links, addresses and routes of the calling thread's network namespace.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use cluster_network::node::LINK_PREFIX;
use ipnet::IpNet;
use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    address::{AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope},
    link::{LinkAttribute, LinkMessage},
    route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType},
};

/// The `proto` of Coracle's routes, which distinguishes them from all others.
pub const PROTOCOL: RouteProtocol = RouteProtocol::Other(67);

#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    pub links: Vec<Link>,
    pub addresses: Vec<Address>,
    /// The IPv4 and IPv6 routes of all tables.
    pub routes: Vec<Route>,
}

#[derive(Debug, Clone, Default)]
pub struct Link {
    pub index: u32,
    pub name: String,
    pub mtu: u32,
}

#[derive(Debug, Clone)]
pub struct Address {
    pub link: u32,
    /// The address with the prefix length of its subnet.
    pub cidr: IpNet,
    pub scope: AddressScope,
    /// Not temporary, deprecated, secondary or a duplicate.
    pub stable: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    pub destination: IpNet,
    pub kind: RouteType,
    pub table: u8,
    pub protocol: RouteProtocol,
    pub metric: u32,
    pub link: Option<u32>,
    pub gateway: Option<IpAddr>,
    pub source: Option<IpAddr>,
}

impl Snapshot {
    pub fn read() -> io::Result<Self> {
        let mut snapshot = Self::default();
        for request in [
            RouteNetlinkMessage::GetLink(LinkMessage::default()),
            RouteNetlinkMessage::GetAddress(AddressMessage::default()),
            RouteNetlinkMessage::GetRoute(RouteMessage::default()),
        ] {
            for message in dump(request)? {
                match message {
                    RouteNetlinkMessage::NewLink(link) => snapshot.links.push(Link::parse(&link)),
                    RouteNetlinkMessage::NewAddress(address) => snapshot.addresses.extend(Address::parse(&address)),
                    RouteNetlinkMessage::NewRoute(route) => snapshot.routes.extend(Route::parse(&route)),
                    _ => {}
                }
            }
        }

        Ok(snapshot)
    }

    pub fn link(&self, index: u32) -> Option<&Link> {
        self.links.iter().find(|link| link.index == index)
    }

    /// Whether Coracle created the link.
    pub fn is_own_link(&self, index: u32) -> bool {
        self.link(index).is_some_and(|link| link.name.starts_with(LINK_PREFIX))
    }

    /// The routes that Coracle did not create.
    pub fn foreign_routes(&self) -> impl Iterator<Item = &Route> {
        let is_own =
            |route: &Route| route.protocol == PROTOCOL || route.link.is_some_and(|link| self.is_own_link(link));
        self.routes.iter().filter(move |route| !is_own(route))
    }
}

fn dump(request: RouteNetlinkMessage) -> io::Result<Vec<RouteNetlinkMessage>> {
    let socket = netlink_sys::Socket::new(netlink_sys::protocols::NETLINK_ROUTE)?;
    let mut message = NetlinkMessage::from(request);
    message.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    message.finalize();
    let mut packet = vec![0; message.buffer_len()];
    message.serialize(&mut packet);
    socket.send(&packet, 0)?;

    let mut messages = Vec::new();
    loop {
        let (packet, _) = socket.recv_from_full()?;
        let mut rest = packet.as_slice();
        while !rest.is_empty() {
            let response = NetlinkMessage::<RouteNetlinkMessage>::deserialize(rest).map_err(io::Error::other)?;
            rest = rest.get((response.header.length as usize).next_multiple_of(4)..).unwrap_or_default();
            match response.payload {
                NetlinkPayload::InnerMessage(message) => messages.push(message),
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                _ => return Ok(messages),
            }
        }
    }
}

impl Link {
    pub fn parse(message: &LinkMessage) -> Self {
        let mut link = Self { index: message.header.index, ..Self::default() };
        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name.clone_from(name),
                LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
                _ => {}
            }
        }
        link
    }
}

impl Address {
    fn parse(message: &AddressMessage) -> Option<Self> {
        // On a point-to-point link, `Address` is the peer's.
        let mut ip = None;
        for attribute in &message.attributes {
            match attribute {
                AddressAttribute::Local(local) => ip = Some(*local),
                AddressAttribute::Address(address) => ip = ip.or(Some(*address)),
                _ => {}
            }
        }

        let header = &message.header;
        // For IPv6, `Secondary` means temporary.
        let unstable = AddressHeaderFlags::Secondary | AddressHeaderFlags::Deprecated | AddressHeaderFlags::Dadfailed;
        Some(Self {
            link: header.index,
            cidr: IpNet::new(ip?, header.prefix_len).ok()?,
            scope: header.scope,
            stable: !header.flags.intersects(unstable),
        })
    }
}

impl Route {
    /// Returns `None` for families other than IPv4 and IPv6. Of several next hops, the first is used.
    pub fn parse(message: &RouteMessage) -> Option<Self> {
        let RouteHeader { address_family, destination_prefix_length, kind, table, protocol, .. } = message.header;
        let mut destination: IpAddr = match address_family {
            AddressFamily::Inet => Ipv4Addr::UNSPECIFIED.into(),
            AddressFamily::Inet6 => Ipv6Addr::UNSPECIFIED.into(),
            _ => return None,
        };

        let (mut metric, mut link, mut gateway, mut source) = (0, None, None, None);
        let first_hop = message.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::MultiPath(hops) => hops.first(),
            _ => None,
        });
        for attribute in message.attributes.iter().chain(first_hop.into_iter().flat_map(|hop| &hop.attributes)) {
            match attribute {
                RouteAttribute::Destination(address) => destination = ip(address)?,
                RouteAttribute::Gateway(address) => gateway = ip(address),
                RouteAttribute::PrefSource(address) => source = ip(address),
                RouteAttribute::Oif(index) => link = Some(*index),
                RouteAttribute::Priority(priority) => metric = *priority,
                _ => {}
            }
        }

        let destination = IpNet::new(destination, destination_prefix_length).ok()?;
        let link = link.or(first_hop.map(|hop| hop.interface_index));
        Some(Self { destination, kind, table, protocol, metric, link, gateway, source })
    }

    pub fn is_main_unicast(&self) -> bool {
        self.kind == RouteType::Unicast && self.table == RouteHeader::RT_TABLE_MAIN
    }

    /// Includes the two halves with which VPN clients override the default route.
    pub fn is_default(&self) -> bool {
        self.destination.prefix_len() <= 1
    }
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some((*ip).into()),
        RouteAddress::Inet6(ip) => Some((*ip).into()),
        _ => None,
    }
}
