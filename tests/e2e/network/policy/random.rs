//! Seeded random policies, compared with the reference model for both kinds of Pods, within and across nodes.

use std::{
    net::{IpAddr, SocketAddr},
    thread,
};

use serde_json::{Value, json};
use test_support::network_policy::{Endpoint, Generator, Model, ModelPod};

use super::{DENIED_TIMEOUT, SERVICE_PORTS, apply, create_namespace, ips, policy, service};
use crate::network::lab::{Kind, Lab, Outcome, PORTS, Pod, PodSpec, Protocol, Source};

const SEED: u64 = 1;
const ROUNDS: usize = 6;
const NAMESPACES: [&str; 2] = ["red", "blue"];
const PODS: [(&str, Kind, usize, &str); 6] = [
    ("wasm-1a", Kind::Wasm, 0, "red"),
    ("wasm-1b", Kind::Wasm, 0, "blue"),
    ("linux-1", Kind::Linux, 0, "blue"),
    ("wasm-2", Kind::Wasm, 1, "blue"),
    ("linux-2a", Kind::Linux, 1, "red"),
    ("linux-2b", Kind::Linux, 1, "red"),
];

struct Target {
    pod: Pod,
    model: ModelPod,
    service: Value,
}

/// One connection attempt, and the model's verdict on it.
struct Probe<'a> {
    source: &'a dyn Source,
    target: &'a Pod,
    protocol: Protocol,
    address: SocketAddr,
    is_allowed: bool,
}

pub fn policies_agree_with_the_model(lab: &Lab) {
    let mut random = Generator::new(SEED, &["TCP", "UDP"], &PORTS);
    let mut model = Model::default();
    for name in NAMESPACES {
        create_namespace(lab, name);
        let labels = model.namespaces.entry(name.to_owned()).or_insert(random.labels());
        apply(lab, &[json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})]);
    }
    let targets = start_targets(lab, &mut random);
    lab.start_pods(
        &[0, 1].map(|node| PodSpec::new(&format!("marker-{node}"), Kind::Wasm, node).label("app", "marker")),
    );
    let known_ips: Vec<IpAddr> =
        targets.iter().flat_map(|target| ips(&target.pod)).chain([lab.client.ipv4.into()]).collect();

    let mut verdicts = [0; 2];
    // Round 0 has no policies, and waits for all Services.
    for round in 0..=ROUNDS {
        if round > 0 {
            let names = NAMESPACES.into_iter().flat_map(|namespace| [(namespace, "a"), (namespace, "b")]);
            model.policies = names.map(|(namespace, name)| random.policy(namespace, name, &known_ips)).collect();
            apply_and_wait(lab, &model.policies, round);
        }

        let probes = plan_probes(lab, &model, &targets, &mut random);
        thread::scope(|scope| {
            for probe in &probes {
                scope.spawn(|| probe.check(lab, &model));
            }
        });
        probes.iter().filter(|_| round > 0).for_each(|probe| verdicts[usize::from(probe.is_allowed)] += 1);
    }
    assert!(verdicts.iter().all(|count| *count > 100), "too few denied or allowed probes: {verdicts:?}");
}

fn start_targets(lab: &Lab, random: &mut Generator) -> Vec<Target> {
    let specs = PODS.map(|(name, kind, node, namespace)| PodSpec::new(name, kind, node).namespace(namespace));
    let mut objects = Vec::new();
    let models = specs.each_ref().map(|spec| {
        let mut pod =
            ModelPod { namespace: spec.namespace.clone(), labels: random.labels(), ports: random.named_ports() };
        pod.labels.insert("pod".to_owned(), spec.name.clone());

        let mut manifest = lab.pod_manifest(spec);
        manifest["metadata"]["labels"] = json!(pod.labels);
        let ports = pod
            .ports
            .iter()
            .map(|port| json!({"name": port.name, "protocol": port.protocol, "containerPort": port.number}));
        manifest["spec"]["containers"][0]["ports"] = ports.collect();
        objects.extend([manifest, service(spec, "pod")]);
        pod
    });
    apply(lab, &objects);

    let targets = lab.attach_pods(&specs).into_iter().zip(models).map(|(pod, model)| {
        let service = lab.get(&["service", "--namespace", &pod.spec.namespace, &pod.spec.name]);
        Target { pod, model, service }
    });
    targets.collect()
}

/// Applies the policies and then a marker policy. A node's table shows the marker only after all earlier changes.
fn apply_and_wait(lab: &Lab, policies: &[Value], round: usize) {
    let name = format!("round-{round}");
    let marker = policy("default", &name, json!({"podSelector": {"matchLabels": {"app": "marker"}}}));
    apply(lab, &[policies, &[marker]].concat());

    for node in [lab.node(0), lab.node(1)] {
        lab.poll(|| node.try_sh(&format!("nft list table inet coracle-policy | grep /default/{name}")));
    }
}

/// Probes each Pod from each Pod at both its IPs and its cluster IP, and from outside at a NodePort of its own node.
fn plan_probes<'a>(lab: &'a Lab, model: &Model, targets: &'a [Target], random: &mut Generator) -> Vec<Probe<'a>> {
    let mut probes = Vec::new();
    for target in targets {
        let mut add = |source: &'a dyn Source, from: Endpoint<'_>, address: &dyn Fn(usize, usize) -> SocketAddr| {
            let (protocol_index, port_index) = (random.below(2), random.below(PORTS.len()));
            let (protocol, name) = [(Protocol::Tcp, "TCP"), (Protocol::Udp, "UDP")][protocol_index];
            let to = Endpoint { ip: ips(&target.pod)[usize::from(from.ip.is_ipv6())], pod: Some(&target.model) };
            let port = PORTS[port_index];

            let is_allowed = model.allows_egress(from, to, name, port) && model.allows_ingress(from, to, name, port);
            probes.push(Probe {
                source,
                target: &target.pod,
                protocol,
                address: address(protocol_index, port_index),
                is_allowed,
            });
        };

        let spec = &target.service["spec"];
        let cluster_ip: IpAddr = spec["clusterIP"].as_str().and_then(|ip| ip.parse().ok()).expect("a cluster IP");
        for source in targets {
            let from = |ip| Endpoint { ip, pod: Some(&source.model) };
            for (source_ip, target_ip) in ips(&source.pod).into_iter().zip(ips(&target.pod)) {
                add(&source.pod, from(source_ip), &|_, port| (target_ip, PORTS[port]).into());
            }
            add(&source.pod, from(source.pod.ip), &|_, port| (cluster_ip, SERVICE_PORTS[port]).into());
        }

        add(&lab.client, Endpoint { ip: lab.client.ipv4.into(), pod: None }, &|protocol, port| {
            let node_port =
                spec["ports"][port * 2 + protocol]["nodePort"].as_u64().and_then(|port| port.try_into().ok());
            (lab.node(target.pod.spec.node).ipv4, node_port.expect("a NodePort")).into()
        });
    }
    probes
}

impl Probe<'_> {
    /// A probe that is allowed is retried, since a loaded machine may delay it. One that is denied gets no second chance.
    fn check(&self, lab: &Lab, model: &Model) {
        let Self { source, target, protocol, address, is_allowed } = *self;
        let attempt = || match source.probe(protocol, address, DENIED_TIMEOUT) {
            Outcome::Reached(reply) if is_allowed && reply.name == target.spec.name => Ok(()),
            Outcome::TimedOut if !is_allowed => Ok(()),
            outcome => Err(format!(
                "{} to {} at {address} over {protocol:?}: {outcome:?}, but the model says allowed={is_allowed} under {}",
                source.name(),
                target.spec.name,
                json!(model.policies),
            )),
        };

        if is_allowed { lab.poll(attempt) } else { attempt().unwrap_or_else(|error| panic!("{error}")) }
    }
}
