//! The rules by which a role selects one of the host's IPs.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs, UdpSocket},
    sync::Arc,
};

use api_client::pool::{Address, Servers};
use node_network::{HostAddress, HostAddresses};

/// A rule that yields the acceptable IPs.
#[derive(Debug, Clone)]
pub enum IpSource {
    /// An IP from a flag or, while the host lacks it, the IPs of the interface that had it.
    Configured { ip: IpAddr, interface: String },
    /// The local IPs of the routes to the servers, except loopback IPs.
    RouteTo {
        servers: Arc<Servers>,
        /// Whether IPv6 routes are ignored.
        ipv4_only: bool,
        /// Whether `AnyIpv4` applies if there is no route.
        any_ipv4: bool,
    },
    /// Any global IPv4 address, preferably that of the default route.
    AnyIpv4,
    /// Any global IPv6 address, preferably that of the default route. There must be one on that route's link.
    AnyIpv6,
}

impl IpSource {
    /// Returns the acceptable IPs, best first. This may resolve DNS names.
    pub fn candidates(&self, host: &HostAddresses) -> Vec<IpAddr> {
        let global = |keep: &dyn Fn(&HostAddress) -> bool| -> Vec<IpAddr> {
            let usable = host.all.iter().filter(|address| address.is_global && address.is_stable && keep(address));
            usable.map(|address| address.cidr.addr()).collect()
        };
        let default_first = |default: Option<IpAddr>| match default {
            Some(ip) => [vec![ip], global(&|address| address.cidr.addr().is_ipv4() == ip.is_ipv4())].concat(),
            None => Vec::new(),
        };

        match self {
            Self::Configured { ip, .. } if find(host, *ip).is_some() => vec![*ip],
            Self::Configured { ip, interface } => {
                global(&|address| address.interface == *interface && address.cidr.addr().is_ipv4() == ip.is_ipv4())
            }
            Self::RouteTo { servers, ipv4_only, any_ipv4 } => {
                // On its holder, the virtual IP is the source of the route to itself, and stands for the host's IPs in
                // its subnet. A link without an address may borrow one from the Pod network, which is in no such
                // subnet.
                let own_ips = |ip: IpAddr| match find(host, ip) {
                    Some(_) => vec![ip],
                    None => subnet_ips(host, ip),
                };
                let mut sources: Vec<_> =
                    servers.preferred().iter().filter_map(route_source).flat_map(own_ips).collect();
                sources.retain(|ip| !ip.is_loopback() && (ip.is_ipv4() || !ipv4_only));
                if sources.is_empty() && *any_ipv4 { Self::AnyIpv4.candidates(host) } else { sources }
            }
            Self::AnyIpv4 => default_first(host.default.ipv4.map(IpAddr::V4)),
            Self::AnyIpv6 => default_first(host.default.ipv6.map(IpAddr::V6)),
        }
    }

    /// The servers whose addresses affect the candidates.
    pub fn servers(&self) -> Option<&Servers> {
        match self {
            Self::RouteTo { servers, .. } => Some(servers),
            Self::Configured { .. } | Self::AnyIpv4 | Self::AnyIpv6 => None,
        }
    }
}

/// Returns the loopback IP of the route to the first routable server, or `None` if that server is elsewhere.
pub fn loopback_towards(servers: &[Address]) -> Option<IpAddr> {
    servers.iter().find_map(route_source).filter(IpAddr::is_loopback)
}

/// Looks up one of the host's IPs.
pub fn find(host: &HostAddresses, ip: IpAddr) -> Option<&HostAddress> {
    host.all.iter().find(|address| address.cidr.addr() == ip)
}

/// Returns the host's stable IPs in the subnets that contain `ip`.
fn subnet_ips(host: &HostAddresses, ip: IpAddr) -> Vec<IpAddr> {
    let in_subnet = host.all.iter().filter(|address| address.is_stable && address.cidr.contains(&ip));
    in_subnet.map(|address| address.cidr.addr()).collect()
}

/// Returns the local IP of the route to `server`. No packet is sent to it.
fn route_source(server: &Address) -> Option<IpAddr> {
    let to = (server.host.as_str(), server.port).to_socket_addrs().ok()?.next()?;
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
pub(super) mod tests {
    use node_network::NodeIps;

    use super::*;

    /// Builds a host from words such as `eth0=10.0.0.1/24`. The last IPv4 address is that of the default route.
    pub fn host(addresses: &str) -> HostAddresses {
        let parse = |word: &str| {
            let (interface, cidr) = word.split_once('=').unwrap();
            let interface = interface.to_owned();
            let cidr = cidr.parse().unwrap();
            HostAddress { interface, cidr, is_global: true, is_stable: true, can_broadcast: true }
        };
        let all: Vec<_> = addresses.split_whitespace().map(parse).collect();
        let ipv4 = all.iter().rev().find_map(|address| address.cidr.addr().to_string().parse().ok());
        HostAddresses { all, default: NodeIps { ipv4, ipv6: None } }
    }

    fn candidates(source: &IpSource, addresses: &str) -> Vec<String> {
        source.candidates(&host(addresses)).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn configured_ip_is_replaced_only_by_one_of_the_same_interface_and_family() {
        let source = IpSource::Configured { ip: [10, 0, 0, 1].into(), interface: "eth1".to_owned() };

        assert_eq!(candidates(&source, "eth1=10.0.0.2/24 eth0=10.0.0.1/24"), ["10.0.0.1"]);
        assert_eq!(candidates(&source, "eth1=10.0.0.2/24 eth0=192.0.2.1/24"), ["10.0.0.2"]);
        assert!(candidates(&source, "eth1=fd00::1/64 eth0=192.0.2.1/24").is_empty());
    }

    #[test]
    fn default_route_ip_can_replace_a_loopback_route() {
        let servers = Arc::new(Servers::fixed(vec!["https://127.0.0.1".parse().unwrap()]));
        let source = |any_ipv4| IpSource::RouteTo { servers: servers.clone(), ipv4_only: true, any_ipv4 };
        let addresses = "eth1=10.0.0.2/24 eth0=192.0.2.1/24";

        assert!(candidates(&source(false), addresses).is_empty());
        assert_eq!(candidates(&source(true), addresses)[..2], ["192.0.2.1", "10.0.0.2"]);
    }
}
