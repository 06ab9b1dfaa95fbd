//! Resolves a Service port to addresses.

use std::net::{IpAddr, SocketAddr};

use ingress_config::{BackendProtocol, ServiceBackend, ServicePort};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use kube::ResourceExt;
use service_traffic::ServiceName;

use crate::upstream::{Addresses, AffinityKey, Availability};

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// A TCP or UDP port of a Service or an EndpointSlice.
struct Port {
    /// Empty for an unnamed port.
    name: String,
    number: u16,
    is_udp: bool,
}

pub struct ServiceSummary {
    ports: Vec<Port>,
    affinity_key: AffinityKey,
    /// `IPv4` or `IPv6`. A dual-stack Pod is in a slice of each family, and only the primary one is used.
    primary_family: Option<String>,
}

pub struct SliceSummary {
    family: String,
    ports: Vec<Port>,
    ready: Vec<IpAddr>,
    terminating: Vec<IpAddr>,
    has_starting: bool,
}

impl ServiceSummary {
    /// Returns the Service's name and its summary.
    pub fn of(service: &Service) -> Option<(ServiceName, Self)> {
        let spec = service.spec.as_ref()?;
        let ports = spec.ports.iter().flatten();
        let ports =
            ports.filter_map(|port| Port::new(port.name.as_deref(), port.protocol.as_deref(), port.port)).collect();
        let primary_family = spec.ip_families.iter().flatten().next().cloned();
        let name = ServiceName { namespace: service.namespace()?, name: service.name_any() };
        let affinity_key = AffinityKey::new(service.metadata.uid.as_deref().unwrap_or_default());
        Some((name, Self { ports, affinity_key, primary_family }))
    }
}

impl SliceSummary {
    /// Returns the name of the slice's Service and its summary, or `None` if no request may be sent to its endpoints.
    pub fn of(slice: &EndpointSlice) -> Option<(ServiceName, Self)> {
        let service =
            ServiceName { namespace: slice.namespace()?, name: slice.labels().get(SERVICE_NAME_LABEL)?.clone() };
        // The API does not validate FQDN addresses as IPs, so one could name the node's loopback.
        let family = Some(slice.address_type.clone()).filter(|family| family != "FQDN")?;
        let ports = slice.ports.iter().flatten();
        let ports =
            ports.filter_map(|port| Port::new(port.name.as_deref(), port.protocol.as_deref(), port.port?)).collect();
        let mut summary = Self { family, ports, ready: Vec::new(), terminating: Vec::new(), has_starting: false };

        for endpoint in slice.endpoints.iter().flatten() {
            let Some(ip) = endpoint.addresses.first().and_then(|address| address.parse().ok()) else { continue };
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            let is_ready = conditions.ready.unwrap_or(true);
            match (conditions.terminating.unwrap_or(false), is_ready) {
                (true, _) if conditions.serving.unwrap_or(is_ready) => summary.terminating.push(ip),
                (true, _) => {}
                (false, true) => summary.ready.push(ip),
                (false, false) => summary.has_starting = true,
            }
        }

        for ips in [&mut summary.ready, &mut summary.terminating] {
            ips.sort_unstable();
            ips.shrink_to_fit();
        }
        Some((service, summary))
    }
}

impl Port {
    fn new(name: Option<&str>, protocol: Option<&str>, number: i32) -> Option<Self> {
        let is_udp = match protocol {
            None | Some("TCP") => false,
            Some("UDP") => true,
            Some(_) => return None,
        };
        Some(Self { name: name.unwrap_or_default().to_owned(), number: number.try_into().ok()?, is_udp })
    }
}

pub fn resolve<'a>(
    backend: &ServiceBackend,
    service: Option<&ServiceSummary>,
    slices: impl Iterator<Item = &'a SliceSummary>,
) -> Addresses {
    let has_protocol = |port: &&Port| port.is_udp == (backend.protocol == BackendProtocol::Udp);
    let is_selected = |port: &&Port| match &backend.port {
        ServicePort::Name(name) => port.name == *name,
        ServicePort::Number(number) => port.number == *number,
    };
    let Some((service, port)) =
        service.and_then(|service| Some((service, service.ports.iter().filter(has_protocol).find(is_selected)?)))
    else {
        return Addresses { availability: Availability::NoService, ..Addresses::default() };
    };

    let mut addresses =
        Addresses { availability: Availability::Settled, affinity_key: service.affinity_key, ..Addresses::default() };
    for slice in slices.filter(|slice| service.primary_family.as_ref().is_none_or(|family| *family == slice.family)) {
        if slice.has_starting {
            addresses.availability = Availability::Starting;
        }
        let Some(target) = slice.ports.iter().filter(has_protocol).find(|target| target.name == port.name) else {
            continue;
        };
        addresses.ready.extend(slice.ready.iter().map(|ip| SocketAddr::new(*ip, target.number)));
        addresses.terminating.extend(slice.terminating.iter().map(|ip| SocketAddr::new(*ip, target.number)));
    }

    for list in [&mut addresses.ready, &mut addresses.terminating] {
        // The stable sort only has to merge the slices, which are sorted.
        list.sort();
        list.dedup();
    }
    addresses
}
