//! A NetworkPolicy in the form that is evaluated.
//!
//! The API server has validated every policy. A peer or port that is invalid nevertheless is left out, so that it allows nothing.

use std::{collections::BTreeSet, net::IpAddr, ops::RangeInclusive};

use apimachinery::{
    cidr::{self, IpNet},
    selectors::matches_selector,
};
use k8s_openapi::{
    api::networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort},
    apimachinery::pkg::{apis::meta::v1::LabelSelector, util::intstr::IntOrString},
};
use nftables::Protocol;

use crate::pod::{Labels, PodInfo};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Direction {
    Ingress,
    Egress,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Policy {
    pub namespace: String,
    pub name: String,
    selector: LabelSelector,
    ingress: Option<Vec<Rule>>,
    egress: Option<Vec<Rule>>,
}

/// Allows the traffic that matches both a peer and a port. `None` matches everything.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Rule {
    pub peers: Option<Peers>,
    pub ports: Option<Vec<Port>>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Peers {
    pub pods: Vec<PodSelector>,
    /// The union of the `ipBlock`s less their exceptions, as sorted CIDRs that do not overlap.
    pub cidrs: Vec<IpNet>,
}

/// A peer with a `podSelector`, a `namespaceSelector` or both.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PodSelector {
    pub namespaces: NamespaceScope,
    pods: LabelSelector,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum NamespaceScope {
    /// The policy's own namespace.
    Named(String),
    Selected(LabelSelector),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Port {
    Range(Protocol, RangeInclusive<u16>),
    /// Resolved against the destination Pod.
    Named(Protocol, String),
}

impl Policy {
    pub fn new(policy: &NetworkPolicy) -> Self {
        let namespace = policy.metadata.namespace.clone().unwrap_or_default();
        let spec = policy.spec.clone().unwrap_or_default();
        let has_type = |name: &str| spec.policy_types.iter().flatten().any(|listed| listed == name);

        let rule = |peers: &Option<Vec<_>>, ports: &Option<Vec<_>>| {
            Rule::new(&namespace, peers.as_deref().unwrap_or_default(), ports.as_deref().unwrap_or_default())
        };
        let ingress = spec.ingress.iter().flatten().map(|ingress| rule(&ingress.from, &ingress.ports));
        let ingress = has_type("Ingress").then(|| ingress.collect());
        let egress = spec.egress.iter().flatten().map(|egress| rule(&egress.to, &egress.ports));
        let egress = has_type("Egress").then(|| egress.collect());

        let name = policy.metadata.name.clone().unwrap_or_default();
        Self { namespace, name, selector: spec.pod_selector.unwrap_or_default(), ingress, egress }
    }

    /// Whether the policy applies to a Pod of its namespace.
    pub fn selects(&self, pod: &PodInfo) -> bool {
        matches_selector(Some(&self.selector), &pod.labels)
    }

    /// Returns the value that the `podSelector` requires of a label, in its `matchLabels`.
    pub fn selected_label(&self, key: &str) -> Option<&str> {
        self.selector.match_labels.as_ref()?.get(key).map(String::as_str)
    }

    /// `None` if the policy does not isolate Pods in this direction.
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

impl Rule {
    fn new(namespace: &str, peers: &[NetworkPolicyPeer], ports: &[NetworkPolicyPort]) -> Self {
        let peers = (!peers.is_empty()).then(|| Peers {
            pods: peers.iter().filter_map(|peer| PodSelector::new(namespace, peer)).collect(),
            cidrs: IpNet::aggregate(
                &peers.iter().filter_map(|peer| cidrs(peer.ip_block.as_ref()?)).flatten().collect(),
            ),
        });
        Self { peers, ports: (!ports.is_empty()).then(|| ports.iter().filter_map(Port::new).collect()) }
    }

    /// Whether this egress rule allows traffic to a port of `pod`. The kernel evaluates the rules for all Pods but cluster DNS.
    pub fn allows_egress(
        &self,
        pod: &PodInfo,
        namespace_labels: Option<&Labels>,
        protocol: Protocol,
        port: u16,
    ) -> bool {
        self.allows_peer(pod, namespace_labels) && self.allows_port(pod, protocol, port)
    }

    pub fn allows_peer(&self, pod: &PodInfo, namespace_labels: Option<&Labels>) -> bool {
        self.peers.as_ref().is_none_or(|peers| {
            let contains = |ip: &IpAddr| peers.cidrs.iter().any(|cidr| cidr.contains(ip));
            pod.ips.iter().any(contains) || peers.pods.iter().any(|selector| selector.matches(pod, namespace_labels))
        })
    }

    pub fn allows_port(&self, destination: &PodInfo, protocol: Protocol, port: u16) -> bool {
        let matches_port = |allowed: &Port| match allowed {
            Port::Range(expected, range) => *expected == protocol && range.contains(&port),
            Port::Named(expected, name) => {
                *expected == protocol && destination.resolve_port(name, protocol).any(|number| number == port)
            }
        };

        self.ports.as_ref().is_none_or(|ports| ports.iter().any(matches_port))
    }
}

impl PodSelector {
    fn new(namespace: &str, peer: &NetworkPolicyPeer) -> Option<Self> {
        let namespaces = match (&peer.namespace_selector, &peer.pod_selector) {
            (Some(selector), _) => NamespaceScope::Selected(selector.clone()),
            (None, Some(_)) => NamespaceScope::Named(namespace.to_owned()),
            (None, None) => return None,
        };
        Some(Self { namespaces, pods: peer.pod_selector.clone().unwrap_or_default() })
    }

    /// `namespace_labels` is `None` if the Pod's Namespace is not known yet. No `namespaceSelector` matches it then, since a
    /// negative one could match wrongly.
    pub fn matches(&self, pod: &PodInfo, namespace_labels: Option<&Labels>) -> bool {
        let matches_namespace = match &self.namespaces {
            NamespaceScope::Named(name) => *name == pod.namespace,
            NamespaceScope::Selected(selector) => {
                namespace_labels.is_some_and(|labels| matches_selector(Some(selector), labels))
            }
        };
        matches_namespace && matches_selector(Some(&self.pods), &pod.labels)
    }
}

impl Port {
    fn new(port: &NetworkPolicyPort) -> Option<Self> {
        let protocol = Protocol::parse(port.protocol.as_deref())?;
        Some(match &port.port {
            None => Self::Range(protocol, 0..=u16::MAX),
            Some(IntOrString::String(name)) => Self::Named(protocol, name.clone()),
            Some(IntOrString::Int(first)) => {
                let last = port.end_port.unwrap_or(*first);
                Self::Range(protocol, u16::try_from(*first).ok()?..=u16::try_from(last).ok()?)
            }
        })
    }
}

/// The CIDRs that make up an `ipBlock` without its exceptions.
fn cidrs(block: &IPBlock) -> Option<BTreeSet<IpNet>> {
    let parse = |text: &String| cidr::parse_sloppy(text).map(|cidr| cidr.trunc());
    let exceptions: Vec<IpNet> = block.except.iter().flatten().map(parse).collect::<Option<_>>()?;

    let mut remaining = BTreeSet::from([parse(&block.cidr)?]);
    // Aggregated exceptions do not overlap, so each lies within one remaining CIDR: the closest that does not sort after it.
    for exception in IpNet::aggregate(&exceptions) {
        let outer = *remaining.range(..=exception).next_back().filter(|cidr| cidr.contains(&exception))?;
        remaining.remove(&outer);
        let mut inner = exception;
        while inner != outer {
            let parent = inner.supernet()?;
            remaining.extend(parent.subnets(inner.prefix_len()).ok()?.filter(|half| *half != inner));
            inner = parent;
        }
    }
    Some(remaining)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn subnet((last_octet, prefix_len): (u8, u8)) -> IpNet {
        IpNet::new(Ipv4Addr::new(10, 0, 0, last_octet).into(), prefix_len).expect("a valid prefix length")
    }

    proptest! {
        #[test]
        fn ip_block_covers_exactly_the_ips_outside_its_exceptions(
            exceptions in prop::collection::vec((any::<u8>(), 25..=32u8).prop_map(subnet), 0..8),
        ) {
            let except = Some(exceptions.iter().map(ToString::to_string).collect());

            let cidrs = cidrs(&IPBlock { cidr: "10.0.0.0/24".to_owned(), except }).expect("a valid block");

            for ip in (0..=255).map(|last_octet| IpAddr::from([10, 0, 0, last_octet])) {
                let is_allowed = !exceptions.iter().any(|exception| exception.contains(&ip));
                prop_assert_eq!(cidrs.iter().filter(|cidr| cidr.contains(&ip)).count(), usize::from(is_allowed));
            }
        }
    }

    #[test]
    fn invalid_peers_and_ports_allow_nothing() {
        let allows = |rule| {
            let policy = json!({"metadata": {}, "spec": {"policyTypes": ["Egress"], "egress": [rule]}});
            let policy = Policy::new(&serde_json::from_value(policy).expect("a NetworkPolicy"));
            let dns = PodInfo::cluster_dns([10, 96, 0, 10].into());
            policy.rules(Direction::Egress).expect("an egress policy")[0].allows_egress(&dns, None, Protocol::Tcp, 53)
        };

        assert!(allows(json!({"to": [{"ipBlock": {"cidr": "010.96.0.1/16"}}], "ports": [{"port": 53}]})));
        assert!(!allows(json!({"to": [{}]})));
        assert!(!allows(json!({"to": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["invalid"]}}]})));
        assert!(!allows(json!({"ports": [{"protocol": "ICMP"}]})));
        assert!(!allows(json!({"ports": [{"port": 65_589}]})));
    }
}
