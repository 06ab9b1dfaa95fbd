//! The NetworkPolicy specification, evaluated directly on JSON.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use serde_json::Value;

/// The labels of a Pod or a Namespace.
pub type Labels = BTreeMap<String, String>;

/// A container port that has a name.
#[derive(Debug, Clone, PartialEq)]
pub struct NamedPort {
    /// The port's name.
    pub name: &'static str,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: &'static str,
    /// The `containerPort`.
    pub number: u16,
}

/// The attributes by which policies select a Pod.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ModelPod {
    /// The name of the Pod's namespace.
    pub namespace: String,
    /// The Pod's labels.
    pub labels: Labels,
    /// The named ports of all its containers.
    pub ports: Vec<NamedPort>,
}

impl ModelPod {
    /// The virtual Pod of cluster DNS.
    pub fn cluster_dns() -> Self {
        let port = |name, protocol| NamedPort { name, protocol, number: 53 };
        Self {
            namespace: "kube-system".to_owned(),
            labels: [("k8s-app".to_owned(), "kube-dns".to_owned())].into(),
            ports: vec![port("dns", "UDP"), port("dns-tcp", "TCP")],
        }
    }

    /// The virtual Pod of an ingress proxy.
    pub fn ingress_proxy() -> Self {
        let labels = [("app.kubernetes.io/name".to_owned(), "coracle-ingress".to_owned())].into();
        Self { namespace: "coracle-system".to_owned(), labels, ports: Vec::new() }
    }
}

/// One end of a connection.
#[derive(Debug, Clone, Copy)]
pub struct Endpoint<'a> {
    /// The IP after DNAT.
    pub ip: IpAddr,
    /// `None` for a node or an outside host.
    pub pod: Option<&'a ModelPod>,
}

/// The Namespaces and NetworkPolicies of a cluster.
#[derive(Debug, Clone, Default)]
pub struct Model {
    /// The labels of each Namespace.
    pub namespaces: BTreeMap<String, Labels>,
    /// The policies, with `policyTypes` set.
    pub policies: Vec<Value>,
}

impl Model {
    /// Whether the source's policies allow a connection.
    pub fn allows_egress(&self, from: Endpoint<'_>, to: Endpoint<'_>, protocol: &str, port: u16) -> bool {
        let matches_port = |allowed: &Value| matches_port(allowed, to.pod, protocol, port);
        self.allows(["Egress", "egress", "to"], from, to, matches_port)
    }

    /// Whether the destination's policies allow a connection.
    pub fn allows_ingress(&self, from: Endpoint<'_>, to: Endpoint<'_>, protocol: &str, port: u16) -> bool {
        let matches_port = |allowed: &Value| matches_port(allowed, to.pod, protocol, port);
        self.allows(["Ingress", "ingress", "from"], to, from, matches_port)
    }

    fn allows(
        &self,
        [policy_type, rules, peers]: [&str; 3],
        subject: Endpoint<'_>,
        peer: Endpoint<'_>,
        matches_port: impl Fn(&Value) -> bool,
    ) -> bool {
        let Some(pod) = subject.pod else { return true };
        let specs = self.policies.iter().filter(|policy| policy["metadata"]["namespace"] == pod.namespace);
        let specs: Vec<&Value> = specs
            .map(|policy| &policy["spec"])
            .filter(|spec| items(&spec["policyTypes"]).iter().any(|listed| listed == policy_type))
            .filter(|spec| selects(&spec["podSelector"], &pod.labels))
            .collect();

        let matches_rule = |rule: &Value| {
            let (peers, ports) = (items(&rule[peers]), items(&rule["ports"]));
            (peers.is_empty() || peers.iter().any(|allowed| self.matches_peer(allowed, &pod.namespace, peer)))
                && (ports.is_empty() || ports.iter().any(&matches_port))
        };
        specs.is_empty() || subject.ip == peer.ip || specs.iter().flat_map(|spec| items(&spec[rules])).any(matches_rule)
    }

    fn matches_peer(&self, allowed: &Value, policy_namespace: &str, peer: Endpoint<'_>) -> bool {
        if let Some(block) = allowed.get("ipBlock") {
            let contains = |cidr: &Value| string(cidr).parse::<IpNet>().expect("a CIDR").contains(&peer.ip);
            return contains(&block["cidr"]) && !items(&block["except"]).iter().any(contains);
        }

        let Some(pod) = peer.pod else { return false };
        let matches_namespace = match allowed.get("namespaceSelector") {
            Some(selector) => selects(selector, &self.namespaces[&pod.namespace]),
            None => pod.namespace == policy_namespace,
        };
        matches_namespace && selects(&allowed["podSelector"], &pod.labels)
    }
}

fn matches_port(allowed: &Value, destination: Option<&ModelPod>, protocol: &str, port: u16) -> bool {
    let matches_number = match &allowed["port"] {
        Value::Null => true,
        Value::String(name) => destination.is_some_and(|pod| {
            pod.ports.iter().any(|own| (own.name, own.protocol, own.number) == (name, protocol, port))
        }),
        first => {
            let last = allowed.get("endPort").unwrap_or(first);
            (first.as_u64()..=last.as_u64()).contains(&Some(port.into()))
        }
    };
    matches_number && allowed["protocol"].as_str().unwrap_or("TCP") == protocol
}

fn selects(selector: &Value, labels: &Labels) -> bool {
    let mut required = selector["matchLabels"].as_object().into_iter().flatten();
    let holds = |expression: &Value| {
        let label = labels.get(string(&expression["key"]));
        let is_listed = label.is_some_and(|label| items(&expression["values"]).iter().any(|value| value == label));
        match string(&expression["operator"]) {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => label.is_some(),
            _ => label.is_none(),
        }
    };

    required.all(|(key, value)| labels.get(key).is_some_and(|label| value == label))
        && items(&selector["matchExpressions"]).iter().all(holds)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn string(value: &Value) -> &str {
    value.as_str().expect("a string")
}
