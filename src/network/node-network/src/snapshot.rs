//! A snapshot of the links, addresses, routes and neighbours of the calling thread's network namespace.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use cluster_network::node::{LINK_PREFIX, VXLAN_LINK};
use ipnet::IpNet;
use netlink::{Connection, NETLINK_ROUTE};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    address::{AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope},
    link::{InfoData, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage},
    neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState},
    route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType},
};

use crate::virtual_ip;

/// The `proto` of Coracle's routes, which distinguishes them from all others.
pub const PROTOCOL: RouteProtocol = RouteProtocol::Other(67);

#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    pub links: Vec<Link>,
    pub addresses: Vec<Address>,
    /// The IPv4 and IPv6 routes of all tables.
    pub routes: Vec<Route>,
    /// The permanent entries of the VXLAN link.
    pub neighbours: Vec<Neighbour>,
}

#[derive(Debug, Clone, Default)]
pub struct Link {
    pub index: u32,
    pub name: String,
    pub mtu: u32,
    pub is_up: bool,
    /// Whether the link is Ethernet with ARP, on which any neighbour can be a next hop. WireGuard and TUN links are not.
    pub is_ethernet: bool,
    pub mac: Vec<u8>,
    /// The outer source address of a VXLAN link.
    pub vxlan_source: Option<Ipv4Addr>,
}

/// An ARP or NDP entry, or an entry of the VXLAN forwarding database, which maps the MAC to the remote host's IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Neighbour {
    pub link: u32,
    pub is_fdb: bool,
    pub ip: IpAddr,
    pub mac: [u8; 6],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Address {
    pub link: u32,
    /// The address with the prefix length of its subnet.
    pub cidr: IpNet,
    pub scope: AddressScope,
    /// Not temporary, deprecated, secondary or a duplicate.
    pub stable: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
        let mut connection = Connection::open(NETLINK_ROUTE)?;
        let mut snapshot = Self::default();
        snapshot.extend(connection.dump(RouteNetlinkMessage::GetLink(LinkMessage::default()))?);
        snapshot.extend(connection.dump(RouteNetlinkMessage::GetAddress(AddressMessage::default()))?);
        snapshot.extend(connection.dump(RouteNetlinkMessage::GetRoute(RouteMessage::default()))?);

        if let Some(vxlan) = snapshot.link_named(VXLAN_LINK).map(|link| link.index) {
            for family in [AddressFamily::Unspec, AddressFamily::Bridge] {
                let mut request = NeighbourMessage::default();
                request.header.family = family;
                snapshot.extend(connection.dump(RouteNetlinkMessage::GetNeighbour(request))?);
            }
            snapshot.neighbours.retain(|neighbour| neighbour.link == vxlan);
        }
        Ok(snapshot)
    }

    fn extend(&mut self, messages: Vec<RouteNetlinkMessage>) {
        for message in messages {
            match message {
                RouteNetlinkMessage::NewLink(link) => self.links.push(Link::parse(&link)),
                RouteNetlinkMessage::NewAddress(address) => self.addresses.extend(Address::parse(&address)),
                RouteNetlinkMessage::NewRoute(route) => self.routes.extend(Route::parse(&route)),
                RouteNetlinkMessage::NewNeighbour(neighbour) => self.neighbours.extend(Neighbour::parse(&neighbour)),
                _ => {}
            }
        }
    }

    pub fn link_named(&self, name: &str) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name)
    }

    /// Finds `ip` on a link that Coracle did not create.
    pub fn foreign_address(&self, ip: IpAddr) -> Option<&Address> {
        self.addresses.iter().find(|address| address.cidr.addr() == ip && !self.is_own_link(address.link))
    }

    pub fn link(&self, index: u32) -> Option<&Link> {
        self.links.iter().find(|link| link.index == index)
    }

    pub fn is_own_link(&self, index: u32) -> bool {
        self.link(index).is_some_and(Link::is_own)
    }

    /// The routes that Coracle did not create.
    ///
    /// Routes are read after links, so those of a starting Pod can be on an unknown link. They are left out; the link's
    /// notification leads to another snapshot.
    pub fn foreign_routes(&self) -> impl Iterator<Item = &Route> {
        let is_own = |route: &Route| {
            route.protocol == PROTOCOL || route.link.is_some_and(|link| self.link(link).is_none_or(Link::is_own))
        };
        self.routes.iter().filter(move |route| !is_own(route))
    }
}

impl Link {
    /// Whether Coracle created the link.
    pub fn is_own(&self) -> bool {
        self.name.starts_with(LINK_PREFIX)
    }

    fn parse(message: &LinkMessage) -> Self {
        let header = &message.header;
        let mut link = Self {
            index: header.index,
            is_up: header.flags.contains(LinkFlags::Up),
            is_ethernet: header.link_layer_type == LinkLayerType::Ether && !header.flags.contains(LinkFlags::Noarp),
            ..Self::default()
        };

        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name.clone_from(name),
                LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
                LinkAttribute::Address(mac) => link.mac.clone_from(mac),
                LinkAttribute::LinkInfo(infos) => link.vxlan_source = infos.iter().find_map(vxlan_source),
                _ => {}
            }
        }
        link
    }
}

fn vxlan_source(info: &LinkInfo) -> Option<Ipv4Addr> {
    let LinkInfo::Data(InfoData::Vxlan(options)) = info else { return None };
    options.iter().find_map(|option| if let InfoVxlan::Local(ip) = option { Some(*ip) } else { None })
}

impl Neighbour {
    fn parse(message: &NeighbourMessage) -> Option<Self> {
        let mut ip = None;
        let mut mac = None;
        for attribute in &message.attributes {
            match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => ip = Some((*address).into()),
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => ip = Some((*address).into()),
                NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                    ip = <[u8; 4]>::try_from(bytes.as_slice()).ok().map(IpAddr::from);
                }
                NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.as_slice().try_into().ok(),
                _ => {}
            }
        }

        let header = &message.header;
        let neighbour =
            Self { link: header.ifindex, is_fdb: header.family == AddressFamily::Bridge, ip: ip?, mac: mac? };
        (header.state == NeighbourState::Permanent).then_some(neighbour)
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
        if virtual_ip::is_address(header.family, header.prefix_len, header.flags) {
            return None;
        }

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
    fn parse(message: &RouteMessage) -> Option<Self> {
        let RouteHeader { address_family, destination_prefix_length, kind, table, protocol, .. } = message.header;
        let mut destination: IpAddr = match address_family {
            AddressFamily::Inet => Ipv4Addr::UNSPECIFIED.into(),
            AddressFamily::Inet6 => Ipv6Addr::UNSPECIFIED.into(),
            _ => return None,
        };

        let mut metric = 0;
        let mut link = None;
        let mut gateway = None;
        let mut source = None;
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
        // IPv6 reports the loopback link for an unreachable route, and IPv4 none.
        let link = link.or(first_hop.map(|hop| hop.interface_index)).filter(|_| kind != RouteType::Unreachable);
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
