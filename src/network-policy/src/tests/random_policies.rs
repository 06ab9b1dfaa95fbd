//! Applies random changes to policies, Pods and Namespaces, and compares the kernel with the reference model after each.

use std::{collections::BTreeMap, net::IpAddr};

use serde_json::{Value, json};
use test_support::{
    network_policy::{Endpoint, Generator, Model, ModelPod},
    require_root,
};

use super::{
    NODE_NAME, config,
    fake_api::FakeApi,
    node::{BLOCKS, DNS_IP, DNS_LISTEN_PORT, INGRESS_IPS, NODE_IPS, TestNode, is_in_local_block, run},
    typed,
};
use crate::{
    TABLE,
    enforcer::{Enforcer, Input},
    pod::PodInfo,
    pod_index::Source,
    policy_index::VersionedPolicy,
    watch::Update,
};

const SEEDS: u64 = 6;
const STEPS: usize = 40;

const PROTOCOLS: [&str; 3] = ["TCP", "UDP", "SCTP"];
const PORTS: [u16; 4] = [53, 80, 81, DNS_LISTEN_PORT];
/// Pods and policies are in the first two.
const NAMESPACES: [&str; 4] = ["red", "blue", "kube-system", "coracle-system"];

/// The IPs of the Pods, which are deleted and replaced during a run. The kubelet reports the first [`SANDBOXES`].
const POD_IPS: [[&str; 2]; 7] = [
    ["10.32.0.2", "fd00:32::2"],
    ["10.32.0.3", "fd00:32::3"],
    ["10.32.0.4", "fd00:32::4"],
    ["10.32.0.5", "fd00:32::5"],
    ["10.32.1.2", "fd00:32:0:1::2"],
    ["10.32.1.3", "fd00:32:0:1::3"],
    ["10.32.1.4", "fd00:32:0:1::4"],
];
const SANDBOXES: usize = 2;
const REMOTE_BLOCKS: [&str; 2] = ["10.32.1.0/24", "fd00:32:0:1::/64"];
const REMOTE_INGRESS_IPS: [&str; 2] = ["10.32.1.0", "fd00:32:0:1::"];
const OUTSIDE_IPS: [&str; 2] = ["198.51.100.7", "2001:db8:7::7"];

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an IP")
}

struct Simulation {
    random: Generator,
    enforcer: Enforcer,
    model: Model,
    policies: BTreeMap<String, Value>,
    pods: [Option<ModelPod>; POD_IPS.len()],
    sandbox_sequence: u64,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut random = Generator::new(seed, &PROTOCOLS, &PORTS);
        let namespaces = NAMESPACES.map(|name| (name.to_owned(), random.labels())).into();
        let mut simulation = Self {
            random,
            enforcer: Enforcer::new(config(&FakeApi::default())),
            model: Model { namespaces, policies: Vec::new() },
            policies: BTreeMap::new(),
            pods: Default::default(),
            sandbox_sequence: 0,
        };

        simulation.pods = POD_IPS.map(|_| Some(simulation.random_pod()));
        simulation.restart_agent();
        simulation
    }

    fn random_pod(&mut self) -> ModelPod {
        let namespace = self.random.pick(&NAMESPACES[..2]).to_owned();
        ModelPod { namespace, labels: self.random.labels(), ports: self.random.named_ports() }
    }

    fn change_something(&mut self) {
        let (namespace, slot) = (self.random.pick(&NAMESPACES[..2]), self.random.below(POD_IPS.len()));
        let name = self.random.pick(&["a", "b"]);
        match self.random.below(16) {
            0..5 => {
                let ips = POD_IPS.into_iter().chain([INGRESS_IPS, NODE_IPS, OUTSIDE_IPS]).flatten().map(ip);
                let policy = self.random.policy(namespace, name, &ips.chain([DNS_IP]).collect::<Vec<_>>());
                self.set_policy(format!("{namespace}/{name}"), Some(policy));
            }
            5..7 => self.set_policy(format!("{namespace}/{name}"), None),
            7..12 => {
                self.pods[slot] = (self.random.below(5) > 0).then(|| self.random_pod());
                self.report_sandbox(slot);
                let status = self.status(slot);
                self.enforcer.handle(Input::Pods(Source::Pods, Update::Changed(slot.to_string(), status)));
            }
            12..14 => {
                let (name, labels) = (self.random.pick(&NAMESPACES).to_owned(), self.random.labels());
                self.model.namespaces.insert(name.clone(), labels.clone());
                self.enforcer.handle(Input::Namespaces(Update::Changed(name, Some(labels))));
            }
            14 => {
                // The watches miss these deletions, and list again.
                self.policies.remove(&format!("{namespace}/{name}"));
                self.pods[slot] = None;
                self.report_sandbox(slot);
                self.list_policies();
                self.list_peers();
            }
            _ => self.restart_agent(),
        }
    }

    fn set_policy(&mut self, name: String, policy: Option<Value>) {
        let was_empty = self.policies.is_empty();
        let update = Update::Changed(name.clone(), policy.as_ref().map(|policy| VersionedPolicy::new(&typed(policy))));
        self.enforcer.handle(Input::Policies(update));

        match policy {
            Some(policy) => self.policies.insert(name, policy),
            None => self.policies.remove(&name),
        };
        if was_empty {
            self.list_peers();
        }
    }

    fn restart_agent(&mut self) {
        self.enforcer = Enforcer::new(config(&FakeApi::default()));
        self.list_policies();
        self.list_peers();
        (0..SANDBOXES).for_each(|slot| self.report_sandbox(slot));
    }

    fn list_policies(&mut self) {
        let policies = self.policies.iter().map(|(name, policy)| (name.clone(), VersionedPolicy::new(&typed(policy))));
        self.enforcer.handle(Input::Policies(Update::Listed(policies.collect())));
    }

    fn list_peers(&mut self) {
        let pods = (0..POD_IPS.len()).filter_map(|slot| Some((slot.to_string(), self.status(slot)?))).collect();
        let nodes = [(NODE_NAME, BLOCKS), ("remote", REMOTE_BLOCKS)].map(|(name, blocks)| {
            let node = typed(&json!({"metadata": {"name": name}, "spec": {"podCIDRs": blocks}}));
            (name.to_owned(), PodInfo::ingress_proxy(&node, NODE_NAME).expect("the node has blocks"))
        });

        self.enforcer.handle(Input::Namespaces(Update::Listed(self.model.namespaces.clone().into_iter().collect())));
        self.enforcer.handle(Input::Pods(Source::Pods, Update::Listed(pods)));
        self.enforcer.handle(Input::Pods(Source::Nodes, Update::Listed(nodes.into())));
    }

    /// The API's view of a slot. For a sandbox, it is another Pod that had the IPs before.
    fn status(&mut self, slot: usize) -> Option<PodInfo> {
        let pod = self.pods[slot].clone()?;
        let pod = if slot < SANDBOXES { self.random_pod() } else { pod };
        PodInfo::from_status(&typed(&pod_object(slot, &pod)), NODE_NAME)
    }

    fn report_sandbox(&mut self, slot: usize) {
        if slot < SANDBOXES {
            self.sandbox_sequence += 1;
            let info = |pod| {
                PodInfo::from_sandbox(&typed(&pod_object(slot, pod)), &POD_IPS[slot].map(ip), self.sandbox_sequence)
            };
            let update = Update::Changed(slot.to_string(), self.pods[slot].as_ref().map(info));
            self.enforcer.handle(Input::Pods(Source::Kubelet, update));
        }
    }

    /// Probes every path of both families, and calls `check` with a description, the kernel's verdict and the model's.
    fn compare(&mut self, node: &mut TestNode, mut check: impl FnMut(&dyn Fn() -> String, bool, bool)) {
        self.model.policies = self.policies.values().cloned().collect();
        let (model, random) = (&self.model, &mut self.random);
        let (proxy, dns) = (ModelPod::ingress_proxy(), ModelPod::cluster_dns());

        // A node enforces only the policies of its own Pods, and drops the traffic of unknown IPs on Pod links.
        let passes = |subject: Endpoint<'_>, is_allowed: bool| {
            !is_in_local_block(subject.ip) || model.policies.is_empty() || subject.pod.is_some() && is_allowed
        };
        let egress = |from, to, protocol, port| passes(from, model.allows_egress(from, to, protocol, port));
        let ingress = |from, to, protocol, port| passes(to, model.allows_ingress(from, to, protocol, port));
        let mut check = |from: Endpoint<'_>, to: Endpoint<'_>, protocol: &str, port: u16, actual, expected| {
            check(
                &|| format!("{protocol} port {port}\nfrom {from:?}\nto {to:?}\nin {}", json!(model.policies)),
                actual,
                expected,
            );
        };

        for family in 0..2 {
            let endpoint = |ips: [&str; 2], pod| Endpoint { ip: ip(ips[family]), pod };
            let mut endpoints: Vec<_> =
                POD_IPS.into_iter().zip(&self.pods).map(|(ips, pod)| endpoint(ips, pod.as_ref())).collect();
            endpoints.extend([endpoint(OUTSIDE_IPS, None), endpoint(REMOTE_INGRESS_IPS, Some(&proxy))]);
            let (own_node, own_proxy) = (endpoint(NODE_IPS, None), endpoint(INGRESS_IPS, Some(&proxy)));

            for &local in endpoints.iter().filter(|endpoint| is_in_local_block(endpoint.ip)) {
                for (from, to) in endpoints.iter().flat_map(|&other| [(local, other), (other, local)]) {
                    let (protocol, port) = (random.pick(&["TCP", "TCP", "UDP", "SCTP", "ICMP"]), random.pick(&PORTS));
                    let expected = egress(from, to, protocol, port) && ingress(from, to, protocol, port);
                    check(from, to, protocol, port, node.probe(from.ip, to.ip, protocol, port), expected);
                }

                let (protocol, port) = (random.pick(&["TCP", "UDP", "ICMP"]), random.pick(&PORTS));
                let actual = node.probe(local.ip, own_node.ip, protocol, port);
                check(local, own_node, protocol, port, actual, egress(local, own_node, protocol, port));
                check(own_node, local, "UDP", port, node.probe_from_node(own_node.ip, local.ip, port), true);
                let actual = node.probe_from_node(own_proxy.ip, local.ip, port);
                check(own_proxy, local, "UDP", port, actual, ingress(own_proxy, local, "UDP", port));

                for protocol in ["UDP", "TCP"].into_iter().filter(|_| local.ip.is_ipv4() && local.pod.is_some()) {
                    let to = Endpoint { ip: DNS_IP, pod: Some(&dns) };
                    check(
                        local,
                        to,
                        protocol,
                        53,
                        node.probe(local.ip, to.ip, protocol, 53),
                        egress(local, to, protocol, 53),
                    );
                }
            }
        }
    }
}

fn pod_object(slot: usize, pod: &ModelPod) -> Value {
    let ports = pod
        .ports
        .iter()
        .map(|port| json!({"name": port.name, "protocol": port.protocol, "containerPort": port.number}));
    let node_name = if is_in_local_block(ip(POD_IPS[slot][0])) { NODE_NAME } else { "remote" };
    json!({
        "metadata": {"namespace": pod.namespace, "labels": pod.labels},
        "spec": {"nodeName": node_name, "containers": [{"name": "main", "ports": ports.collect::<Vec<_>>()}]},
        "status": {"phase": "Running", "podIPs": POD_IPS[slot].map(|ip| json!({"ip": ip}))},
    })
}

#[tokio::test]
async fn kernel_agrees_with_the_model_after_every_change() {
    require_root!();
    let mut node = TestNode::enter();
    let mut verdicts = [0; 2];

    for seed in 0..SEEDS {
        let mut simulation = Simulation::new(seed);
        for step in 0..STEPS {
            (0..=simulation.random.below(2)).for_each(|_| simulation.change_something());
            simulation.enforcer.sync().await;

            simulation.compare(&mut node, |describe, actual, expected| {
                assert_eq!(
                    actual,
                    expected,
                    "seed {seed}, step {step}: {}\n{}",
                    describe(),
                    run("nft", "list ruleset")
                );
                verdicts[usize::from(actual)] += 1;
            });
        }
    }

    assert!(verdicts.iter().all(|count| *count > 5_000), "too few denied or allowed probes: {verdicts:?}");
}

#[tokio::test]
async fn chains_and_sets_are_removed_with_their_last_pod() {
    require_root!();
    let _node = TestNode::enter();
    let mut simulation = Simulation::new(SEEDS);
    let unused = json!({"metadata": {"namespace": "empty", "name": "unused"}, "spec": {"policyTypes": ["Ingress"]}});
    simulation.set_policy("empty/unused".to_owned(), Some(unused));
    let listing = || run("nft", &format!("list table inet {TABLE}"));
    simulation.enforcer.sync().await;

    for _ in 0..STEPS {
        simulation.change_something();
        simulation.enforcer.sync().await;
    }
    assert!(listing().contains("profile-") && listing().contains("peers-"), "{}", listing());
    simulation.pods = Default::default();
    (0..SANDBOXES).for_each(|slot| simulation.report_sandbox(slot));
    simulation.list_peers();
    simulation.enforcer.sync().await;

    let listing = listing();
    let leftovers = ["profile-", "peers-", "named-port-", "/red/", "/blue/", "10.32.0.2"];
    assert!(!leftovers.iter().any(|leftover| listing.contains(leftover)), "{listing}");
}
