//! Resolves a Service port to addresses.

use std::net::{IpAddr, SocketAddr};

use ingress_config::ServicePort;
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use kube::ResourceExt;

use super::service_index::Summary;
use crate::upstream::{Addresses, Availability};

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// TCP ports as name and number. An unnamed port has an empty name.
type Ports = Vec<(String, u16)>;

pub struct ServiceSummary {
    ports: Ports,
    /// `IPv4` or `IPv6`. A dual-stack Pod is in a slice of each family, and only the primary one is used.
    primary_family: Option<String>,
}

pub struct SliceSummary {
    family: String,
    ports: Ports,
    ready: Vec<IpAddr>,
    terminating: Vec<IpAddr>,
    has_starting: bool,
}

impl Summary for ServiceSummary {
    type Object = Service;

    fn summarize(service: &Service) -> Option<(String, Self)> {
        let spec = service.spec.as_ref()?;
        let ports = spec.ports.iter().flatten();
        let ports =
            ports.filter_map(|port| tcp_port(port.name.as_deref(), port.protocol.as_deref(), port.port)).collect();
        let primary_family = spec.ip_families.iter().flatten().next().cloned();
        Some((service.name_any(), Self { ports, primary_family }))
    }
}

impl Summary for SliceSummary {
    type Object = EndpointSlice;

    fn summarize(slice: &EndpointSlice) -> Option<(String, Self)> {
        let service = slice.labels().get(SERVICE_NAME_LABEL)?.clone();
        // The API does not validate FQDN addresses as IPs, so one could name the node's loopback.
        let family = Some(slice.address_type.clone()).filter(|family| family != "FQDN")?;
        let ports = slice.ports.iter().flatten();
        let ports =
            ports.filter_map(|port| tcp_port(port.name.as_deref(), port.protocol.as_deref(), port.port?)).collect();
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

fn tcp_port(name: Option<&str>, protocol: Option<&str>, number: i32) -> Option<(String, u16)> {
    let number = u16::try_from(number).ok().filter(|_| protocol.is_none_or(|protocol| protocol == "TCP"))?;
    Some((name.unwrap_or_default().to_owned(), number))
}

pub fn resolve<'a>(
    port: &ServicePort,
    service: Option<&ServiceSummary>,
    slices: impl Iterator<Item = &'a SliceSummary>,
) -> Addresses {
    let is_selected = |(name, number): &&(String, u16)| match port {
        ServicePort::Name(selected) => name == selected,
        ServicePort::Number(selected) => number == selected,
    };
    let Some((service, (port_name, _))) =
        service.and_then(|service| Some((service, service.ports.iter().find(is_selected)?)))
    else {
        return Addresses { availability: Availability::NoService, ..Addresses::default() };
    };

    let mut addresses = Addresses { availability: Availability::Settled, ..Addresses::default() };
    for slice in slices.filter(|slice| service.primary_family.as_ref().is_none_or(|family| *family == slice.family)) {
        if slice.has_starting {
            addresses.availability = Availability::Starting;
        }
        let Some((_, target)) = slice.ports.iter().find(|(name, _)| name == port_name) else { continue };
        addresses.ready.extend(slice.ready.iter().map(|ip| SocketAddr::new(*ip, *target)));
        addresses.terminating.extend(slice.terminating.iter().map(|ip| SocketAddr::new(*ip, *target)));
    }

    for list in [&mut addresses.ready, &mut addresses.terminating] {
        // The stable sort only has to merge the slices, which are sorted.
        list.sort();
        list.dedup();
    }
    addresses
}
