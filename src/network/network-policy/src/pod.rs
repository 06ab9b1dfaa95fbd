//! The fields of a Pod that NetworkPolicy reads, and the two virtual Pods.

use std::{collections::BTreeMap, net::IpAddr};

use k8s_openapi::api::core::v1::{Node, Pod};
use nftables::Protocol;

use crate::IngressProxy;

/// The labels of a Pod or a Namespace.
pub(crate) type Labels = BTreeMap<String, String>;

/// The namespace of the virtual Pod that stands for cluster DNS.
pub(crate) const DNS_NAMESPACE: &str = "kube-system";
pub(crate) const DNS_PORT: u16 = 53;
/// The namespace of the virtual Pods that stand for the ingress proxies.
pub(crate) const PROXY_NAMESPACE: &str = "coracle-system";
pub(crate) const PROXY_LABEL: (&str, &str) = ("app.kubernetes.io/name", "coracle-ingress");

/// A container port that has a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamedPort {
    pub name: String,
    pub protocol: Protocol,
    pub number: u16,
}

/// How this node treats a Pod. Every kind is a peer, and only [`Self::Local`] is isolated here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PodKind {
    Local,
    Remote,
    /// This node's ingress proxy, whose packets pass the output hook instead of the forward hook.
    LocalIngressProxy,
}

/// Decides which of several Pods owns an IP: the greatest. The API can show an IP on two Pods, because it is reused before the
/// status of its previous Pod is updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Precedence {
    /// The IP is from the status of a Pod, created at a Unix time in seconds.
    Status { is_active: bool, created: i64 },
    /// The IP is reserved for a node.
    Reserved,
    /// The kubelet has reported the IP. Later sandboxes have higher numbers.
    Sandbox(u64),
}

/// A Pod that has IPs in the Pod network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PodInfo {
    pub namespace: String,
    pub labels: Labels,
    pub ports: Vec<NamedPort>,
    pub ips: Vec<IpAddr>,
    pub kind: PodKind,
    pub precedence: Precedence,
}

impl PodInfo {
    /// Returns `None` for a Pod that has no IP yet, uses the host's network, or has terminated and released its IPs.
    pub fn from_status(pod: &Pod, node_name: &str) -> Option<Self> {
        let spec = pod.spec.as_ref()?;
        let status = pod.status.as_ref()?;
        let ips: Vec<IpAddr> = status.pod_ips.iter().flatten().filter_map(|entry| entry.ip.parse().ok()).collect();
        if ips.is_empty() || !uses_pod_network(pod) {
            return None;
        }

        let kind = if spec.node_name.as_deref() == Some(node_name) { PodKind::Local } else { PodKind::Remote };
        let precedence = Precedence::Status {
            is_active: pod.metadata.deletion_timestamp.is_none(),
            created: pod.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
        };
        Some(Self::new(pod, ips, kind, precedence))
    }

    pub fn from_sandbox(pod: &Pod, ips: &[IpAddr], sequence: u64) -> Self {
        Self::new(pod, ips.to_vec(), PodKind::Local, Precedence::Sandbox(sequence))
    }

    pub fn new(pod: &Pod, ips: Vec<IpAddr>, kind: PodKind, precedence: Precedence) -> Self {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let labels = pod.metadata.labels.clone().unwrap_or_default();
        Self { namespace, labels, ports: named_ports(pod), ips, kind, precedence }
    }

    /// The virtual Pod of a node's ingress proxy. `None` until the node has a block.
    pub fn ingress_proxy(node: &Node, node_name: &str) -> Option<Self> {
        let ips = IngressProxy::ips_of(node);
        let is_local = node.metadata.name.as_deref() == Some(node_name);
        let kind = if is_local { PodKind::LocalIngressProxy } else { PodKind::Remote };

        (!ips.is_empty()).then(|| Self::ingress_proxy_at(ips, kind))
    }

    pub fn ingress_proxy_at(ips: Vec<IpAddr>, kind: PodKind) -> Self {
        Self {
            namespace: PROXY_NAMESPACE.to_owned(),
            labels: [(PROXY_LABEL.0.to_owned(), PROXY_LABEL.1.to_owned())].into(),
            ports: Vec::new(),
            ips,
            kind,
            precedence: Precedence::Reserved,
        }
    }

    /// The virtual Pod of cluster DNS, with the labels and ports of CoreDNS.
    pub fn cluster_dns(ip: IpAddr) -> Self {
        let port = |name: &str, protocol| NamedPort { name: name.to_owned(), protocol, number: DNS_PORT };
        Self {
            namespace: DNS_NAMESPACE.to_owned(),
            labels: [("k8s-app".to_owned(), "kube-dns".to_owned())].into(),
            ports: vec![port("dns", Protocol::Udp), port("dns-tcp", Protocol::Tcp)],
            ips: vec![ip],
            kind: PodKind::Remote,
            precedence: Precedence::Reserved,
        }
    }

    /// The numbers of the ports with this name and protocol. Names are unique only within a container.
    pub fn resolve_port(&self, name: &str, protocol: Protocol) -> impl Iterator<Item = u16> {
        self.ports.iter().filter(move |port| port.name == name && port.protocol == protocol).map(|port| port.number)
    }
}

/// Whether a Pod has or will get IPs in the Pod network.
pub(crate) fn uses_pod_network(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    !matches!(phase, Some("Succeeded" | "Failed")) && pod.spec.iter().all(|spec| spec.host_network != Some(true))
}

/// The named ports of the regular containers and sidecars.
fn named_ports(pod: &Pod) -> Vec<NamedPort> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let sidecars =
        spec.init_containers.iter().flatten().filter(|init| init.restart_policy.as_deref() == Some("Always"));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());

    ports
        .filter_map(|port| {
            Some(NamedPort {
                name: port.name.clone()?,
                protocol: Protocol::parse(port.protocol.as_deref())?,
                number: port.container_port.try_into().ok()?,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn info(spec: Value, phase: &str) -> Option<PodInfo> {
        let pod = json!({"metadata": {}, "spec": spec, "status": {"phase": phase, "podIPs": [{"ip": "10.32.0.2"}]}});
        PodInfo::from_status(&serde_json::from_value(pod).expect("a Pod"), "node")
    }

    #[test]
    fn host_network_and_terminated_pods_are_ignored() {
        assert!(info(json!({"containers": []}), "Pending").is_some());
        assert_eq!(info(json!({"containers": [], "hostNetwork": true}), "Running"), None);
        assert_eq!(info(json!({"containers": []}), "Succeeded"), None);
        assert_eq!(info(json!({"containers": []}), "Failed"), None);
    }

    #[test]
    fn named_ports_come_from_containers_and_sidecars() {
        let ports = |number: u16| json!([{"name": "web", "containerPort": number}, {"containerPort": 9}]);
        let spec = json!({"containers": [{"name": "main", "ports": ports(1)}], "initContainers": [
            {"name": "sidecar", "restartPolicy": "Always", "ports": ports(2)}, {"name": "init", "ports": ports(3)}]});

        let pod = info(spec, "Running").expect("a running Pod");

        assert_eq!(pod.resolve_port("web", Protocol::Tcp).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(pod.resolve_port("web", Protocol::Udp).count(), 0);
    }
}
