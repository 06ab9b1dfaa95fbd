//! Computes the addresses, neighbours and routes that a node needs, and their difference from a snapshot. No I/O.
//!
//! ```text
//! 10.96.0.0/16 dev coracle-host src 10.32.0.1                   Services
//! unreachable 10.32.0.0/12                                      Pod IPs of no node
//! 10.32.1.0/24 via 192.168.10.2 dev eth0                        a peer on the same segment
//! 10.32.2.0/24 via 192.168.20.3 dev coracle-vxlan src 10.32.0.1 any other peer
//! ```
//!
//! Packets from the host to a VXLAN peer have the gateway IP as their source. Replies then return through VXLAN too, which strict
//! reverse path filtering requires.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use cluster_network::{
    Backend, Problem, blocks,
    node::{FALLBACK_NODE_IP, HOST_LINK, LINK_LOCAL_IPV4, VXLAN_LINK},
};
use ipnet::IpNet;
use netlink_packet_route::{
    address::AddressScope,
    route::{RouteHeader, RouteProtocol, RouteType},
};

use crate::{
    Config,
    links::vxlan_mac,
    nodes::{Peer, Topology},
    report::degraded,
    snapshot::{Address, Neighbour, PROTOCOL, Route, Snapshot},
};

/// Higher than the metrics of DHCP clients, CNI plugins and the TLS tunnel, whose routes therefore win.
const METRIC: u32 = 1_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entry {
    Address(Address),
    Neighbour(Neighbour),
    Route(Route),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Also replaces a route with the same destination and metric.
    Add(Entry),
    Delete(Entry),
}

/// Returns the changes in the order in which they must be applied.
///
/// Without a `topology`, the Nodes have not been listed yet. The entries of the previous agent are then retained.
pub fn changes(config: &Config, topology: Option<&Topology>, host: &Snapshot) -> Vec<Change> {
    let desired = Desired::new(config, topology.unwrap_or(&Topology::default()), host);
    let is_complete = topology.is_some();
    let mut changes = Vec::new();

    let has_address = |list: &[Address], address: &Address| {
        list.iter().any(|other| (other.link, other.cidr) == (address.link, address.cidr))
    };
    let missing = desired.addresses.iter().filter(|address| !has_address(&host.addresses, address));
    changes.extend(missing.map(|address| Change::Add(Entry::Address(*address))));

    if is_complete {
        let actual: BTreeSet<_> = host.neighbours.iter().copied().collect();
        changes.extend(actual.difference(&desired.neighbours).map(|stale| Change::Delete(Entry::Neighbour(*stale))));
        changes.extend(desired.neighbours.difference(&actual).map(|missing| Change::Add(Entry::Neighbour(*missing))));
    }

    let own = host.routes.iter().filter(|route| route.protocol == PROTOCOL);
    let actual: BTreeMap<_, _> = own.map(|route| ((route.destination, route.metric), route)).collect();
    let outdated =
        desired.routes.iter().filter(|(key, route)| actual.get(key).is_none_or(|old| is_complete && old != route));
    changes.extend(outdated.map(|(_, route)| Change::Add(Entry::Route(*route))));
    // Until the ServiceCIDRs have been listed, any route to the host link may belong to one.
    let host_link = host.link_named(HOST_LINK).map(|link| link.index);
    let has_service_cidrs = config.added_service_cidrs.borrow().is_some();
    let is_decided = |route: &Route| is_complete && (has_service_cidrs || route.link != host_link);
    let stale = actual
        .iter()
        .filter(|(key, route)| is_decided(route) && !desired.routes.contains_key(key))
        .map(|(_, route)| *route);
    let local = host
        .routes
        .iter()
        .filter(|route| is_of_userspace_datapath(route) && route.destination == config.network.services.ipv4.into());
    changes.extend(stale.chain(local).map(|route| Change::Delete(Entry::Route(*route))));

    // Last, because the kernel deletes the routes that have a deleted address as their source.
    let links = [HOST_LINK, VXLAN_LINK].map(|name| host.link_named(name).map(|link| link.index));
    let own = host
        .addresses
        .iter()
        .filter(|address| links.contains(&Some(address.link)) && address.scope == AddressScope::Universe);
    let stale = own.filter(|address| is_complete && !has_address(&desired.addresses, address));
    changes.extend(stale.map(|address| Change::Delete(Entry::Address(*address))));
    changes
}

/// Whether some block of a peer is only reachable through VXLAN.
pub fn requires_vxlan(config: &Config, topology: &Topology, host: &Snapshot) -> bool {
    let segment = Segment::find(config, host);
    topology.peers.iter().any(|peer| peer.blocks.iter().any(|block| direct_link(segment, peer, *block).is_none()))
}

/// Reports the cluster's CIDRs that overlap a route of the host.
pub fn overlaps(config: &Config, host: &Snapshot) -> Vec<Problem> {
    // CNI plugins add routes inside the Pod CIDRs, and a cloud's network contains them.
    let pods = config.network.pods.iter().filter(|_| !config.has_external_cni && !config.has_cloud_routes);
    let pods = pods.map(|cidr| ("Pod", "create the cluster with another --cluster-cidr", cidr));
    let services =
        config.network.services.iter().map(|cidr| ("Service", "create the cluster with another --service-cidr", cidr));
    let added = added_service_cidrs(config).into_iter().map(|cidr| ("Service", "replace its ServiceCIDR", cidr));

    let foreign = foreign_routes(host);
    let problem = |(kind, fix, cidr)| {
        let route = foreign
            .iter()
            .filter(|route| overlap(route.destination, cidr))
            .min_by_key(|route| route.destination.prefix_len())?;
        let link =
            route.link.and_then(|link| host.link(link)).map_or_else(String::new, |link| format!(" on {}", link.name));
        let message = format!(
            "the {kind} CIDR {cidr} overlaps the host's route to {}{link}, so some addresses in both are unreachable; remove the \
             route, or {fix}",
            route.destination
        );
        Some(degraded("CIDROverlap", message))
    };
    pods.chain(services).chain(added).filter_map(problem).collect()
}

#[derive(Default)]
struct Desired {
    /// On each link, the preferred source address comes first.
    addresses: Vec<Address>,
    neighbours: BTreeSet<Neighbour>,
    /// By destination and metric.
    routes: BTreeMap<(IpNet, u32), Route>,
}

impl Desired {
    fn new(config: &Config, topology: &Topology, host: &Snapshot) -> Self {
        let mut desired = Self::default();
        let Some(host_link) = host.link_named(HOST_LINK).map(|link| link.index) else { return desired };
        let vxlan = host.link_named(VXLAN_LINK).filter(|link| link.is_up).map(|link| link.index);
        desired.add_addresses(config, topology, host, host_link, vxlan);

        let gateways: Vec<_> = topology.primary_blocks.iter().copied().map(blocks::gateway_ip).collect();
        let gateway_for = |cidr: IpNet| gateways.iter().copied().find(|ip| ip.is_ipv4() == cidr.addr().is_ipv4());
        let foreign = foreign_routes(host);
        // A more specific route would cut the host off from a part of its own network.
        let is_covered = |cidr: &IpNet| foreign.iter().any(|route| route.destination.contains(cidr));

        // An added CIDR was not checked against the hosts when it was chosen, so it must not capture any of their networks.
        let mut added = added_service_cidrs(config);
        added.retain(|cidr| !foreign.iter().any(|route| overlap(route.destination, *cidr)));
        for cidr in config.network.services.iter().filter(|cidr| !is_covered(cidr)).chain(added) {
            desired.add_route(Route { link: Some(host_link), source: gateway_for(cidr), ..route(cidr) });
        }

        let unassigned: Vec<_> = match (config.has_external_cni, config.has_cloud_routes) {
            (true, _) => Vec::new(),
            // The rest of the Pod CIDRs follows the host's routes to the cloud's network.
            (false, true) => topology.primary_blocks.clone(),
            (false, false) => config.network.pods.iter().filter(|cidr| !is_covered(cidr)).collect(),
        };
        for cidr in unassigned {
            desired.add_route(Route { kind: RouteType::Unreachable, metric: METRIC + 1, ..route(cidr) });
        }

        let segment = Segment::find(config, host);
        // The kernel rejects a local address as a next hop. A Node that was renamed leaves such a peer behind.
        for peer in topology.peers.iter().filter(|peer| host.foreign_address(peer.ip.into()).is_none()) {
            if let Some(link) = vxlan {
                // Also for direct peers, because the next agent initializes its VXLAN filter from these entries.
                desired.neighbours.insert(Neighbour {
                    link,
                    is_fdb: true,
                    ip: peer.ip.into(),
                    mac: vxlan_mac(peer.ip),
                });
            }

            for &block in &peer.blocks {
                if config.has_external_cni && foreign.iter().any(|route| overlap(route.destination, block)) {
                    continue;
                }
                if let Some(link) = direct_link(segment, peer, block) {
                    desired.add_route(Route { link: Some(link), gateway: Some(peer.ip.into()), ..route(block) });
                } else if let Some(link) = vxlan {
                    let ip = if block.addr().is_ipv4() { peer.ip.into() } else { ipv6_next_hop(peer.ip).into() };
                    desired.neighbours.insert(Neighbour { link, is_fdb: false, ip, mac: vxlan_mac(peer.ip) });
                    desired.add_route(Route {
                        link: Some(link),
                        gateway: Some(ip),
                        source: gateway_for(block),
                        ..route(block)
                    });
                }
            }
        }
        desired
    }

    fn add_addresses(
        &mut self,
        config: &Config,
        topology: &Topology,
        host: &Snapshot,
        host_link: u32,
        vxlan: Option<u32>,
    ) {
        let address = |link, ip: IpAddr| Address { link, cidr: ip.into(), scope: AddressScope::Universe, stable: true };
        self.addresses.push(Address { scope: AddressScope::Link, ..address(host_link, LINK_LOCAL_IPV4.into()) });

        for &block in &topology.primary_blocks {
            // Masquerading prefers an address of the output link.
            let links = [host_link].into_iter().chain(vxlan);
            self.addresses.extend(links.map(|link| address(link, blocks::gateway_ip(block))));
            // IPv6 ignores the order of addresses, but does not select a deprecated one as a source.
            self.addresses
                .push(Address { stable: block.addr().is_ipv4(), ..address(host_link, blocks::ingress_ip(block)) });
        }

        let node_ip = address(host_link, config.node_ip);
        let is_unassigned = host.foreign_address(config.node_ip).is_none() && !self.addresses.contains(&node_ip);
        if (config.node_ip == FALLBACK_NODE_IP || config.network.pods.contains(config.node_ip)) && is_unassigned {
            self.addresses.push(node_ip);
        }
    }

    fn add_route(&mut self, route: Route) {
        self.routes.insert((route.destination, route.metric), route);
    }
}

/// The Ethernet subnet of the node IP.
#[derive(Clone, Copy)]
struct Segment {
    link: u32,
    subnet: IpNet,
}

impl Segment {
    fn find(config: &Config, host: &Snapshot) -> Option<Self> {
        let address = host.foreign_address(config.node_ip).filter(|_| config.network.backend == Backend::Auto)?;
        let link = host.link(address.link).filter(|link| link.is_up && link.is_ethernet)?;
        Some(Self { link: link.index, subnet: address.cidr })
    }
}

/// IPv6 blocks always use VXLAN, so that nodes need no IPv6 addresses.
fn direct_link(segment: Option<Segment>, peer: &Peer, block: IpNet) -> Option<u32> {
    segment
        .filter(|segment| block.addr().is_ipv4() && segment.subnet.contains(&IpAddr::V4(peer.ip)))
        .map(|segment| segment.link)
}

/// Only names the peer's neighbour entry. It is not assigned to any link.
fn ipv6_next_hop(peer: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(0xfe80 << 112 | u128::from(peer.to_bits()))
}

fn route(destination: IpNet) -> Route {
    let kind = RouteType::Unicast;
    let table = RouteHeader::RT_TABLE_MAIN;
    Route { destination, kind, table, protocol: PROTOCOL, metric: METRIC, link: None, gateway: None, source: None }
}

fn added_service_cidrs(config: &Config) -> Vec<IpNet> {
    config.added_service_cidrs.borrow().iter().flatten().copied().collect()
}

fn foreign_routes(host: &Snapshot) -> Vec<&Route> {
    host.foreign_routes().filter(|route| !route.is_default() && !is_of_userspace_datapath(route)).collect()
}

/// The userspace datapath makes a whole CIDR local. Such a route is left after a migration without a reboot.
fn is_of_userspace_datapath(route: &Route) -> bool {
    route.kind == RouteType::Local && route.protocol == RouteProtocol::Static
}

fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}
