//! Pods that serve and send probes of the [peer protocol](super::protocol).
//!
//! A Wasm Pod runs the `probe-sockets` guest. busybox has no UDP server, so a Linux Pod only sleeps, and threads of the
//! test open sockets in its network namespace.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use nemesis::machines::namespaces::Network;
use serde_json::{Value, json};

use super::{
    Lab, has_condition,
    host::enter,
    items,
    protocol::{self, Connection, Outcome, Protocol, Reply, Server, Source},
};
use crate::host_resources::HostResources;

/// The TCP and UDP ports of every Pod. They are named `tcp-a`, `udp-a`, `tcp-b` and `udp-b`.
pub const PORTS: [u16; 2] = [8080, 8081];

pub(super) const WASM_IMAGE: &str = "coracle.local/probe-sockets:v1";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Wasm,
    Linux,
}

/// A Pod to start.
#[derive(Debug, Clone)]
pub struct PodSpec {
    pub name: String,
    pub namespace: String,
    pub kind: Kind,
    pub node: usize,
    pub labels: Vec<(String, String)>,
}

impl PodSpec {
    /// A Pod in the default namespace with the label `app=NAME`.
    pub fn new(name: &str, kind: Kind, node: usize) -> Self {
        Self { name: name.to_owned(), namespace: "default".to_owned(), kind, node, labels: Vec::new() }
            .label("app", name)
    }

    /// Sets the namespace, which must exist.
    pub fn namespace(self, namespace: &str) -> Self {
        Self { namespace: namespace.to_owned(), ..self }
    }

    /// Adds or replaces a label.
    pub fn label(mut self, key: &str, value: &str) -> Self {
        self.labels.push((key.to_owned(), value.to_owned()));
        self
    }

    /// The environment variable by which a Linux Pod's process is found.
    fn marker(&self) -> (&'static str, String) {
        ("LAB_POD", format!("{}/{}", self.namespace, self.name))
    }
}

/// A running Pod. Dropping it stops a Linux Pod's servers, but does not delete the Pod.
pub struct Pod {
    pub spec: PodSpec,
    /// The primary IP.
    pub ip: IpAddr,
    /// The second IP in a dual-stack cluster.
    pub ipv6: Option<IpAddr>,
    /// The Pod's namespace or, for a Wasm Pod, that of its node.
    network: Arc<Network>,
    _servers: Vec<Server>,
}

impl Lab {
    /// Creates the Pods and waits until all of them serve.
    pub fn start_pods(&self, specs: &[PodSpec]) -> Vec<Pod> {
        let manifests: Vec<_> = specs.iter().map(|spec| self.pod_manifest(spec)).collect();
        self.apply(&json!({"apiVersion": "v1", "kind": "List", "items": manifests}).to_string());
        self.attach_pods(specs)
    }

    /// Returns the manifest that [`Self::start_pods`] applies, for tests that change it and call [`Self::attach_pods`].
    pub fn pod_manifest(&self, spec: &PodSpec) -> Value {
        let [a, b] = PORTS;
        let mut container = match spec.kind {
            Kind::Wasm => json!({"image": WASM_IMAGE, "args": ["peer", spec.name, a.to_string(), b.to_string()]}),
            Kind::Linux => json!({"image": self.linux_image(), "command": ["sleep", "infinity"]}),
        };
        let (variable, value) = spec.marker();
        container["name"] = json!("peer");
        container["env"] = json!([{"name": variable, "value": value}]);
        container["ports"] = json!([
            {"name": "tcp-a", "containerPort": a}, {"name": "udp-a", "containerPort": a, "protocol": "UDP"},
            {"name": "tcp-b", "containerPort": b}, {"name": "udp-b", "containerPort": b, "protocol": "UDP"},
        ]);

        let labels: Value = spec.labels.iter().cloned().collect();
        json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": spec.name, "namespace": spec.namespace, "labels": labels},
            "spec": {"nodeName": self.node(spec.node).name, "terminationGracePeriodSeconds": 0, "containers": [container]},
        })
    }

    /// Waits until Pods that already exist are ready and serve.
    pub fn attach_pods(&self, specs: &[PodSpec]) -> Vec<Pod> {
        let statuses: Vec<Value> = self.poll(|| {
            let pods = self.get(&["pods", "--all-namespaces"]);
            let status = |spec: &PodSpec| {
                let matches = |pod: &&Value| {
                    pod["metadata"]["name"] == spec.name && pod["metadata"]["namespace"] == spec.namespace
                };
                match items(&pods).iter().find(matches) {
                    Some(pod) if has_condition(pod, "Ready") => Ok(pod["status"].clone()),
                    pod => Err(format!(
                        "{} is not ready: {:?}",
                        spec.name,
                        pod.map(|pod| pod["status"]["containerStatuses"].to_string())
                    )),
                }
            };
            specs.iter().map(status).collect()
        });

        specs.iter().zip(&statuses).map(|(spec, status)| self.attach_pod(spec, status)).collect()
    }

    fn attach_pod(&self, spec: &PodSpec, status: &Value) -> Pod {
        let ip_at = |index: usize| status["podIPs"][index]["ip"].as_str().map(|ip| ip.parse().expect("valid IP"));
        let ip: IpAddr = ip_at(0).expect("a ready Pod has an IP");

        let (network, servers) = match spec.kind {
            Kind::Wasm => {
                self.reach(self.node(spec.node), Protocol::Tcp, (ip, PORTS[1]).into());
                (self.node(spec.node).network.clone(), Vec::new())
            }
            Kind::Linux => {
                let network = self.poll(|| self.linux_network(spec).ok_or(format!("{} has no process", spec.name)));
                let servers = enter(&network, || PORTS.map(|port| Server::start(&spec.name, port)).into());
                (Arc::new(network), servers)
            }
        };
        Pod { spec: spec.clone(), ip, ipv6: ip_at(1), network, _servers: servers }
    }

    fn linux_network(&self, spec: &PodSpec) -> Option<Network> {
        let (variable, value) = spec.marker();
        let marker = format!("{variable}={value}");
        let has_marker = |pid: &u32| {
            let environment = fs::read_to_string(format!("/proc/{pid}/environ")).unwrap_or_default();
            environment.split('\0').any(|variable| variable == marker)
        };
        let resources = HostResources::new(&self.data(spec.node), 0)?;
        Network::of_process(resources.processes().into_iter().find(has_marker)?).ok()
    }
}

impl Pod {
    /// The primary IP with the first port.
    pub fn address(&self) -> SocketAddr {
        (self.ip, PORTS[0]).into()
    }

    /// Runs `work` on a thread in a Linux Pod's namespace. Processes that it spawns start there too.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        assert_eq!(self.spec.kind, Kind::Linux, "a Wasm Pod has no namespace of its own");
        enter(&self.network, work)
    }

    /// Makes the guest send the probe. The command comes from the Pod's node, which NetworkPolicy always allows.
    fn probe_from_guest(&self, protocol: Protocol, target: SocketAddr, timeout: Duration) -> Outcome {
        let (protocol, host) = match protocol {
            Protocol::Tcp => ("tcp", "-"),
            Protocol::Udp => ("udp", "-"),
            Protocol::Http(host) => ("http", host),
        };
        let command = format!("probe {protocol} {target} {} {host}", timeout.as_millis());
        let response = enter(&self.network, || Connection::open(self.address())?.request(&command));
        let response =
            response.unwrap_or_else(|error| panic!("failed to send {command:?} to {}: {error}", self.name()));

        match response.split_once(' ') {
            Some(("reached", reply)) => {
                Reply::parse(reply).map_or_else(|error| Outcome::Rejected(error.to_string()), Outcome::Reached)
            }
            Some((_, error)) => Outcome::Rejected(error.to_owned()),
            None => Outcome::TimedOut,
        }
    }
}

impl Source for Pod {
    fn name(&self) -> &str {
        &self.spec.name
    }

    fn probe(&self, protocol: Protocol, target: SocketAddr, timeout: Duration) -> Outcome {
        match self.spec.kind {
            Kind::Wasm => self.probe_from_guest(protocol, target, timeout),
            Kind::Linux => self.enter(|| protocol::probe(protocol, target, timeout)),
        }
    }
}
