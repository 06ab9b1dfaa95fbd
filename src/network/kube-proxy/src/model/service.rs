//! Computes the frontends of one Service: a pure function of the Service, its EndpointSlices and the local node.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use apimachinery::load_balancer;
use cluster_network::{Datapath, exposed_ports::HOST_FIREWALL_ANNOTATION};
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service, ServicePort, ServiceSpec};
use kube::ResourceExt;
use service_traffic::Activation;

use super::{
    Action, Frontend, FrontendKey, FrontendKind, LocalNode, Protocol, ServiceName, SourceRanges,
    endpoints::{self, Selection},
    slice::Slice,
};

/// A Service with this label is implemented by another proxy.
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
const DEFAULT_AFFINITY_TIMEOUT: Duration = Duration::from_secs(10_800);

pub fn is_delegated(service: &Service) -> bool {
    service.labels().contains_key(PROXY_NAME_LABEL)
}

/// Empty for headless and ExternalName Services.
pub fn cluster_ips(service: &Service) -> Vec<IpAddr> {
    let Some(spec) = service.spec.as_ref().filter(|spec| !has_type(spec, "ExternalName")) else { return Vec::new() };
    let ips = spec.cluster_ips.as_deref().filter(|ips| !ips.is_empty()).unwrap_or(spec.cluster_ip.as_slice());
    ips.iter().filter_map(|ip| ip.parse().ok()).filter(|ip: &IpAddr| !ip.is_unspecified()).collect()
}

/// The ports of a LoadBalancer Service, whether or not a load balancer has been assigned.
pub fn load_balancer_ports(service: &Service) -> impl Iterator<Item = (Protocol, u16)> {
    let spec = service.spec.iter().filter(|spec| has_type(spec, "LoadBalancer"));
    let ports = spec.flat_map(|spec| spec.ports.iter().flatten());
    ports.filter_map(|port| Some((Protocol::parse(port.protocol.as_deref())?, port_number(port.port)?)))
}

pub fn frontends(service: &Service, slices: &[&Slice], node: &LocalNode, activation: Activation) -> Vec<Frontend> {
    let Some(spec) = service.spec.as_ref().filter(|_| !is_delegated(service)) else { return Vec::new() };
    let name = ServiceName { namespace: service.namespace().unwrap_or_default(), name: service.name_any() };

    let mut frontends = Vec::new();
    for cluster_ip in cluster_ips(service) {
        let family = ServiceFamily { service, spec, name: &name, slices, node, activation, cluster_ip };
        family.add_frontends(&mut frontends);
    }
    frontends
}

/// One IP family of a Service.
struct ServiceFamily<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
    name: &'a ServiceName,
    slices: &'a [&'a Slice],
    node: &'a LocalNode,
    activation: Activation,
    cluster_ip: IpAddr,
}

impl ServiceFamily<'_> {
    fn add_frontends(&self, frontends: &mut Vec<Frontend>) {
        let mut ready_local_ips = BTreeSet::new();
        for port in self.spec.ports.iter().flatten() {
            let Some(protocol) = Protocol::parse(port.protocol.as_deref()) else { continue };
            let Some(number) = port_number(port.port) else { continue };
            let selection = endpoints::select(port, protocol, self.slices, self.node, self.activation, |ip| {
                self.is_valid_endpoint(ip)
            });

            let addresses = self.addresses(port, FrontendKey::new(protocol, self.cluster_ip, number));
            frontends.extend(addresses.into_iter().map(|(kind, key)| self.frontend(kind, key, number, &selection)));
            ready_local_ips.extend(selection.ready_local_ips);
        }

        if let Some(port) = self.spec.health_check_node_port.and_then(port_number) {
            let kind = FrontendKind::HealthCheck { local_endpoints: ready_local_ips.len() };
            frontends.push(self.base_frontend(kind, self.node_port(Protocol::Tcp, port), port));
        }
    }

    /// All addresses of `port`, whose cluster IP address is `cluster`.
    fn addresses(&self, port: &ServicePort, cluster: FrontendKey) -> Vec<(FrontendKind, FrontendKey)> {
        let at = |ip| FrontendKey::new(cluster.protocol, ip, cluster.address.port());
        let mut addresses = vec![(FrontendKind::ClusterIp, cluster)];

        if let Some(node_port) = port.node_port.and_then(port_number) {
            addresses.push((FrontendKind::NodePort, self.node_port(cluster.protocol, node_port)));
        }

        for ingress in self.load_balancer_ingress() {
            let Some(ip) = ingress.ip.as_ref().and_then(|ip| ip.parse::<IpAddr>().ok()) else { continue };
            // The built-in load balancer lists this node under the IP that it has last reported.
            let ip = if self.is_built_in() && Some(ip) == self.node.reported_ip { self.node.ip } else { ip };
            let Some(kind) = self.load_balancer_kind(ingress, at(ip)).filter(|_| self.can_translate(ip)) else {
                continue;
            };
            if kind == FrontendKind::BuiltInLoadBalancer && ip != self.node.ip {
                // Behind NAT, connections to an ExternalIP arrive at the node IP. Otherwise they keep their destination.
                addresses.push((kind, at(self.node.ip)));
                addresses.extend(is_routable(ip).then(|| (FrontendKind::LoadBalancerIp, at(ip))));
            } else {
                addresses.push((kind, at(ip)));
            }
        }

        let is_on_node_ip = addresses.iter().any(|(kind, _)| *kind == FrontendKind::BuiltInLoadBalancer);
        if is_on_node_ip && self.node.datapath == Datapath::Kernel && self.cluster_ip.is_ipv4() {
            addresses.push((FrontendKind::Localhost, at(Ipv4Addr::LOCALHOST.into())));
        }

        let external_ips = self.spec.external_ips.iter().flatten().filter_map(|ip| ip.parse().ok());
        let external_ips = external_ips.filter(|ip| self.can_translate(*ip) && self.is_valid_in_datapath(*ip));
        addresses.extend(external_ips.map(|ip| (FrontendKind::ExternalIp, at(ip))));
        addresses
    }

    fn node_port(&self, protocol: Protocol, port: u16) -> FrontendKey {
        match self.node.datapath {
            Datapath::Kernel => FrontendKey::new(protocol, self.cluster_ip, port).to_wildcard(),
            Datapath::Userspace => FrontendKey::new(protocol, self.node.ip, port),
        }
    }

    fn load_balancer_ingress(&self) -> impl Iterator<Item = &LoadBalancerIngress> {
        let status = self.service.status.iter().filter(|_| has_type(self.spec, "LoadBalancer"));
        status.flat_map(|status| &status.load_balancer).flat_map(|balancer| balancer.ingress.iter().flatten())
    }

    /// Whether the built-in load balancer has written the Service's status.
    fn is_built_in(&self) -> bool {
        let mut conditions = self.service.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == load_balancer::CONDITION)
    }

    /// `None` if this node must leave the traffic for `key` alone.
    fn load_balancer_kind(&self, ingress: &LoadBalancerIngress, key: FrontendKey) -> Option<FrontendKind> {
        let ip = key.address.ip();
        if self.is_built_in() {
            // A port that is only in the spec has not been assigned yet, and may belong to another Service.
            let is_assigned = ingress
                .ports
                .iter()
                .flatten()
                .any(|port| port.port == i32::from(key.address.port()) && port.protocol == key.protocol.as_str());
            // Every node has the rules for the virtual IP, so that none change when it moves.
            let is_virtual = self.node.datapath == Datapath::Kernel && ingress.ip_mode.as_deref() == Some("VIP");
            if is_virtual && ip != self.node.ip {
                return (is_assigned && is_routable(ip)).then_some(FrontendKind::LoadBalancerIp);
            }
            let is_this_node = ip == self.node.ip || self.node.external_ips.contains(&ip);
            return (is_this_node && is_assigned).then_some(FrontendKind::BuiltInLoadBalancer);
        }

        let is_virtual = ingress.ip_mode.as_deref().is_none_or(|mode| mode == "VIP");
        // A listener on the node's IP would take the port from the load balancer that published that IP.
        let would_collide = self.node.datapath == Datapath::Userspace && ip == self.node.ip;
        (is_virtual && is_routable(ip) && !would_collide).then_some(FrontendKind::LoadBalancerIp)
    }

    fn frontend(&self, kind: FrontendKind, key: FrontendKey, service_port: u16, selection: &Selection) -> Frontend {
        let is_local = |policy: &Option<String>| policy.as_deref() == Some("Local");
        let Selection { cluster, local, serving, .. } = selection;
        let (internal, external) = match kind {
            FrontendKind::ClusterIp if is_local(&self.spec.internal_traffic_policy) => (local, None),
            FrontendKind::ClusterIp => (cluster, None),
            // The external policy does not restrict clients in the cluster: a load balancer would send them to any node.
            _ => (cluster, is_local(&self.spec.external_traffic_policy).then_some(local)),
        };

        Frontend {
            internal: internal.clone(),
            external: external.cloned(),
            serving: serving.clone(),
            affinity: self.affinity(),
            source_ranges: self.source_ranges(kind, key.address.ip()),
            ..self.base_frontend(kind, key, service_port)
        }
    }

    fn base_frontend(&self, kind: FrontendKind, key: FrontendKey, service_port: u16) -> Frontend {
        Frontend {
            key,
            kind,
            service: self.name.clone(),
            service_uid: self.service.uid(),
            service_port,
            internal: Action::Reject,
            external: None,
            serving: [].into(),
            affinity: None,
            source_ranges: SourceRanges::default(),
            honors_firewall: self.honors_firewall(kind, key),
        }
    }

    /// The userspace datapath has only sockets, which never bypass the firewall.
    fn honors_firewall(&self, kind: FrontendKind, key: FrontendKey) -> bool {
        (kind, key.protocol, self.node.datapath) == (FrontendKind::NodePort, Protocol::Tcp, Datapath::Kernel)
            && self.service.annotations().get(HOST_FIREWALL_ANNOTATION).is_some_and(|value| value == "true")
    }

    fn affinity(&self) -> Option<Duration> {
        let config = self.spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref());
        let seconds = config.and_then(|config| u64::try_from(config.timeout_seconds?).ok());
        let timeout = seconds.filter(|seconds| *seconds > 0).map_or(DEFAULT_AFFINITY_TIMEOUT, Duration::from_secs);
        (self.spec.session_affinity.as_deref() == Some("ClientIP")).then_some(timeout)
    }

    fn source_ranges(&self, kind: FrontendKind, ip: IpAddr) -> SourceRanges {
        if !matches!(kind, FrontendKind::BuiltInLoadBalancer | FrontendKind::Localhost | FrontendKind::LoadBalancerIp) {
            return SourceRanges::default();
        }

        // The node's own connections to 127.0.0.1, or to a virtual IP that it holds, have that IP as their source.
        let ranges = SourceRanges::of(self.service);
        if ranges.allows(self.node.ip) { ranges.with(ip) } else { ranges }
    }

    /// DNAT cannot change the IP family, whereas a relay can.
    fn can_translate(&self, ip: IpAddr) -> bool {
        self.node.datapath == Datapath::Userspace || ip.is_ipv4() == self.cluster_ip.is_ipv4()
    }

    /// The userspace datapath consists of loopback IPs, and the API server rejects those outside the cluster's part.
    fn is_valid_in_datapath(&self, ip: IpAddr) -> bool {
        is_routable(ip) || (self.node.datapath == Datapath::Userspace && ip.is_loopback())
    }

    /// An EndpointSlice must not expose the node's loopback or link-local services. The exception is an API server that listens
    /// only on loopback.
    fn is_valid_endpoint(&self, ip: IpAddr) -> bool {
        let is_api_server = || self.name.namespace == "default" && self.name.name == "kubernetes";
        self.can_translate(ip) && (self.is_valid_in_datapath(ip) || (is_api_server() && ip.is_loopback()))
    }
}

fn has_type(spec: &ServiceSpec, name: &str) -> bool {
    spec.type_.as_deref() == Some(name)
}

fn port_number(port: i32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| *port > 0)
}

/// Whether `ip` is a unicast address with a scope wider than one link.
fn is_routable(ip: IpAddr) -> bool {
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some(),
    };
    !(is_special || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}
