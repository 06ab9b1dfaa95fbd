//! The chains and sets of the table that exist regardless of Services.
//!
//! ```text
//!   prerouting, output ─► services
//!     @source-ranges ─► a chain per restricted load balancer address, which drops other clients
//!     service-ips; then node-ports, for a local destination other than loopback
//!       @firewalled-… ─► host-firewall, for clients outside the cluster
//!       @connections-… counts the connection
//!       @external-… ─► for clients outside the cluster, if a local traffic policy applies
//!       @masquerade-… marks the packet
//!       @internal-… ─► pick-…-N, affinity-…, activator, demand, no-endpoints, or drop
//!     @cluster-ips ─► no-endpoints, for ports that a Service does not have
//!   postrouting marks connections from a Pod to itself (@hairpin)
//! ```
//!
//! All base chains have the type `nat`, so only the first packet of a connection traverses them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use cluster_network::{ClusterNetwork, node::MASQUERADE_MARK};
use ipnet::IpNet;
use nftables::{
    Chain, Family, Field, Hook, Key, Rule, SetSpec, Table, Value, Verdict, address_type, ct_status, priority,
};

use crate::model::{ClientKind, FrontendKey, Protocol};

pub const NO_ENDPOINTS_CHAIN: &str = "no-endpoints";
/// Holds a connection for a starting endpoint.
pub const ACTIVATOR_CHAIN: &str = "activator";
/// Sends a connection to the activator unconditionally, which relays it to a loopback endpoint.
pub const RELAY_CHAIN: &str = "relay";
/// Drops a SYN that the activator cannot hold, and reports it as demand.
pub const DEMAND_CHAIN: &str = "demand";
/// Leaves a connection untranslated if the host has input rules. It then traverses them on its way to the node port's listener.
pub const HOST_FIREWALL_CHAIN: &str = "host-firewall";
const SERVICES_CHAIN: &str = "services";

/// A group of frontends whose keys have the same type, and which therefore share sets.
#[derive(Debug, Clone, Copy)]
pub struct Group {
    pub family: Family,
    /// Node ports have no IP in their keys.
    is_node_port: bool,
}

impl Group {
    pub fn of(key: FrontendKey) -> Self {
        Self { family: Family::of(key.address.ip()), is_node_port: key.is_wildcard() }
    }

    /// The verdict map from frontends to their handling for a kind of client.
    pub fn verdicts(self, clients: ClientKind) -> String {
        format!("{}-{}", clients_name(clients), self.name())
    }

    /// The map from a frontend and an index to an endpoint.
    pub fn endpoints(self, clients: ClientKind) -> String {
        format!("{}-endpoints", self.verdicts(clients))
    }

    /// The set of frontends whose clients are all masqueraded.
    pub fn masquerade(self) -> String {
        format!("masquerade-{}", self.name())
    }

    /// The set of frontends that honour the host's firewall.
    pub fn firewalled(self) -> String {
        format!("firewalled-{}", self.name())
    }

    /// The set of TCP frontends, each with a counter of new connections.
    pub fn connections(self) -> String {
        format!("connections-{}", self.name())
    }

    /// The rule that picks one of the `count` entries of a frontend in [`Self::endpoints`].
    pub fn pick_rule(self, clients: ClientKind, count: u32) -> Rule {
        Rule::new().dnat_from_map(self.family, &self.indexed_fields(count), &self.endpoints(clients))
    }

    fn name(self) -> String {
        per_family(if self.is_node_port { "node-ports" } else { "service-ips" }, self.family)
    }

    fn fields(self) -> Vec<Field> {
        let ip = (!self.is_node_port).then_some(Field::Daddr(self.family));
        ip.into_iter().chain([Field::Protocol, Field::Dport]).collect()
    }

    fn indexed_fields(self, count: u32) -> Vec<Field> {
        [self.fields(), vec![Field::Random(count)]].concat()
    }
}

/// The key of a frontend in the sets of its [`Group`].
pub fn frontend_key(key: FrontendKey) -> Key {
    let [ip, protocol, port] = values(key);
    if key.is_wildcard() { Key::new([protocol, port]) } else { Key::new([ip, protocol, port]) }
}

/// The key of one of a frontend's endpoints in [`Group::endpoints`].
pub fn endpoint_key(key: FrontendKey, index: u32) -> Key {
    let [ip, protocol, port] = values(key);
    let index = Value::integer(index);
    if key.is_wildcard() { Key::new([protocol, port, index]) } else { Key::new([ip, protocol, port, index]) }
}

/// The verdict map from load balancer addresses to their client filters.
pub fn source_ranges(family: Family) -> String {
    per_family("source-ranges", family)
}

/// The verdict map from cluster IPs to the handling of their unused ports.
pub fn cluster_ips(family: Family) -> String {
    per_family("cluster-ips", family)
}

/// The set of endpoint IPs that may be on this node, each paired with itself.
pub fn hairpin(family: Family) -> String {
    per_family("hairpin", family)
}

pub fn clients_name(clients: ClientKind) -> &'static str {
    match clients {
        ClientKind::Internal => "internal",
        ClientKind::External => "external",
    }
}

/// Starts a rule that translates to a fixed port. The kernel does not need the match, but `nft` cannot load a listing without it.
pub fn protocol_rule(protocol: Protocol) -> Rule {
    Rule::new().equal(Field::Protocol, Value::from(protocol))
}

/// The Pod CIDR and the Service CIDR of each IP family of the cluster.
pub fn cidrs(network: &ClusterNetwork) -> impl Iterator<Item = (IpNet, IpNet)> + use<> {
    network.pods.iter().zip(network.services.iter())
}

pub fn define(table: &mut Table, network: &ClusterNetwork) {
    let mut services = Vec::new();
    let mut postrouting = Vec::new();
    for (pod_cidr, service_cidr) in cidrs(network) {
        services.extend(define_services(table, pod_cidr, service_cidr));
        postrouting.push(define_hairpin(table, Family::of(pod_cidr.addr())));
    }

    let jump = || [Rule::new().verdict(Verdict::Jump(SERVICES_CHAIN.to_owned()))];
    table.set_chain("prerouting", Chain::nat(Hook::Prerouting, priority::DSTNAT, jump()));
    table.set_chain("output", Chain::nat(Hook::Output, priority::DSTNAT, jump()));
    // This precedes the chain of `coracle-node` that masquerades marked packets.
    table.set_chain("postrouting", Chain::nat(Hook::Postrouting, priority::SRCNAT - 10, postrouting));
    table.set_chain(SERVICES_CHAIN, Chain::regular(services));
    table.set_chain(HOST_FIREWALL_CHAIN, Chain::regular([]));
    table.set_chain(NO_ENDPOINTS_CHAIN, Chain::regular([Rule::new().reject_with_tcp_reset(), Rule::new().reject()]));
}

/// Returns one IP family's rules of the `services` chain.
fn define_services(table: &mut Table, pod_cidr: IpNet, service_cidr: IpNet) -> [Rule; 5] {
    let family = Family::of(pod_cidr.addr());
    let [service_ips, node_ports] = [false, true].map(|is_node_port| Group { family, is_node_port });
    define_group(table, service_ips, pod_cidr);
    define_group(table, node_ports, pod_cidr);
    table.define_set(&source_ranges(family), SetSpec::verdict_map(&service_ips.fields()));
    table.define_set(&cluster_ips(family), SetSpec::verdict_map(&[Field::Daddr(family)]));

    let loopback = match family {
        Family::Ipv4 => IpNet::new_assert(Ipv4Addr::LOCALHOST.into(), 8),
        Family::Ipv6 => IpAddr::from(Ipv6Addr::LOCALHOST).into(),
    };
    [
        Rule::new().verdict_from_map(&service_ips.fields(), &source_ranges(family)),
        Rule::new().family(family).verdict(Verdict::Jump(service_ips.name())),
        Rule::new()
            .not_in_cidr(Field::Daddr, loopback)
            .equal(Field::DaddrType, Value::integer(address_type::LOCAL))
            .verdict(Verdict::Jump(node_ports.name())),
        Rule::new().verdict_from_map(&[Field::Daddr(family)], &cluster_ips(family)),
        // The Service may be too new for this node to know, in which case the client's retransmission succeeds.
        Rule::new().in_cidr(Field::Daddr, service_cidr).verdict(Verdict::Drop),
    ]
}

fn define_group(table: &mut Table, group: Group, pod_cidr: IpNet) {
    let fields = group.fields();
    for clients in [ClientKind::Internal, ClientKind::External] {
        let endpoint = [Field::Daddr(group.family), Field::Dport];
        table.define_set(&group.verdicts(clients), SetSpec::verdict_map(&fields));
        table.define_set(&group.endpoints(clients), SetSpec::map(&group.indexed_fields(1), &endpoint));
    }
    table.define_set(&group.masquerade(), SetSpec::set(&fields));
    table.define_set(&group.connections(), SetSpec::set(&fields).counted());

    let from_outside = |rule: Rule| {
        rule.not_in_cidr(Field::Saddr, pod_cidr).not_equal(Field::SaddrType, Value::integer(address_type::LOCAL))
    };
    let firewall = group.is_node_port.then(|| {
        table.define_set(&group.firewalled(), SetSpec::set(&fields));
        from_outside(Rule::new().in_set(&fields, &group.firewalled()))
            .verdict(Verdict::Jump(HOST_FIREWALL_CHAIN.to_owned()))
    });
    let rules = [
        Rule::new().in_set(&fields, &group.connections()),
        from_outside(Rule::new()).verdict_from_map(&fields, &group.verdicts(ClientKind::External)),
        Rule::new().in_set(&fields, &group.masquerade()).set_mark_bits(MASQUERADE_MARK),
        Rule::new().verdict_from_map(&fields, &group.verdicts(ClientKind::Internal)),
    ];
    table.set_chain(&group.name(), Chain::regular(firewall.into_iter().chain(rules)));
}

/// Without SNAT, a Pod that reaches itself through a Service would reply to itself and bypass the reverse translation.
fn define_hairpin(table: &mut Table, family: Family) -> Rule {
    let pair = [Field::Saddr(family), Field::Daddr(family)];
    table.define_set(&hairpin(family), SetSpec::set(&pair));

    let is_hairpin = Rule::new().has_any_bit(Field::CtStatus, ct_status::DNAT).in_set(&pair, &hairpin(family));
    is_hairpin.set_mark_bits(MASQUERADE_MARK)
}

fn per_family(name: &str, family: Family) -> String {
    format!("{name}-{}", if family == Family::Ipv4 { "ipv4" } else { "ipv6" })
}

fn values(key: FrontendKey) -> [Value; 3] {
    [key.address.ip().into(), key.protocol.into(), Value::port(key.address.port())]
}
