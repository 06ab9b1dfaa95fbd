//! Generates valid NetworkPolicies from a vocabulary that is small enough for selectors to match often.

use std::net::IpAddr;

use ipnet::IpNet;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use super::{Labels, NamedPort};

const LABEL_KEYS: [&str; 2] = ["app", "tier"];
const LABEL_VALUES: [&str; 2] = ["a", "b"];
const PORT_NAMES: [&str; 2] = ["web", "dns"];

/// A seeded source of labels, ports and policies.
#[derive(Debug)]
pub struct Generator {
    rng: StdRng,
    protocols: &'static [&'static str],
    ports: &'static [u16],
}

impl Generator {
    /// Policies will mention only these protocols and port numbers.
    pub fn new(seed: u64, protocols: &'static [&'static str], ports: &'static [u16]) -> Self {
        Self { rng: StdRng::seed_from_u64(seed), protocols, ports }
    }

    /// A number below `bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        self.rng.random_range(0..bound)
    }

    /// One of `choices`.
    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    /// Labels for a Pod or a Namespace.
    pub fn labels(&mut self) -> Labels {
        let label = |key: &str| (self.below(4) > 0).then(|| (key.to_owned(), self.pick(&LABEL_VALUES).to_owned()));
        LABEL_KEYS.into_iter().filter_map(label).collect()
    }

    /// Container ports, whose names stand for different numbers in different Pods.
    pub fn named_ports(&mut self) -> Vec<NamedPort> {
        let port = |name| {
            let port = NamedPort { name, protocol: self.pick(self.protocols), number: self.pick(self.ports) };
            (self.below(4) > 0).then_some(port)
        };
        PORT_NAMES.into_iter().filter_map(port).collect()
    }

    /// A policy whose `ipBlock`s and exceptions lie around `ips`.
    pub fn policy(&mut self, namespace: &str, name: &str, ips: &[IpAddr]) -> Value {
        let mut spec = json!({
            "podSelector": self.selector(),
            "policyTypes": self.pick(&[&["Ingress"][..], &["Egress"], &["Ingress", "Egress"]]),
        });
        // Rules are also generated for a direction that `policyTypes` omits, where they must have no effect.
        for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
            spec[direction] = self
                .list(3, |this| json!({peers: this.list(3, |this| this.peer(ips)), "ports": this.list(2, Self::port)}));
        }

        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"namespace": namespace, "name": name}, "spec": spec})
    }

    fn list(&mut self, max: usize, mut item: impl FnMut(&mut Self) -> Value) -> Value {
        (0..self.below(max + 1)).map(|_| item(self)).collect()
    }

    fn selector(&mut self) -> Value {
        let key = self.pick(&LABEL_KEYS);
        let value = self.pick(&LABEL_VALUES);
        let expression = match self.below(7) {
            0 | 1 => return json!({}),
            2 | 3 => return json!({"matchLabels": {key: value}}),
            4 | 5 => json!({"key": key, "operator": self.pick(&["In", "NotIn"]), "values": [value]}),
            _ => json!({"key": key, "operator": self.pick(&["Exists", "DoesNotExist"])}),
        };
        json!({"matchExpressions": [expression]})
    }

    fn peer(&mut self, ips: &[IpAddr]) -> Value {
        let virtual_pods = [json!({"k8s-app": "kube-dns"}), json!({"app.kubernetes.io/name": "coracle-ingress"})];
        match self.below(7) {
            0 | 1 => json!({"podSelector": self.selector()}),
            2 => json!({"namespaceSelector": self.selector()}),
            3 => json!({"namespaceSelector": self.selector(), "podSelector": self.selector()}),
            4 => json!({"namespaceSelector": {}, "podSelector": {"matchLabels": self.pick(&virtual_pods)}}),
            _ => json!({"ipBlock": self.ip_block(ips)}),
        }
    }

    fn ip_block(&mut self, ips: &[IpAddr]) -> Value {
        let around = |ip: IpAddr, host_bits: u8| {
            let prefix_len = IpNet::from(ip).prefix_len().saturating_sub(host_bits);
            IpNet::new(ip, prefix_len).expect("the prefix is not too long").trunc()
        };

        let cidr = around(self.pick(ips), self.pick(&[0, 2, 8, 24, 128]));
        let except = (0..self.below(4)).map(|_| around(self.pick(ips), self.pick(&[0, 1, 8])));
        let except = except.filter(|except| cidr.contains(except) && *except != cidr).map(|except| except.to_string());
        json!({"cidr": cidr.to_string(), "except": except.collect::<Vec<_>>()})
    }

    fn port(&mut self) -> Value {
        let protocol = self.pick(self.protocols);
        let port = self.pick(self.ports);
        let other = self.pick(self.ports);
        match self.below(6) {
            0 => json!({"protocol": protocol}),
            1 => json!({"port": port}),
            2 => json!({"protocol": protocol, "port": port}),
            3 => json!({"protocol": protocol, "port": port.min(other), "endPort": port.max(other)}),
            _ => json!({"protocol": protocol, "port": self.pick(&PORT_NAMES)}),
        }
    }
}
