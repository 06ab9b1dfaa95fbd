//! The host's own addresses, and notifications of their changes. Neither requires privileges.

use std::{convert::Infallible, io};

use ipnet::{IpNet, Ipv4Net};
use netlink::{Monitor, NETLINK_ROUTE, Notification};
use netlink_packet_core::{NetlinkDeserializable, NetlinkHeader};
use netlink_packet_route::address::AddressScope;
use nix::libc::{
    RT_SCOPE_UNIVERSE, RTM_DELADDR, RTM_NEWADDR, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV4_ROUTE, RTNLGRP_IPV6_IFADDR,
    RTNLGRP_IPV6_ROUTE,
};

use crate::{NodeIps, discovery, snapshot::Snapshot, virtual_ip};

/// The addresses on links that Coracle did not create, without the virtual IP.
#[derive(Debug, Clone, Default)]
pub struct HostAddresses {
    /// All of them, including loopback and link-local ones.
    pub all: Vec<HostAddress>,
    /// The source addresses of the default routes.
    pub default: NodeIps,
}

/// An address of an interface.
#[derive(Debug, Clone)]
pub struct HostAddress {
    /// The interface's name.
    pub interface: String,
    /// The address with the prefix length of its subnet.
    pub cidr: IpNet,
    /// Whether it has global scope.
    pub is_global: bool,
    /// Whether it is not temporary, deprecated, secondary or a duplicate.
    pub is_stable: bool,
    /// Whether the interface is Ethernet or Wi-Fi. VPN and cellular interfaces have no broadcast.
    pub can_broadcast: bool,
}

impl HostAddresses {
    /// Reads the addresses of the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if the links or routes cannot be read.
    pub fn read() -> io::Result<Self> {
        let host = Snapshot::read()?;
        let all = host.addresses.iter().filter_map(|address| {
            let link = host.link(address.link).filter(|link| !link.is_own())?;
            Some(HostAddress {
                interface: link.name.clone(),
                cidr: address.cidr,
                is_global: address.scope == AddressScope::Universe,
                is_stable: address.stable,
                can_broadcast: link.is_ethernet,
            })
        });
        Ok(Self { all: all.collect(), default: discovery::node_ips(&host) })
    }

    /// Returns the IPv4 addresses of the interfaces that can broadcast, starting with that of the default route.
    pub fn broadcast_subnets(&self) -> Vec<Ipv4Net> {
        let ipv4 = |address: &HostAddress| match address.cidr {
            IpNet::V4(cidr) if address.can_broadcast => Some(cidr),
            _ => None,
        };
        let mut subnets: Vec<_> = self.all.iter().filter_map(ipv4).collect();
        subnets.sort_by_key(|subnet| Some(subnet.addr()) != self.default.ipv4);
        subnets
    }
}

/// A subscription to changes of global addresses and default routes.
#[derive(Debug)]
pub struct AddressEvents(Monitor);

impl AddressEvents {
    /// Subscribes.
    ///
    /// # Errors
    /// Fails if the netlink socket cannot be opened.
    pub fn open() -> io::Result<Self> {
        let groups = [RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR, RTNLGRP_IPV4_ROUTE, RTNLGRP_IPV6_ROUTE];
        Monitor::open(NETLINK_ROUTE, &groups).map(Self)
    }

    /// Waits for a change. Cancel safe.
    ///
    /// # Errors
    /// Fails if the socket cannot be read.
    pub async fn changed(&mut self) -> io::Result<()> {
        loop {
            match self.0.next::<Event>().await? {
                Notification::Changes(events) if !events.iter().any(|event| event.is_relevant) => {}
                _ => return Ok(()),
            }
        }
    }

    /// Discards the changes so far, before a read that includes them.
    pub fn discard(&self) {
        self.0.discard_queued();
    }
}

/// A notification that is decoded no further than necessary, because every Linux Pod causes some.
struct Event {
    is_relevant: bool,
}

impl NetlinkDeserializable for Event {
    type Error = Infallible;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, Infallible> {
        // `struct ifaddrmsg` has the scope at offset 3, and `struct rtmsg` the prefix length at offset 1.
        let is_relevant = match header.message_type {
            _ if virtual_ip::is_notification(header, payload) => false,
            RTM_NEWADDR | RTM_DELADDR => payload.get(3) == Some(&RT_SCOPE_UNIVERSE),
            _ => payload.get(1) == Some(&0),
        };
        Ok(Self { is_relevant })
    }
}
