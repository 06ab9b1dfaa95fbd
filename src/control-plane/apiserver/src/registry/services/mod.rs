//! Cluster IP and node port allocation for Services.
//!
//! Each allocation is a store key: an `IPAddress` object for a cluster IP, and a plain key for a node port. The
//! transaction that writes the Service also creates these keys and requires that they do not exist. Two servers can
//! therefore never allocate the same value, and a crash leaves nothing to repair.

mod cidrs;
mod cluster_ips;
mod range;

use std::net::IpAddr;

use apimachinery::status::Status;
use bytes::Bytes;
use serde_json::{Value, json};

pub(crate) use self::{
    cidrs::{cidr_warning, retained_ranges},
    range::ServiceRange,
};
use super::{commit::Mutation, meta};
use crate::{
    cacher::{Entry, Scope},
    core::Core,
    encoding, fail, keys,
    resources::Resource,
};

/// Key prefix of node port allocations. They are not API objects, so no resource exposes them.
const NODE_PORTS: &str = "/registry-ranges/nodeports/";

/// The IPs and ports that a write allocates and releases.
#[derive(Debug, Default)]
pub struct Reservations {
    allocated: Vec<(Bytes, Bytes)>,
    released: Vec<Bytes>,
}

impl Reservations {
    /// Returns whether nothing is allocated or released.
    pub fn is_empty(&self) -> bool {
        self.allocated.is_empty() && self.released.is_empty()
    }

    /// Returns the preconditions and operations to add to the Service's transaction.
    pub fn into_mutation(self) -> Mutation {
        let mut mutation = Mutation::default();
        for (key, value) in self.allocated {
            mutation.absent(key.clone()).put(key, value);
        }
        for key in self.released {
            mutation.delete(key);
        }
        mutation
    }

    fn allocate_ip(&mut self, core: &Core, address: IpAddr, service: &Value) {
        self.allocated.push((ip_key(&address.to_string()), ip_address_object(core, address, service)));
    }

    fn allocate_port(&mut self, port: u16, service: &Value) {
        let owner = format!("{}/{}", meta::str_field(service, "namespace"), meta::str_field(service, "name"));
        self.allocated.push((port_key(port), Bytes::from(owner)));
    }
}

/// Encodes the `IPAddress` object that records the allocation of `address` to `service`.
pub(crate) fn ip_address_object(core: &Core, address: IpAddr, service: &Value) -> Bytes {
    let object = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IPAddress",
        "metadata": {
            "name": address.to_string(),
            "uid": core.entropy.uuid(),
            "creationTimestamp": meta::time(core.clock.now()),
            "labels": {
                "ipaddress.kubernetes.io/ip-family": family_of(address),
                "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
            },
        },
        "spec": {"parentRef": {
            "group": "", "resource": "services",
            "namespace": meta::str_field(service, "namespace"), "name": meta::str_field(service, "name"),
        }},
    });
    encoding::encode(&object).stored().clone()
}

fn family_of(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

pub(crate) fn ip_key(address: &str) -> Bytes {
    keys::full("networking.k8s.io", "ipaddresses", "", address)
}

fn port_key(port: u16) -> Bytes {
    Bytes::from(format!("{NODE_PORTS}{port}"))
}

/// Returns whether writes of the resource allocate cluster IPs and node ports.
pub fn is_service(resource: &Resource) -> bool {
    resource.group.is_empty() && resource.name == "services"
}

/// Allocates the cluster IP and node ports of a new Service. Does nothing for other kinds.
///
/// # Errors
/// Returns 422 if a requested IP or port is taken or out of range, and 500 if the range is full.
pub fn on_create(
    core: &Core,
    resource: &Resource,
    service: &mut Value,
    dry_run: bool,
) -> Result<Reservations, Box<Status>> {
    let mut reservations = Reservations::default();
    if !is_service(resource) {
        return Ok(reservations);
    }
    allocate(core, service, &Value::Null, &mut reservations)?;
    Ok(if dry_run { Reservations::default() } else { reservations })
}

/// Allocates what an updated Service newly needs, and releases what it no longer uses.
///
/// # Errors
/// See [`on_create`].
pub fn on_update(
    core: &Core,
    resource: &Resource,
    service: &mut Value,
    old: &Value,
    dry_run: bool,
) -> Result<Reservations, Box<Status>> {
    let mut reservations = Reservations::default();
    if !is_service(resource) {
        return Ok(reservations);
    }

    allocate(core, service, old, &mut reservations)?;
    for address in cluster_ips(old).into_iter().filter(|address| !cluster_ips(service).contains(address)) {
        reservations.released.push(ip_key(&address));
    }

    let retained = node_ports(service);
    for port in node_ports(old).into_iter().filter(|port| !retained.contains(port)) {
        reservations.released.push(port_key(port));
    }
    Ok(if dry_run { Reservations::default() } else { reservations })
}

/// Releases the cluster IPs and node ports of a deleted Service.
pub fn on_delete(resource: &Resource, service: &Value) -> Reservations {
    let mut reservations = Reservations::default();
    if is_service(resource) {
        reservations.released.extend(cluster_ips(service).iter().map(|address| ip_key(address)));
        reservations.released.extend(node_ports(service).into_iter().map(port_key));
    }
    reservations
}

/// Returns the writes that reconcile `IPAddress` objects with Services after a write that bypassed the allocator:
/// missing ones are created and leaked ones deleted.
pub fn repairs(core: &Core) -> Vec<Mutation> {
    let (Some(services), Some(ip_addresses)) =
        (core.cacher.resource("", "services"), core.cacher.resource("networking.k8s.io", "ipaddresses"))
    else {
        return Vec::new();
    };

    let services: Vec<_> = services.list(&Scope::All, None, |_| true).0.iter().map(|entry| entry.object()).collect();
    let mut repairs = Vec::new();
    for service in &services {
        for address in cluster_ips(service) {
            let Ok(address) = address.parse::<IpAddr>() else { continue };
            if ip_addresses.get(&address.to_string()).is_none() {
                let mut reservations = Reservations::default();
                reservations.allocate_ip(core, address, service);
                repairs.push(reservations.into_mutation());
            }
        }
    }

    for entry in ip_addresses.list(&Scope::All, None, |_| true).0 {
        let object = entry.object();
        let is_managed = object.pointer("/metadata/labels/ipaddress.kubernetes.io~1managed-by").and_then(Value::as_str)
            == Some("ipallocator.k8s.io");
        let in_use = services.iter().any(|service| cluster_ips(service).iter().any(|address| address == entry.name()));
        if is_managed && !in_use {
            let mut repair = Mutation::default();
            let key = ip_key(entry.name());
            repair.unchanged(key.clone(), entry.revision).delete(key);
            repairs.push(repair);
        }
    }

    repairs
}

fn service_type(service: &Value) -> &str {
    service.pointer("/spec/type").and_then(Value::as_str).unwrap_or("ClusterIP")
}

/// Returns the Service's cluster IPs, in the canonical form that names their `IPAddress` objects.
pub(crate) fn cluster_ips(service: &Value) -> Vec<String> {
    if service.is_null() || service_type(service) == "ExternalName" {
        return Vec::new();
    }

    let primary = service.pointer("/spec/clusterIP").and_then(Value::as_str).filter(|ip| !matches!(*ip, "" | "None"));
    let list = service.pointer("/spec/clusterIPs").and_then(Value::as_array);
    let mut cluster_ips: Vec<String> = list
        .map(|list| {
            list.iter().filter_map(Value::as_str).filter(|ip| !matches!(*ip, "" | "None")).map(str::to_owned).collect()
        })
        .unwrap_or_default();

    if let Some(primary) = primary
        && !cluster_ips.iter().any(|address| address == primary)
    {
        cluster_ips.push(primary.to_owned());
    }
    cluster_ips.into_iter().map(|ip| ip.parse().map_or(ip, |ip: IpAddr| ip.to_string())).collect()
}

/// Returns the Service's node ports, including the health check port.
fn node_ports(service: &Value) -> Vec<u16> {
    if !matches!(service_type(service), "NodePort" | "LoadBalancer") {
        return Vec::new();
    }

    let ports = service.pointer("/spec/ports").and_then(Value::as_array).into_iter().flatten();
    let health = service.pointer("/spec/healthCheckNodePort");
    let mut list: Vec<u16> = ports
        .filter_map(|port| port.get("nodePort"))
        .chain(health)
        .filter_map(Value::as_u64)
        .filter_map(|port| u16::try_from(port).ok())
        .filter(|port| *port > 0)
        .collect();
    list.sort_unstable();
    list.dedup();
    list
}

fn allocate(core: &Core, service: &mut Value, old: &Value, reservations: &mut Reservations) -> Result<(), Box<Status>> {
    if !service.get("spec").is_some_and(Value::is_object) {
        return Ok(());
    }
    if service_type(service) != "ExternalName" {
        cluster_ips::allocate(core, service, old, reservations)?;
    }
    if matches!(service_type(service), "NodePort" | "LoadBalancer") {
        allocate_node_ports(core, service, old, reservations)?;
    }
    Ok(())
}

fn is_port_allocated(core: &Core, port: u16) -> bool {
    let Some(cache) = core.cacher.resource("", "services") else { return false };
    let has_ports = |entry: &Entry| matches!(entry.field("spec.type"), "NodePort" | "LoadBalancer");
    let (services, _) = cache.list(&Scope::All, None, has_ports);
    services.iter().any(|service| node_ports(&service.object()).contains(&port))
}

fn allocate_node_ports(
    core: &Core,
    service: &mut Value,
    old: &Value,
    reservations: &mut Reservations,
) -> Result<(), Box<Status>> {
    let auto_allocate = service_type(service) != "LoadBalancer"
        || service.pointer("/spec/allocateLoadBalancerNodePorts").and_then(Value::as_bool) != Some(false);
    let current = node_ports(old);
    let mut chosen: Vec<(u16, String)> = Vec::new();
    let copy = service.clone();
    let old_ports: Vec<&Value> = old.pointer("/spec/ports").and_then(Value::as_array).into_iter().flatten().collect();
    let list = service.pointer_mut("/spec/ports").and_then(Value::as_array_mut);
    for (index, port) in list.into_iter().flatten().enumerate() {
        let protocol = port.get("protocol").and_then(Value::as_str).unwrap_or("TCP").to_owned();
        let mut requested =
            port.get("nodePort").and_then(Value::as_u64).and_then(|port| u16::try_from(port).ok()).unwrap_or(0);
        if requested == 0 && !old.is_null() {
            // An update that omits the node port keeps that of the matching Service port.
            let same = |other: &&&Value| {
                other["port"] == port["port"] && other["protocol"].as_str().unwrap_or("TCP") == protocol
            };
            requested = old_ports
                .iter()
                .find(same)
                .and_then(|other| other["nodePort"].as_u64())
                .and_then(|port| u16::try_from(port).ok())
                .unwrap_or(0);
        }

        if requested == 0 && auto_allocate {
            // The same Service port with different protocols shares one node port.
            let shared = |(_, other): &&(u16, String)| *other != protocol;
            let same_port = copy.pointer("/spec/ports").and_then(Value::as_array).into_iter().flatten().take(index);
            let reused = same_port
                .zip(&chosen)
                .filter(|(other, _)| other["port"] == port["port"])
                .map(|(_, chosen)| chosen)
                .find(shared);
            requested = match reused {
                Some((number, _)) => *number,
                None => pick_free_port(core, &chosen)?,
            };
        } else if requested != 0
            && !current.contains(&requested)
            && !chosen.iter().any(|(number, _)| *number == requested)
        {
            validate_requested_port(core, &copy, &format!("spec.ports[{index}].nodePort"), requested)?;
        }

        if requested != 0 {
            port["nodePort"] = requested.into();
        }
        chosen.push((requested, protocol));
    }

    let local = service.pointer("/spec/externalTrafficPolicy").and_then(Value::as_str) == Some("Local");
    if service_type(service) == "LoadBalancer" && local {
        let requested = service.pointer("/spec/healthCheckNodePort").and_then(Value::as_u64).unwrap_or(0);
        let requested = u16::try_from(requested).unwrap_or(0);
        let port = if requested == 0 {
            pick_free_port(core, &chosen)?
        } else {
            if !current.contains(&requested) {
                validate_requested_port(core, &copy, "spec.healthCheckNodePort", requested)?;
            }
            requested
        };
        service["spec"]["healthCheckNodePort"] = port.into();
    }

    for port in node_ports(service).into_iter().filter(|port| !current.contains(port)) {
        reservations.allocate_port(port, &copy);
    }
    Ok(())
}

fn pick_free_port(core: &Core, chosen: &[(u16, String)]) -> Result<u16, Box<Status>> {
    let mut random = [0; 4];
    core.entropy.fill(&mut random);

    let is_free = |port: &u16| !chosen.iter().any(|(number, _)| number == port) && !is_port_allocated(core, *port);
    let free = port_candidates(core.config.node_ports, u32::from_be_bytes(random)).find(is_free);
    free.ok_or_else(|| Status::internal("failed to allocate a nodePort: range is full").into())
}

/// Yields every port of an inclusive range once. The static band at its start comes last, so that the ports in it stay
/// free for Services that request one (KEP-3668).
fn port_candidates((first, last): (u16, u16), random: u32) -> impl Iterator<Item = u16> {
    let size = u32::from(last - first) + 1;
    let static_size = if size < 16 { 0 } else { (size / 32).clamp(16, 128) };

    let band = move |start: u32, size: u32| (0..size).map(move |step| start + (random % size + step) % size);
    let offsets = band(static_size, size - static_size).chain(band(0, static_size));
    offsets.filter_map(move |offset| u16::try_from(u32::from(first) + offset).ok())
}

fn validate_requested_port(core: &Core, service: &Value, field: &str, port: u16) -> Result<(), Box<Status>> {
    let (first, last) = core.config.node_ports;
    let msg = if !(first..=last).contains(&port) {
        format!("provided port is not in the valid range. The range of valid ports is {first}-{last}")
    } else if is_port_allocated(core, port) {
        "provided port is already allocated".to_owned()
    } else {
        return Ok(());
    };
    let message = format!("Invalid value: {port}: {msg}");
    let name = meta::str_field(service, "name");
    Err(fail::invalid_one("", "Service", name, field, "FieldValueInvalid", &message).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn static_band_of_node_ports_is_allocated_last() {
        for (range, static_size) in [((30000, 32767), 86), ((30000, 30015), 16), ((80, 83), 0), ((1, 65535), 128)] {
            for random in [0, 7, u32::MAX] {
                let mut ports: Vec<_> = port_candidates(range, random).collect();
                let dynamic_size = ports.len() - usize::from(static_size);
                assert!(ports[..dynamic_size].iter().all(|port| *port >= range.0 + static_size), "{range:?}");

                ports.sort_unstable();
                assert!(ports.into_iter().eq(range.0..=range.1), "{range:?}");
            }
        }
    }

    #[test]
    fn allocations_depend_on_service_type() {
        let service = json!({"spec": {"type": "NodePort", "clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"], "ports": [{"nodePort": 30001}, {"nodePort": 30001}, {}]}});
        assert_eq!(node_ports(&service), [30001]);
        assert_eq!(cluster_ips(&service), ["10.0.0.1"]);
        let external = json!({"spec": {"type": "ExternalName", "clusterIP": "10.0.0.1"}});
        assert!(cluster_ips(&external).is_empty() && node_ports(&external).is_empty());
        assert!(cluster_ips(&json!({"spec": {"clusterIP": "None", "clusterIPs": ["None"]}})).is_empty());
    }
}
