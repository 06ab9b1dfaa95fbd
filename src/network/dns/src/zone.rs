//! The records of the cluster domain, the reverse records of its IPs, and the addresses of nodes.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use hickory_proto::{
    ProtoError,
    rr::{
        Name, RData, Record, RecordType,
        rdata::{CNAME, PTR, SOA, SRV, TXT},
    },
};

use crate::index::{Index, Port, Service, SharedIndex};

/// In seconds. CoreDNS has the same default, because endpoints change often.
const TTL: u32 = 5;
/// The version of the Kubernetes DNS specification.
const SCHEMA_VERSION: &str = "1.1.0";

/// The cluster domain is not a valid domain name.
#[derive(Debug, thiserror::Error)]
#[error("invalid cluster domain {domain:?}: {source}")]
pub struct InvalidDomain {
    domain: String,
    source: ProtoError,
}

/// The result of a lookup.
#[derive(Debug)]
pub enum Lookup {
    /// The cluster is not authoritative for the name.
    OutOfZone,
    NxDomain,
    /// The records of the requested type, which may be none, or a single CNAME.
    Records(Vec<Record>),
}

/// Returns the IPs of the Node with a given name, or none if it does not exist.
pub type NodeLookup = Box<dyn Fn(&str) -> Vec<IpAddr> + Send + Sync>;

pub struct Zone {
    domain: Name,
    index: Arc<SharedIndex>,
    node_ips: NodeLookup,
}

impl Zone {
    pub fn new(domain: &str, index: Arc<SharedIndex>, node_ips: NodeLookup) -> Result<Self, InvalidDomain> {
        let name = parse_fqdn(domain).map_err(|source| InvalidDomain { domain: domain.to_owned(), source })?;
        Ok(Self { domain: name, index, node_ips })
    }

    /// Waits until the zone is complete. Before that, it reports existing names as missing.
    pub async fn synced(&self) {
        self.index.synced().await;
    }

    pub fn contains(&self, name: &Name) -> bool {
        self.domain.zone_of(name)
    }

    /// The SOA record, which gives negative responses their TTL.
    pub fn soa(&self) -> Record {
        Record::from_rdata(self.domain.clone(), TTL, self.soa_data())
    }

    pub fn lookup(&self, name: &Name, record_type: RecordType) -> Lookup {
        let index = self.index.read();
        let data = if self.contains(name) {
            let Some(data) = self.forward(&index, name, record_type) else { return Lookup::NxDomain };
            data
        } else if record_type.is_ip_addr()
            && let Some(data) = self.node_addresses(name)
        {
            data
        } else {
            let host = name.parse_arpa_name().ok().filter(|cidr| cidr.prefix_len() == cidr.max_prefix_len());
            match host.map(|host| self.reverse(&index, host.addr())) {
                Some(data) if !data.is_empty() => data,
                _ => return Lookup::OutOfZone,
            }
        };

        let is_requested = |data: &RData| {
            record_type == RecordType::ANY || [record_type, RecordType::CNAME].contains(&data.record_type())
        };
        Lookup::Records(
            data.into_iter().filter(is_requested).map(|data| Record::from_rdata(name.clone(), TTL, data)).collect(),
        )
    }

    /// The addresses of the node `name`, like k3s's `NodeHosts`.
    fn node_addresses(&self, name: &Name) -> Option<Vec<RData>> {
        let name = name.to_ascii().to_ascii_lowercase();
        non_empty((self.node_ips)(name.trim_end_matches('.')).into_iter().map(RData::from).collect())
    }

    /// The data of a name in the cluster domain, or `None` if the name does not exist.
    fn forward(&self, index: &Index, name: &Name, record_type: RecordType) -> Option<Vec<RData>> {
        let relative = name.iter().take(name.iter().len().saturating_sub(self.domain.iter().len()));
        let labels: Vec<String> = relative.map(|label| String::from_utf8_lossy(label).to_ascii_lowercase()).collect();

        match labels.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            [] => Some(vec![self.soa_data()]),
            ["svc" | "pod"] => Some(Vec::new()),
            ["dns-version"] => Some(vec![RData::TXT(TXT::try_new([SCHEMA_VERSION.as_bytes()].into_iter()).ok()?)]),
            [namespace, "svc" | "pod"] => index.has_services_in(namespace).then(Vec::new),
            [ip, _, "pod"] => {
                let ip: IpAddr = ip.replace('-', ".").parse().or_else(|_| ip.replace('-', ":").parse()).ok()?;
                Some(vec![ip.into()])
            }
            [service, namespace, "svc"] => match index.service(namespace, service)? {
                Service::ExternalName(target) => Some(external_name(target).into_iter().collect()),
                _ if record_type == RecordType::SRV => Some(self.srv(index, namespace, service, |_| true)),
                Service::ClusterIp { ips, .. } => Some(ips.iter().map(|ip| RData::from(*ip)).collect()),
                Service::Headless => non_empty(endpoint_ips(index, namespace, service, None)),
            },
            [label, service, namespace, "svc"] => {
                index.service(namespace, service)?;
                non_empty(endpoint_ips(index, namespace, service, Some(label)))
            }
            [port_name, protocol, service, namespace, "svc"] => {
                let port_name = port_name.strip_prefix('_')?;
                let protocol = protocol.strip_prefix('_')?;
                non_empty(
                    self.srv(index, namespace, service, |port| port.name == port_name && port.protocol == protocol),
                )
            }
            _ => None,
        }
    }

    fn srv(&self, index: &Index, namespace: &str, service: &str, filter: impl Fn(&Port) -> bool) -> Vec<RData> {
        // A set, because a dual-stack endpoint is in two slices.
        let mut targets = BTreeSet::new();
        let mut add = |labels: &[&str], ports: &[Port]| {
            let Some(target) = self.name(labels) else { return };
            targets.extend(ports.iter().filter(|port| filter(port)).map(|port| (target.clone(), port.number)));
        };

        match index.service(namespace, service) {
            Some(Service::ClusterIp { ports, .. }) => add(&[service, namespace, "svc"], ports),
            Some(Service::Headless) => {
                for slice in index.slices_of(namespace, service) {
                    for endpoint in &slice.endpoints {
                        add(&[&endpoint.label(), service, namespace, "svc"], &slice.ports);
                    }
                }
            }
            Some(Service::ExternalName(_)) | None => {}
        }
        targets.into_iter().map(|(target, port)| RData::SRV(SRV::new(0, 100, port, target))).collect()
    }

    fn reverse(&self, index: &Index, ip: IpAddr) -> Vec<RData> {
        let services = index.services.iter().filter_map(|(key, service)| match service {
            Service::ClusterIp { ips, .. } if ips.contains(&ip) => self.name(&[&key.name, &key.namespace, "svc"]),
            _ => None,
        });
        let endpoints = index.endpoints_with(ip).filter_map(|(namespace, service, endpoint)| {
            let Service::Headless = index.service(namespace, service)? else { return None };
            self.name(&[&endpoint.label(), service, namespace, "svc"])
        });
        services.chain(endpoints).map(|name| RData::PTR(PTR(name))).collect()
    }

    fn soa_data(&self) -> RData {
        let name = |label| self.name(&[label]).unwrap_or_else(|| self.domain.clone());
        RData::SOA(SOA::new(name("dns"), name("hostmaster"), 1, 7200, 1800, 86_400, TTL))
    }

    /// Appends the cluster domain to `labels`. Returns `None` if the result is too long.
    fn name(&self, labels: &[&str]) -> Option<Name> {
        labels.iter().rev().try_fold(self.domain.clone(), |name, label| name.prepend_label(label.as_bytes())).ok()
    }
}

/// The IPs of a Service's endpoints, or only of those with `label`.
fn endpoint_ips(index: &Index, namespace: &str, service: &str, label: Option<&str>) -> Vec<RData> {
    let endpoints = index.slices_of(namespace, service).flat_map(|slice| &slice.endpoints);
    let selected = endpoints.filter(|endpoint| label.is_none_or(|label| endpoint.label() == label));
    let ips: BTreeSet<IpAddr> = selected.map(|endpoint| endpoint.ip).collect();
    ips.into_iter().map(RData::from).collect()
}

/// Like CoreDNS, returns an address record if the external name is an IP.
fn external_name(target: &str) -> Option<RData> {
    match target.parse::<IpAddr>() {
        Ok(ip) => Some(ip.into()),
        Err(_) => Some(RData::CNAME(CNAME(parse_fqdn(target).ok()?))),
    }
}

fn parse_fqdn(text: &str) -> Result<Name, ProtoError> {
    let mut name = Name::from_ascii(text)?;
    name.set_fqdn(true);
    Ok(name)
}

fn non_empty(data: Vec<RData>) -> Option<Vec<RData>> {
    (!data.is_empty()).then_some(data)
}
