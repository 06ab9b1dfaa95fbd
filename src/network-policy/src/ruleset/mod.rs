//! The nftables table, maintained incrementally.
//!
//! ```text
//!   forward, input ─► egress  ─ vmap of local Pod IPs ─► profile ─► policy ─► ports ─► accept
//!   forward, output ─► ingress ─┘                          └► drop    └ peer sets  └ named port sets
//! ```
//!
//! Only policies that select a local Pod are in the table. A Pod changes set elements, and adds chains only if it is the first on
//! the node with its combination of policies.

mod base;
mod pod_sets;
mod policy_chains;

use std::{collections::HashMap, net::IpAddr};

use nftables::{Data, Family, Key, Protocol, Table, Verdict};

use self::policy_chains::{PolicyChains, Profile};
use crate::{
    TABLE,
    cluster::Cluster,
    pod::{DNS_NAMESPACE, DNS_PORT, PodInfo, PodKind},
    policy::{Direction, Policy},
};

const FAMILIES: [Family; 2] = [Family::Ipv4, Family::Ipv6];
const DNS_PROTOCOLS: [Protocol; 2] = [Protocol::Udp, Protocol::Tcp];

fn set_name(name: &str, family: Family) -> String {
    format!("{name}-{}", if family == Family::Ipv4 { "v4" } else { "v6" })
}

/// The desired table. Each method is called after [`Cluster`] has changed, and derives the consequences.
#[derive(Debug)]
pub(crate) struct Ruleset {
    pub table: Table,
    dns: PodInfo,
    chains: PolicyChains,
    /// The profiles of each isolated local Pod IP, one per isolated direction.
    isolated: HashMap<IpAddr, Vec<Profile>>,
}

impl Ruleset {
    pub fn new(cluster: &Cluster, dns_ip: IpAddr) -> Self {
        let mut table = Table::new(TABLE);
        base::define(&mut table, dns_ip);

        let dns = PodInfo::cluster_dns(dns_ip);
        let mut ruleset = Self { table, dns, chains: PolicyChains::default(), isolated: HashMap::new() };
        cluster.pods.all().for_each(|(ip, pod)| ruleset.on_owner_changed(cluster, ip, None, Some(pod)));
        ruleset
    }

    pub fn is_isolated(&self, ip: IpAddr) -> bool {
        self.isolated.contains_key(&ip)
    }

    pub fn on_owner_changed(&mut self, cluster: &Cluster, ip: IpAddr, old: Option<&PodInfo>, new: Option<&PodInfo>) {
        if let Some(old) = old {
            self.chains.sets.remove_pod(&mut self.table, ip, old);
        }
        if let Some(new) = new {
            self.chains.sets.add_pod(&mut self.table, cluster, ip, new);
        }

        let is_ingress_proxy = new.is_some_and(|pod| pod.kind == PodKind::LocalIngressProxy);
        self.set_element(base::INGRESS_PROXY, ip, ip.into(), is_ingress_proxy.then_some(Data::None));
        if old.into_iter().chain(new).any(|pod| pod.kind == PodKind::Local) {
            self.bind(cluster, ip, new.filter(|pod| pod.kind == PodKind::Local));
        }
    }

    /// `policy` is a spec that was added or removed.
    pub fn on_policy_changed(&mut self, cluster: &Cluster, policy: &Policy) {
        for (ip, pod) in cluster.pods.in_namespace(&policy.namespace) {
            if pod.kind == PodKind::Local && policy.selects(pod) {
                self.bind(cluster, ip, Some(pod));
            }
        }
    }

    pub fn on_namespace_changed(&mut self, cluster: &Cluster, namespace: &str) {
        for (ip, pod) in cluster.pods.in_namespace(namespace) {
            self.chains.sets.remove_pod(&mut self.table, ip, pod);
            self.chains.sets.add_pod(&mut self.table, cluster, ip, pod);
        }

        if namespace == DNS_NAMESPACE {
            for (ip, pod) in cluster.pods.all().filter(|(_, pod)| pod.kind == PodKind::Local) {
                self.bind(cluster, ip, Some(pod));
            }
        }
    }

    /// Subjects `ip` to the policies of a local Pod, or removes it from the verdict maps.
    fn bind(&mut self, cluster: &Cluster, ip: IpAddr, pod: Option<&PodInfo>) {
        let mut profiles = Vec::new();
        for direction in [Direction::Ingress, Direction::Egress] {
            let policies = pod.map(|pod| cluster.policies_of(pod, direction)).unwrap_or_default();
            let verdict = if policies.is_empty() {
                Verdict::Accept
            } else {
                let (profile, chain) = self.chains.acquire(&mut self.table, cluster, direction, &policies);
                profiles.push(profile);
                Verdict::Goto(chain)
            };

            self.set_element(direction.name(), ip, ip.into(), pod.map(|_| Data::Verdict(verdict)));
            if direction == Direction::Egress {
                self.bind_dns(cluster, ip, policies.iter().map(|(_, policy)| *policy).collect());
            }
        }

        let is_isolated = !profiles.is_empty();
        self.set_element(base::SELF, ip, Key::new([ip.into(), ip.into()]), is_isolated.then_some(Data::None));

        // Releasing last keeps the chains and sets that both the old and the new profiles use.
        let old = if is_isolated { self.isolated.insert(ip, profiles) } else { self.isolated.remove(&ip) };
        old.iter().flatten().for_each(|profile| self.chains.release(&mut self.table, profile));
    }

    /// Evaluates a Pod's egress policies for cluster DNS, whose packets no longer have the address and port that rules match.
    fn bind_dns(&mut self, cluster: &Cluster, ip: IpAddr, policies: Vec<&Policy>) {
        let labels = cluster.namespace_labels(&self.dns);
        for protocol in DNS_PROTOCOLS {
            let mut rules = policies.iter().filter_map(|policy| policy.rules(Direction::Egress)).flatten();
            let is_allowed =
                policies.is_empty() || rules.any(|rule| rule.allows_egress(&self.dns, labels, protocol, DNS_PORT));
            let key = Key::new([ip.into(), protocol.into()]);
            self.set_element(base::DNS_DENIED, ip, key, (!is_allowed).then_some(Data::None));
        }
    }

    /// Inserts an element into the set for the family of `ip`, or removes it if `data` is `None`.
    fn set_element(&mut self, set: &str, ip: IpAddr, key: Key, data: Option<Data>) {
        let set = set_name(set, Family::of(ip));
        match data {
            Some(data) => self.table.insert(&set, key, data),
            None => self.table.remove(&set, &key),
        }
    }
}
