//! The chains and sets that do not depend on any policy.

use std::net::IpAddr;

use cluster_network::node::{POD_LINK_PREFIX, RELAY_MARK};
use nftables::{Chain, Family, Field, Hook, Protocol, Rule, SetSpec, Table, Value, Verdict, ct_state, priority};

use super::{DNS_PROTOCOLS, FAMILIES, set_name};
use crate::{pod::DNS_PORT, policy::Direction};

/// The pairs `IP . IP` of isolated Pods. nftables cannot compare two fields of a packet with each other.
pub(super) const SELF: &str = "self";
/// The pairs `IP . protocol` for which a Pod may not query cluster DNS.
pub(super) const DNS_DENIED: &str = "dns-denied";
/// The source IPs of this node's ingress proxy.
pub(super) const INGRESS_PROXY: &str = "ingress-proxy";

impl Direction {
    /// The name of the direction's chain, and of its verdict maps from local Pod IPs.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }

    /// The address of the Pod that a policy selects.
    fn subject(self) -> fn(Family) -> Field {
        match self {
            Self::Ingress => Field::Daddr,
            Self::Egress => Field::Saddr,
        }
    }

    /// The address of the other end.
    pub(super) fn peer(self) -> fn(Family) -> Field {
        match self {
            Self::Ingress => Field::Saddr,
            Self::Egress => Field::Daddr,
        }
    }

    fn pod_link(self) -> Field {
        match self {
            Self::Ingress => Field::Oifname,
            Self::Egress => Field::Iifname,
        }
    }
}

pub(super) fn define(table: &mut Table, dns_ip: IpAddr) {
    for family in FAMILIES {
        table.define_set(&set_name(SELF, family), SetSpec::set(&both_ends(family)));
        table.define_set(&set_name(DNS_DENIED, family), SetSpec::set(&dns_client(family)));
        table.define_set(&set_name(INGRESS_PROXY, family), SetSpec::set(&[Field::Saddr(family)]));
    }
    define_dispatch(table, Direction::Ingress);
    define_dispatch(table, Direction::Egress);

    // `accept` ends only its own base chain, so a connection between two local Pods has to pass both of these.
    let goto = |rule: Rule, direction: Direction| rule.verdict(Verdict::Goto(direction.name().to_owned()));
    let forward = |priority, direction| {
        Chain::filter(Hook::Forward, priority, [accept_established(), goto(Rule::new(), direction)])
    };
    table.set_chain("forward-egress", forward(priority::FILTER, Direction::Egress));
    table.set_chain("forward-ingress", forward(priority::FILTER + 1, Direction::Ingress));

    let mut input = vec![accept_established(), accept_neighbor_discovery()];
    input.extend(DNS_PROTOCOLS.into_iter().flat_map(|protocol| filter_dns(dns_ip, protocol)));
    input.push(goto(Rule::new(), Direction::Egress));
    table.set_chain("input", Chain::filter(Hook::Input, priority::FILTER, input));

    // All other traffic of the node, such as probes, is allowed.
    let from_proxy = FAMILIES.map(|family| {
        goto(Rule::new().in_set(&[Field::Saddr(family)], &set_name(INGRESS_PROXY, family)), Direction::Ingress)
    });
    let relayed = goto(Rule::new().has_any_bit(Field::Mark, RELAY_MARK), Direction::Ingress);
    let output = [accept_established(), accept_neighbor_discovery(), relayed].into_iter().chain(from_proxy);
    table.set_chain("output", Chain::filter(Hook::Output, priority::FILTER, output));
}

/// Defines the chain that finds the policies of a local Pod by its IP.
fn define_dispatch(table: &mut Table, direction: Direction) {
    let mut rules = Vec::new();
    for family in FAMILIES {
        let key = [direction.subject()(family)];
        let map = set_name(direction.name(), family);
        table.define_set(&map, SetSpec::verdict_map(&key));
        rules.push(Rule::new().in_set(&both_ends(family), &set_name(SELF, family)).verdict(Verdict::Accept));
        rules.push(Rule::new().verdict_from_map(&key, &map));
    }

    // An unknown IP on a Pod link fails closed. It is a Pod that has not been reported yet, or a link-local address.
    rules.push(Rule::new().has_prefix(direction.pod_link(), POD_LINK_PREFIX).verdict(Verdict::Drop));
    table.set_chain(direction.name(), Chain::regular(rules));
}

/// Matches the original destination, which DNAT has replaced with the node's DNS listener. Without the protocol match, `nft`
/// would list the port in a form that it cannot load again.
fn filter_dns(dns_ip: IpAddr, protocol: Protocol) -> [Rule; 2] {
    let family = Family::of(dns_ip);
    let query = Rule::new()
        .equal(Field::OriginalDaddr(family), dns_ip)
        .equal(Field::Protocol, protocol)
        .equal(Field::OriginalDport, Value::port(DNS_PORT));
    let denied = query.clone().in_set(&dns_client(family), &set_name(DNS_DENIED, family));
    [denied.verdict(Verdict::Drop), query.verdict(Verdict::Accept)]
}

fn accept_established() -> Rule {
    Rule::new().has_any_bit(Field::CtState, ct_state::ESTABLISHED | ct_state::RELATED).verdict(Verdict::Accept)
}

fn accept_neighbor_discovery() -> Rule {
    Rule::new().is_neighbor_discovery().verdict(Verdict::Accept)
}

fn both_ends(family: Family) -> [Field; 2] {
    [Field::Saddr(family), Field::Daddr(family)]
}

fn dns_client(family: Family) -> [Field; 2] {
    [Field::Saddr(family), Field::Protocol]
}
