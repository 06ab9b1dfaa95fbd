//! The reachability matrix: every kind of client to every kind of destination, with the source IP that the backend must see.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::lab::{Host, Kind, Lab, Outcome, PORTS, Pod, PodSpec, Protocol, Source, items};
use crate::poll::{TIMEOUT, poll};

const NODES: usize = 3;
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Each further failure of a client would take another [`PROBE_TIMEOUT`].
const FAILURES_MAX: usize = 6;

/// A dual-stack cluster with a Wasm and a Linux Pod on each of three nodes. Each Pod has two LoadBalancer Services, `NAME` and
/// `NAME-local`, which differ in `externalTrafficPolicy`, and the Ingress host `NAME.example`.
pub struct Matrix {
    pub pods: Vec<Pod>,
    services: BTreeMap<String, Value>,
    /// The primary blocks of each node.
    blocks: Vec<Vec<String>>,
}

#[derive(Clone, Copy)]
enum Client<'a> {
    Pod(&'a Pod),
    Node(usize),
    Outside,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Family {
    Ipv4 = 0,
    Ipv6 = 1,
}

/// One cell of the matrix.
struct Case<'a> {
    destination: &'static str,
    protocol: Protocol,
    target: SocketAddr,
    backend: &'a Pod,
    /// The backend must see one of these.
    sources: Vec<IpAddr>,
    /// If not empty, `X-Forwarded-For` must be one of these.
    forwarded_for: Vec<IpAddr>,
}

impl Matrix {
    pub fn deploy(lab: &Lab) -> Self {
        let kinds = [("wasm", Kind::Wasm), ("linux", Kind::Linux)];
        let specs: Vec<_> = (0..NODES)
            .flat_map(|node| kinds.map(|(name, kind)| PodSpec::new(&format!("{name}{}", node + 1), kind, node)))
            .collect();
        let manifests: Vec<_> = specs.iter().zip(0..).flat_map(|(spec, index)| manifests(&spec.name, index)).collect();
        lab.apply(&json!({"apiVersion": "v1", "kind": "List", "items": manifests}).to_string());
        let pods = lab.start_pods(&specs);

        let services = lab.poll(|| {
            let list = lab.get(&["services", "-l", "matrix"]);
            match items(&list).iter().find(|service| load_balancer_ips(service).is_empty()) {
                Some(pending) => Err(format!("no load balancer IP: {pending}")),
                None => Ok(items(&list)
                    .iter()
                    .map(|service| (text(&service["metadata"]["name"]), service.clone()))
                    .collect()),
            }
        });
        let blocks = |node: &Value| node["spec"]["podCIDRs"].as_array().into_iter().flatten().map(text).collect();
        Self { pods, services, blocks: items(&lab.get(&["nodes"])).iter().map(blocks).collect() }
    }

    pub fn pod(&self, name: &str) -> &Pod {
        self.pods.iter().find(|pod| pod.spec.name == name).expect("the Pod exists")
    }

    /// The IPv4 cluster IP and port of a Pod's Service.
    pub fn cluster_address(&self, name: &str) -> SocketAddr {
        let service = &self.services[name];
        (ip(&service["spec"]["clusterIP"]), port(service, "port")).into()
    }

    /// Checks the Pods and nodes as clients.
    pub fn check_from_inside(&self, lab: &Lab) {
        let clients: Vec<_> = self.pods.iter().map(Client::Pod).chain((0..NODES).map(Client::Node)).collect();
        self.check(lab, &clients);
    }

    /// Checks the outside client, with the routes that an administrator would add for it. They are removed again, so that nothing
    /// else can depend on them.
    pub fn check_from_outside(&self, lab: &Lab) {
        let mut routes = vec![(&lab.client, "10.96.0.0/16", 0), (&lab.client, "fd00:96::/112", 0)];
        for (node, blocks) in self.blocks.iter().enumerate() {
            let host = if node == 2 { &lab.router } else { &lab.client };
            routes.extend(blocks.iter().map(|block| (host, block.as_str(), node)));
        }

        let change = |verb: &str| {
            for (host, cidr, node) in &routes {
                let family = if cidr.contains(':') { Family::Ipv6 } else { Family::Ipv4 };
                host.sh(&format!("ip route {verb} {cidr} via {}", host_ip(lab.node(*node), family)));
            }
        };
        change("add");
        self.check(lab, &[Client::Outside]);
        change("del");
    }

    fn check(&self, lab: &Lab, clients: &[Client]) {
        let deadline = Instant::now() + TIMEOUT;
        let failures_of = |client: Client| {
            let source: &dyn Source = match client {
                Client::Pod(pod) => pod,
                Client::Node(node) => lab.node(node),
                Client::Outside => &lab.client,
            };
            let cases = self.pods.iter().flat_map(|backend| {
                [Family::Ipv4, Family::Ipv6].map(|family| self.cases(lab, client, backend, family))
            });
            cases.flatten().filter_map(|case| case.check(source, deadline).err()).take(FAILURES_MAX).collect::<Vec<_>>()
        };

        let failures: Vec<_> = thread::scope(|scope| {
            let threads: Vec<_> = clients.iter().map(|client| scope.spawn(|| failures_of(*client))).collect();
            threads.into_iter().flat_map(|thread| thread.join().expect("join thread")).collect()
        });
        assert!(failures.is_empty(), "{}{}", failures.join("\n"), lab.last_logs());
    }

    fn cases<'a>(&self, lab: &Lab, client: Client, backend: &'a Pod, family: Family) -> Vec<Case<'a>> {
        let node_ips = |node: usize| vec![host_ip(lab.node(node), family), self.reserved_ip(node, family, 1)];
        let (own_ips, own_node) = match client {
            Client::Pod(pod) => (vec![pod_ip(pod, family)], Some(pod.spec.node)),
            Client::Node(node) => (node_ips(node), Some(node)),
            Client::Outside => (vec![host_ip(&lab.client, family)], None),
        };
        let name = &backend.spec.name;
        let (service, local) = (&self.services[name], &self.services[&format!("{name}-local")]);
        let backend_host = host_ip(lab.node(backend.spec.node), family);

        let mut targets = vec![("Pod IP", pod_ip(backend, family), PORTS[0], own_ips.clone())];
        let via_cluster_ip = match client {
            Client::Pod(pod) if pod.spec.name == *name => node_ips(pod.spec.node),
            Client::Outside => node_ips(0),
            _ => own_ips.clone(),
        };
        targets.push((
            "cluster IP",
            ip(&service["spec"]["clusterIPs"][family as usize]),
            port(service, "port"),
            via_cluster_ip,
        ));

        for entry in 0..NODES {
            let entry_ip = host_ip(lab.node(entry), family);
            targets.push(("NodePort", entry_ip, port(service, "nodePort"), node_ips(entry)));
            if load_balancer_ips(service).contains(&entry_ip) {
                // The client's own node may translate a load balancer IP itself.
                let sources = own_node.into_iter().chain([entry]).flat_map(node_ips).collect();
                targets.push(("LoadBalancer", entry_ip, port(service, "port"), sources));
            }
        }
        if let Client::Outside = client {
            targets.push(("Local NodePort", backend_host, port(local, "nodePort"), own_ips.clone()));
            if family == Family::Ipv4 {
                targets.push(("Local LoadBalancer", backend_host, port(local, "port"), own_ips.clone()));
            }
        }

        let case = |destination, protocol, target, sources| Case {
            destination,
            protocol,
            target,
            backend,
            sources,
            forwarded_for: Vec::new(),
        };
        let mut cases = Vec::new();
        for (destination, ip, port, sources) in targets {
            cases.extend(
                [Protocol::Tcp, Protocol::Udp]
                    .map(|protocol| case(destination, protocol, (ip, port).into(), sources.clone())),
            );
        }

        // A Pod's traffic to another node's IP is masqueraded.
        let forwarded_for: Vec<_> = own_ips.iter().copied().chain(own_node.into_iter().flat_map(node_ips)).collect();
        let protocol = Protocol::Http(format!("{name}.example").leak());
        for entry in 0..NODES {
            let proxy_ips = [Family::Ipv4, Family::Ipv6].map(|family| self.reserved_ip(entry, family, 0));
            let ingress = case("Ingress", protocol, (host_ip(lab.node(entry), family), 80).into(), proxy_ips.into());
            cases.push(Case { forwarded_for: forwarded_for.clone(), ..ingress });
        }
        cases
    }

    /// The ingress IP (0) or gateway IP (1) of a node.
    fn reserved_ip(&self, node: usize, family: Family, offset: u8) -> IpAddr {
        let (network, _) = self.blocks[node][family as usize].split_once('/').expect("valid CIDR");
        match network.parse().expect("valid IP") {
            IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() + u32::from(offset)).into()),
            IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() + u128::from(offset)).into()),
        }
    }
}

impl Case<'_> {
    fn check(&self, source: &dyn Source, deadline: Instant) -> Result<(), String> {
        let Self { destination, protocol, target, backend, sources, forwarded_for } = self;
        let outcome = poll(deadline.saturating_duration_since(Instant::now()), || {
            match source.probe(*protocol, *target, PROBE_TIMEOUT) {
                Outcome::Reached(reply) => Ok(reply),
                outcome => Err(outcome),
            }
        });

        let is_expected = outcome.as_ref().is_ok_and(|reply| {
            reply.name == backend.spec.name
                && sources.contains(&reply.source)
                && reply.forwarded_for.map_or(forwarded_for.is_empty(), |ip| forwarded_for.contains(&ip))
        });
        if is_expected {
            return Ok(());
        }
        let (client, backend) = (source.name(), backend.name());
        Err(format!(
            "{client} to {destination} {target} of {backend} over {protocol:?}: {outcome:?}, expected source {sources:?}"
        ))
    }
}

/// TCP and UDP have the same port numbers.
fn manifests(name: &str, index: u16) -> [Value; 3] {
    let service = |suffix: &str, policy: &str, offset: u16| {
        let port = |protocol: &str| {
            let (port, node_port) = (9000 + offset + index, 30000 + offset + index);
            json!({"name": protocol.to_lowercase(), "protocol": protocol, "port": port, "targetPort": PORTS[0], "nodePort": node_port})
        };
        json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": format!("{name}{suffix}"), "labels": {"matrix": ""}},
            "spec": {
                "type": "LoadBalancer", "externalTrafficPolicy": policy, "ipFamilyPolicy": "RequireDualStack",
                "selector": {"app": name}, "ports": [port("TCP"), port("UDP")],
            },
        })
    };

    let path =
        json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"name": "tcp"}}}});
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name},
        "spec": {"rules": [{"host": format!("{name}.example"), "http": {"paths": [path]}}]},
    });
    [service("", "Cluster", 0), service("-local", "Local", 10), ingress]
}

fn host_ip(host: &Host, family: Family) -> IpAddr {
    if family == Family::Ipv4 { host.ipv4.into() } else { host.ipv6.into() }
}

fn pod_ip(pod: &Pod, family: Family) -> IpAddr {
    if family == Family::Ipv4 { pod.ip } else { pod.ipv6.expect("the Pod has an IPv6 address") }
}

fn load_balancer_ips(service: &Value) -> Vec<IpAddr> {
    service["status"]["loadBalancer"]["ingress"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|ingress| ip(&ingress["ip"]))
        .collect()
}

fn port(service: &Value, field: &str) -> u16 {
    serde_json::from_value(service["spec"]["ports"][0][field].clone()).expect("valid port")
}

fn ip(value: &Value) -> IpAddr {
    text(value).parse().expect("valid IP")
}

fn text(value: &Value) -> String {
    value.as_str().expect("valid string").to_owned()
}
