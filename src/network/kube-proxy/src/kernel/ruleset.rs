//! Translates frontends into the elements and chains of the table.
//!
//! An ordinary frontend consists only of set elements: a verdict that leads to the shared chain `pick-…-N` for its number of
//! endpoints, and N entries in the endpoint map. An update sends only the [entries](super::slots) of the endpoints that changed. Only source ranges and
//! session affinity need chains of their own.

use std::{
    collections::{BTreeMap, HashMap, hash_map::Entry},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use cluster_network::{ClusterNetwork, node::MASQUERADE_MARK};
use ipnet::IpNet;
use nftables::{Chain, Data, Family, Field, Key, Rule, SetSpec, Table, Value, Verdict};

use super::{
    activator,
    layout::{
        self, ACTIVATOR_CHAIN, DEMAND_CHAIN, Group, HOST_FIREWALL_CHAIN, NO_ENDPOINTS_CHAIN, RELAY_CHAIN, protocol_rule,
    },
    slots::{Difference, Slots},
};
use crate::model::{
    Action, ClientKind, ClusterIpOwner, Endpoint, Frontend, FrontendKey, FrontendKind, Locality, Protocol,
};

pub const TABLE: &str = "coracle-proxy";
/// The number of clients with affinity to one endpoint. The kernel preallocates buckets for the low 16 bits of this, so the set
/// starts small.
const AFFINITY_CLIENTS_MAX: u32 = 1 << 16;

/// The desired content of the table.
pub struct Ruleset {
    pub table: Table,
    network: ClusterNetwork,
    frontends: HashMap<FrontendKey, Arc<Frontend>>,
    /// The number of uses of each object, since frontends share some.
    references: HashMap<ObjectName, usize>,
    slots: HashMap<(FrontendKey, ClientKind), Slots>,
    /// The number of map entries for each endpoint IP that may be on this node.
    hairpins: BTreeMap<IpAddr, usize>,
}

/// A part of the table that a frontend needs.
enum Object {
    Chain(String, Chain),
    Set(String, SetSpec),
    Element(String, Key, Data),
}

#[derive(PartialEq, Eq, Hash)]
enum ObjectName {
    Chain(String),
    Set(String),
    Element(String, Key),
}

impl Ruleset {
    pub fn new(network: ClusterNetwork) -> Self {
        let mut table = Table::new(TABLE);
        layout::define(&mut table, &network);
        Self {
            table,
            network,
            frontends: HashMap::new(),
            references: HashMap::new(),
            slots: HashMap::new(),
            hairpins: BTreeMap::new(),
        }
    }

    /// Returns the frontend that it replaces or removes.
    pub fn set_frontend(&mut self, key: FrontendKey, frontend: Option<Arc<Frontend>>) -> Option<Arc<Frontend>> {
        let pod_cidr = self.pod_cidr(key.address.ip())?;
        let previous = self.frontends.remove(&key);

        for clients in [ClientKind::Internal, ClientKind::External] {
            let [old, new] =
                [&previous, &frontend].map(|one| one.as_ref().map_or(&[][..], |one| mapped_endpoints(one, clients)));
            self.update_endpoints(key, clients, &Difference::of(old, new));
        }

        // The table sends only the net difference.
        if let Some(previous) = &previous {
            Renderer::render(previous, pod_cidr).into_iter().for_each(|object| self.release(object));
        }
        if let Some(frontend) = frontend {
            Renderer::render(&frontend, pod_cidr).into_iter().for_each(|object| self.acquire(object));
            self.frontends.insert(key, frontend);
        }
        previous
    }

    pub fn set_cluster_ip(&mut self, ip: IpAddr, owner: Option<ClusterIpOwner>) {
        if self.pod_cidr(ip).is_none() {
            return;
        }

        let map = layout::cluster_ips(Family::of(ip));
        let verdict = match owner {
            Some(ClusterIpOwner::ThisProxy) => goto(NO_ENDPOINTS_CHAIN),
            Some(ClusterIpOwner::OtherProxy) => Verdict::Accept,
            None => return self.table.remove(&map, &ip.into()),
        };
        self.table.insert(&map, ip.into(), Data::Verdict(verdict));
    }

    /// Where the activator is unavailable or would bypass NetworkPolicy, the SYN is dropped and the client retransmits it.
    pub fn set_activator(&mut self, listener: Option<SocketAddr>, has_policies: bool) {
        for (chain, listener) in [(RELAY_CHAIN, listener), (ACTIVATOR_CHAIN, listener.filter(|_| !has_policies))] {
            let rule = listener.map_or_else(
                || Rule::new().verdict(goto(DEMAND_CHAIN)),
                |target| protocol_rule(Protocol::Tcp).dnat(target),
            );
            self.table.set_chain(chain, Chain::regular([rule]));
        }
    }

    /// Without input rules, DNAT has nothing to bypass. Unlike the relay, it keeps working while the agent restarts.
    pub fn set_host_firewall(&mut self, has_input_rules: bool) {
        let skip_dnat = has_input_rules.then(|| Rule::new().verdict(Verdict::Accept));
        self.table.set_chain(HOST_FIREWALL_CHAIN, Chain::regular(skip_dnat));
    }

    /// Sets the NFLOG group that receives dropped SYNs.
    pub fn set_demand_log(&mut self, group: Option<u16>) {
        let rule = group.map_or_else(Rule::new, |group| Rule::new().log(group));
        self.table.set_chain(DEMAND_CHAIN, Chain::regular([rule.verdict(Verdict::Drop)]));
    }

    fn update_endpoints(&mut self, key: FrontendKey, clients: ClientKind, difference: &Difference) {
        if difference.added.is_empty() && difference.removed.is_empty() {
            return;
        }

        let map = Group::of(key).endpoints(clients);
        let slots = self.slots.entry((key, clients)).or_default();
        slots.apply(difference, |index, address| match address {
            Some(address) => self.table.insert(&map, layout::endpoint_key(key, index), Data::Value(address.into())),
            None => self.table.remove(&map, &layout::endpoint_key(key, index)),
        });
        if slots.is_empty() {
            self.slots.remove(&(key, clients));
        }

        let set = layout::hairpin(Family::of(key.address.ip()));
        let local_ip = |endpoint: &Endpoint| (endpoint.locality != Locality::OtherNode).then(|| endpoint.address.ip());
        let pair = |ip: IpAddr| Key::new([ip.into(), ip.into()]);
        for ip in difference.added.iter().filter_map(local_ip) {
            *self.hairpins.entry(ip).or_default() += 1;
            self.table.insert(&set, pair(ip), Data::None);
        }
        for ip in difference.removed.iter().filter_map(local_ip) {
            match self.hairpins.get_mut(&ip) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.hairpins.remove(&ip);
                    self.table.remove(&set, &pair(ip));
                }
            }
        }
    }

    /// `None` if the cluster lacks the IP family of `ip`.
    fn pod_cidr(&self, ip: IpAddr) -> Option<IpNet> {
        layout::cidrs(&self.network).map(|(pods, _)| pods).find(|pods| pods.addr().is_ipv4() == ip.is_ipv4())
    }

    fn acquire(&mut self, object: Object) {
        *self.references.entry(object.name()).or_default() += 1;
        match object {
            Object::Chain(name, chain) => self.table.set_chain(&name, chain),
            Object::Set(name, spec) => self.table.define_set(&name, spec),
            Object::Element(set, key, data) => self.table.insert(&set, key, data),
        }
    }

    fn release(&mut self, object: Object) {
        let Entry::Occupied(mut references) = self.references.entry(object.name()) else { return };
        *references.get_mut() -= 1;
        if *references.get() > 0 {
            return;
        }

        match references.remove_entry().0 {
            ObjectName::Chain(name) => self.table.remove_chain(&name),
            ObjectName::Set(name) => self.table.remove_set(&name),
            ObjectName::Element(set, key) => self.table.remove(&set, &key),
        }
    }
}

impl Object {
    fn name(&self) -> ObjectName {
        match self {
            Self::Chain(name, _) => ObjectName::Chain(name.clone()),
            Self::Set(name, _) => ObjectName::Set(name.clone()),
            Self::Element(set, key, _) => ObjectName::Element(set.clone(), key.clone()),
        }
    }
}

/// Whether listeners serve the frontend instead of rules.
fn has_no_rules(frontend: &Frontend) -> bool {
    matches!(frontend.kind, FrontendKind::HealthCheck { .. }) || frontend.key.address.ip().is_loopback()
}

/// The endpoints that the frontend has in the endpoint map for `clients`.
fn mapped_endpoints(frontend: &Frontend, clients: ClientKind) -> &[Endpoint] {
    match clients {
        _ if has_no_rules(frontend) || frontend.kind == FrontendKind::NodeLocal => &[],
        _ if activator::has_loopback_endpoint(frontend) => &[],
        ClientKind::Internal => frontend.internal.endpoints(),
        ClientKind::External => frontend.external.as_ref().map_or(&[], Action::endpoints),
    }
}

/// Lists the objects of one frontend, except for its endpoints.
struct Renderer<'a> {
    frontend: &'a Frontend,
    group: Group,
    pod_cidr: IpNet,
    objects: Vec<Object>,
}

impl<'a> Renderer<'a> {
    fn render(frontend: &'a Frontend, pod_cidr: IpNet) -> Vec<Object> {
        if has_no_rules(frontend) {
            return Vec::new();
        }

        let mut renderer = Self { frontend, group: Group::of(frontend.key), pod_cidr, objects: Vec::new() };
        renderer.add_source_ranges();
        renderer.add_verdicts();
        if frontend.key.protocol == Protocol::Tcp {
            renderer.add_element(renderer.group.connections(), Data::None);
        }
        if frontend.honors_firewall {
            renderer.add_element(renderer.group.firewalled(), Data::None);
        }
        renderer.objects
    }

    fn add_source_ranges(&mut self) {
        let frontend = self.frontend;
        let family = self.group.family;
        let Some(cidrs) = frontend.source_ranges.cidrs() else { return };
        let allowed = cidrs.iter().filter(|cidr| Family::of(cidr.addr()) == family);
        let allowed = allowed.map(|cidr| Rule::new().in_cidr(Field::Saddr, *cidr).verdict(Verdict::Return));

        let chain = self.add_own_chain("source-ranges", allowed.chain([Rule::new().verdict(Verdict::Drop)]));
        self.add_element(layout::source_ranges(family), Data::Verdict(Verdict::Jump(chain)));
    }

    fn add_verdicts(&mut self) {
        let frontend = self.frontend;
        if activator::has_loopback_endpoint(frontend) {
            self.add_element(self.group.verdicts(ClientKind::Internal), Data::Verdict(goto(RELAY_CHAIN)));
            self.add_element(self.group.verdicts(ClientKind::External), Data::Verdict(Verdict::Drop));
            return;
        }

        let external = frontend.external.iter().map(|action| (ClientKind::External, action));
        for (clients, action) in [(ClientKind::Internal, &frontend.internal)].into_iter().chain(external) {
            let verdict = self.verdict(clients, action);
            self.add_element(self.group.verdicts(clients), Data::Verdict(verdict));
        }
        if frontend.masquerades_pods() {
            self.add_element(self.group.masquerade(), Data::None);
        }
    }

    fn verdict(&mut self, clients: ClientKind, action: &Action) -> Verdict {
        match action {
            Action::Forward(endpoints) if self.frontend.kind == FrontendKind::NodeLocal => {
                let protocol = self.frontend.key.protocol;
                let rules = endpoints.iter().map(|endpoint| protocol_rule(protocol).dnat(endpoint.address));
                Verdict::Goto(self.add_own_chain("node-local", rules))
            }
            Action::Forward(endpoints) => {
                let pick = self.add_pick_chain(clients, endpoints.len() as u32);
                Verdict::Goto(match self.frontend.affinity {
                    Some(timeout) => self.add_affinity(clients, endpoints, timeout, pick),
                    None => pick,
                })
            }
            Action::Hold if clients == ClientKind::Internal && activator::can_hold(self.frontend) => {
                goto(ACTIVATOR_CHAIN)
            }
            Action::Hold => goto(DEMAND_CHAIN),
            Action::Drop => Verdict::Drop,
            Action::Reject => goto(NO_ENDPOINTS_CHAIN),
        }
    }

    /// Returns the name of the chain that picks one of `count` endpoints at random.
    fn add_pick_chain(&mut self, clients: ClientKind, count: u32) -> String {
        let name = format!("pick-{}-{count}", self.group.verdicts(clients));
        let rules = self.masquerade_rule(clients).into_iter().chain([self.group.pick_rule(clients, count)]);
        self.objects.push(Object::Chain(name.clone(), Chain::regular(rules)));
        name
    }

    /// Returns the name of a chain that sends each client to its previous endpoint. Each endpoint has a set of its clients, which
    /// the frontends of a Service port share, and which is deleted with the endpoint.
    fn add_affinity(&mut self, clients: ClientKind, endpoints: &[Endpoint], timeout: Duration, pick: String) -> String {
        let Frontend { service, key, service_port, .. } = self.frontend;
        let source = [Field::Saddr(self.group.family)];

        let mut known = Vec::new();
        let mut new = Vec::new();
        for (endpoint, remaining) in endpoints.iter().zip((1..=endpoints.len() as u32).rev()) {
            let protocol = key.protocol.as_str();
            let target = identifier(endpoint.address);
            let set = format!("affinity-{service}/{protocol}/{service_port}/{target}/{}s", timeout.as_secs());
            let assign = |rule: Rule| rule.update(&set, &source, &[]).dnat(endpoint.address);

            known.push(assign(protocol_rule(key.protocol).in_set(&source, &set)));
            new.push(assign(protocol_rule(key.protocol).equal(Field::Random(remaining), Value::integer(0))));
            self.objects.push(Object::Set(set, SetSpec::set(&source).dynamic(timeout, AFFINITY_CLIENTS_MAX)));
        }

        // If the sets are full, a new client is served without affinity.
        let fallback = Rule::new().verdict(Verdict::Goto(pick));
        let rules = self.masquerade_rule(clients).into_iter().chain(known).chain(new).chain([fallback]);
        self.add_own_chain(&format!("affinity-{}", layout::clients_name(clients)), rules)
    }

    /// A reply to a client that is not a Pod would not otherwise return through this node.
    fn masquerade_rule(&self, clients: ClientKind) -> Option<Rule> {
        let rule = Rule::new().not_in_cidr(Field::Saddr, self.pod_cidr).set_mark_bits(MASQUERADE_MARK);
        (clients == ClientKind::Internal).then_some(rule)
    }

    fn add_own_chain(&mut self, prefix: &str, rules: impl IntoIterator<Item = Rule>) -> String {
        let key = self.frontend.key;
        let name = format!("{prefix}-{}/{}", key.protocol.as_str(), identifier(key.address));
        self.objects.push(Object::Chain(name.clone(), Chain::regular(rules)));
        name
    }

    fn add_element(&mut self, set: String, data: Data) {
        self.objects.push(Object::Element(set, layout::frontend_key(self.frontend.key), data));
    }
}

fn goto(chain: &str) -> Verdict {
    Verdict::Goto(chain.to_owned())
}

/// Formats `address` with characters that `nft` accepts in a name.
fn identifier(address: SocketAddr) -> String {
    format!("{}/{}", address.ip(), address.port()).replace(':', ".")
}
