//! The interface that carries the virtual IP.

use std::{io, net::IpAddr};

use netlink::{Connection, NETLINK_ROUTE, rtnetlink};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::{
    RouteNetlinkMessage,
    address::{AddressAttribute, AddressFlags, CacheInfo},
    link::{LinkAttribute, LinkFlags, LinkMessage},
};
use nix::{errno::Errno, net::if_::if_nametoindex};
use node_network::HostAddresses;

use crate::{Error, LIFETIME_SECONDS, Mac};

#[derive(Debug)]
pub struct Link {
    pub index: u32,
    pub name: String,
    netlink: Connection,
}

impl Link {
    /// Finds the interface with the most specific subnet that contains `ip`.
    pub fn find(ip: IpAddr) -> Result<Self, Error> {
        let addresses = HostAddresses::read()?.all;
        if let Some(own) = addresses.iter().find(|address| address.cidr.addr() == ip) {
            return Err(Error::HostAddress(own.interface.clone()));
        }

        let subnet = addresses
            .into_iter()
            .filter(|address| address.is_global && address.can_broadcast && address.cidr.contains(&ip))
            .max_by_key(|address| address.cidr.prefix_len())
            .ok_or(Error::NoSubnet)?;
        if ip == subnet.cidr.network() || (ip.is_ipv4() && ip == subnet.cidr.broadcast()) {
            return Err(Error::Reserved(subnet.cidr.trunc()));
        }

        let index = if_nametoindex(subnet.interface.as_str()).map_err(io::Error::from)?;
        Ok(Self { index, name: subnet.interface, netlink: Connection::open(NETLINK_ROUTE)? })
    }

    /// Returns the current MAC. Fails if the interface has no carrier.
    pub fn mac_if_up(&mut self) -> Result<Mac, Error> {
        let mut request = LinkMessage::default();
        request.header.index = self.index;
        let responses = self.netlink.request([(RouteNetlinkMessage::GetLink(request), 0)]).map_err(io::Error::from)?;

        let mac = match responses.first() {
            Some(RouteNetlinkMessage::NewLink(link)) if link.header.flags.contains(LinkFlags::LowerUp) => mac_of(link),
            _ => None,
        };
        mac.ok_or_else(|| Error::LinkDown(self.name.clone()))
    }

    /// Adds the address, or restarts its lifetime.
    pub fn replace_address(&mut self, ip: IpAddr) -> io::Result<()> {
        // The preferred lifetime stays 0, which deprecates the address.
        let mut lifetimes = CacheInfo::default();
        lifetimes.ifa_valid = LIFETIME_SECONDS;

        let mut message = rtnetlink::address_message(self.index, ip.into());
        message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
        if ip.is_ipv6() {
            // Duplicate address detection would outlast the lifetime, and fail while the previous holder's lease runs out.
            message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute));
        }
        self.netlink.request([(RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)])?;
        Ok(())
    }

    /// Also succeeds if the address or the interface no longer exists.
    pub fn delete_address(&mut self, ip: IpAddr) -> io::Result<()> {
        match self.netlink.request([rtnetlink::delete_address(self.index, ip)]) {
            Err(error) if !error.is(Errno::EADDRNOTAVAIL) && !error.is(Errno::ENODEV) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

fn mac_of(link: &LinkMessage) -> Option<Mac> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Address(mac) => mac.as_slice().try_into().ok(),
        _ => None,
    })
}
