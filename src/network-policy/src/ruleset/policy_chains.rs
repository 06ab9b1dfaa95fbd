//! The chains of policies and profiles. A *profile* is a combination of policies that selects at least one local Pod.

use std::collections::HashMap;

use nftables::{Chain, Field, Rule, Table, Verdict};

use super::{
    FAMILIES,
    pod_sets::{PodSet, PodSets},
    set_name,
};
use crate::{
    cluster::Cluster,
    policy::{Direction, Peers, Policy, Port},
    policy_index::PolicyId,
};

/// Keeps a chain's name, which also has a namespace and a few numbers, within the kernel's 255 bytes.
const POLICY_NAME_CHARS_MAX: usize = 128;

/// The policies that isolate a Pod in one direction.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Profile {
    direction: Direction,
    policies: Vec<PolicyId>,
}

#[derive(Debug)]
struct ProfileChain {
    name: String,
    users: usize,
}

/// One direction of one policy.
#[derive(Debug)]
struct PolicyChain {
    name: String,
    port_chains: Vec<String>,
    sets: Vec<PodSet>,
    users: usize,
}

/// The reference-counted chains, and the sets that they refer to.
#[derive(Debug, Default)]
pub(super) struct PolicyChains {
    pub sets: PodSets,
    profiles: HashMap<Profile, ProfileChain>,
    policies: HashMap<(Direction, PolicyId), PolicyChain>,
    last_profile_id: u64,
}

impl PolicyChains {
    /// Returns the profile of `policies` and its chain, which accepts what one of them allows and drops the rest.
    pub fn acquire(
        &mut self,
        table: &mut Table,
        cluster: &Cluster,
        direction: Direction,
        policies: &[(PolicyId, &Policy)],
    ) -> (Profile, String) {
        let profile = Profile { direction, policies: policies.iter().map(|(id, _)| *id).collect() };
        if let Some(chain) = self.profiles.get_mut(&profile) {
            chain.users += 1;
            return (profile, chain.name.clone());
        }

        let mut rules = Vec::new();
        for (id, policy) in policies {
            let chain = self.policies.entry((direction, *id)).or_insert_with(|| {
                Compiler { table, cluster, sets: &mut self.sets, acquired: Vec::new() }.compile(direction, *id, policy)
            });
            chain.users += 1;
            rules.push(Rule::new().verdict(Verdict::Jump(chain.name.clone())));
        }
        rules.push(Rule::new().verdict(Verdict::Drop));

        self.last_profile_id += 1;
        let name = format!("{}-profile-{}", direction.name(), self.last_profile_id);
        table.set_chain(&name, Chain::regular(rules));
        self.profiles.insert(profile.clone(), ProfileChain { name: name.clone(), users: 1 });
        (profile, name)
    }

    pub fn release(&mut self, table: &mut Table, profile: &Profile) {
        let Some(chain) = self.profiles.get_mut(profile) else { return };
        chain.users -= 1;
        if chain.users == 0 {
            table.remove_chain(&chain.name);
            self.profiles.remove(profile);
            profile.policies.iter().for_each(|id| self.release_policy(table, (profile.direction, *id)));
        }
    }

    fn release_policy(&mut self, table: &mut Table, key: (Direction, PolicyId)) {
        let Some(chain) = self.policies.get_mut(&key) else { return };
        chain.users -= 1;
        if chain.users == 0 {
            chain.port_chains.iter().chain([&chain.name]).for_each(|name| table.remove_chain(name));
            chain.sets.iter().for_each(|set| self.sets.release(table, set));
            self.policies.remove(&key);
        }
    }
}

/// Translates one direction of a policy.
struct Compiler<'a> {
    table: &'a mut Table,
    cluster: &'a Cluster,
    sets: &'a mut PodSets,
    acquired: Vec<PodSet>,
}

impl Compiler<'_> {
    fn compile(mut self, direction: Direction, id: PolicyId, policy: &Policy) -> PolicyChain {
        let name = format!("{}-{id}/{}/{:.POLICY_NAME_CHARS_MAX$}", direction.name(), policy.namespace, policy.name);
        let (mut rules, mut port_chains) = (Vec::new(), Vec::new());

        for (index, rule) in policy.rules(direction).unwrap_or_default().iter().enumerate() {
            // A separate chain for the ports avoids a rule for each combination of peer and port.
            let verdict = rule.ports.as_ref().map_or(Verdict::Accept, |ports| {
                let chain = format!("{name}/ports-{index}");
                let accepts = self.match_ports(ports).into_iter().map(|rule| rule.verdict(Verdict::Accept));
                self.table.set_chain(&chain, Chain::regular(accepts));
                port_chains.push(chain.clone());
                Verdict::Jump(chain)
            });

            let peers =
                rule.peers.as_ref().map_or_else(|| vec![Rule::new()], |peers| self.match_peers(direction, peers));
            rules.extend(peers.into_iter().map(|rule| rule.verdict(verdict.clone())));
        }

        self.table.set_chain(&name, Chain::regular(rules));
        PolicyChain { name, port_chains, sets: self.acquired, users: 0 }
    }

    fn match_peers(&mut self, direction: Direction, peers: &Peers) -> Vec<Rule> {
        let address = direction.peer();
        let mut rules = Vec::new();
        for selector in &peers.pods {
            let set = self.acquire_set(PodSet::Peers(selector.clone()));
            rules.extend(FAMILIES.map(|family| Rule::new().in_set(&[address(family)], &set_name(&set, family))));
        }

        rules.extend(peers.cidrs.iter().map(|cidr| Rule::new().in_cidr(address, *cidr)));
        rules
    }

    fn match_ports(&mut self, ports: &[Port]) -> Vec<Rule> {
        let mut rules = Vec::new();
        for port in ports {
            match port {
                Port::Range(protocol, range) => {
                    rules
                        .push(Rule::new().equal(Field::Protocol, *protocol).in_port_range(Field::Dport, range.clone()));
                }
                Port::Named(protocol, name) => {
                    let set = self.acquire_set(PodSet::NamedPort(*protocol, name.clone()));
                    rules.extend(FAMILIES.map(|family| {
                        let rule = Rule::new().equal(Field::Protocol, *protocol);
                        rule.in_set(&[Field::Daddr(family), Field::Dport], &set_name(&set, family))
                    }));
                }
            }
        }
        rules
    }

    fn acquire_set(&mut self, definition: PodSet) -> String {
        let name = self.sets.acquire(self.table, self.cluster, &definition);
        self.acquired.push(definition);
        name
    }
}
