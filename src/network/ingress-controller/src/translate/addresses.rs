//! The nodes at which an Ingress or a Gateway is reachable.

use std::collections::{BTreeMap, BTreeSet};

use crate::snapshot::{ProxyNode, Snapshot};

/// Returns the nodes that serve all of `ports`, by IP. A port that no node serves is disregarded, so that it does not
/// take the other ports out of service. The virtual IP comes first, if a node that can hold it is among them.
pub fn serving<'a>(snapshot: &'a Snapshot, ports: &BTreeSet<u16>) -> Vec<(&'a str, &'a ProxyNode)> {
    let served: Vec<u16> = ports.iter().copied().filter(|port| is_served(snapshot, *port)).collect();
    let nodes = snapshot
        .nodes
        .values()
        .filter(|node| !served.is_empty() && served.iter().all(|port| node.status.host_port(*port).is_some()));
    let by_ip: BTreeMap<&str, &ProxyNode> =
        nodes.flat_map(|node| node.ips.iter().map(move |ip| (ip.as_str(), &**node))).collect();

    let holder = by_ip.values().copied().find(|node| node.is_control_plane);
    snapshot.virtual_ip.as_deref().zip(holder).into_iter().chain(by_ip).collect()
}

pub fn is_served(snapshot: &Snapshot, port: u16) -> bool {
    snapshot.nodes.values().any(|node| node.status.host_port(port).is_some())
}

/// Describes the failure of the first node that could not bind a port.
pub fn bind_failure(snapshot: &Snapshot, port: u16) -> Option<String> {
    snapshot.nodes.iter().find_map(|(node, proxy)| {
        let status = proxy.status.ports.get(&port)?;
        Some(format!("node {node} cannot serve port {}: {}", status.host_port, status.error.as_ref()?))
    })
}

/// Returns the host ports other than `port` itself on which nodes serve it.
pub fn remapped(snapshot: &Snapshot, port: u16) -> BTreeSet<u16> {
    let host_ports = snapshot.nodes.values().filter_map(|node| node.status.host_port(port));
    host_ports.filter(|host_port| *host_port != port).collect()
}
