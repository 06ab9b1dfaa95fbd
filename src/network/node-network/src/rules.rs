//! The nftables table `coracle-node`: masquerading, and the filters that keep the Pod network closed.

use std::net::{IpAddr, Ipv6Addr};

use cluster_network::{
    DualStack,
    node::{HOST_LINK, LINK_LOCAL_IPV4, LINK_PREFIX, MASQUERADE_MARK, POD_LINK_PREFIX, TUNNEL_LINK},
};
use ipnet::{IpNet, Ipv6Net};
use nftables::{
    Chain, Data, Family, Field, Hook, Key, Protocol, Rule, SetSpec, Table, Value,
    Verdict::{self, Accept, Drop},
    address_type, ct_state, ct_status, priority,
};

use crate::{
    forwarding::Restrictions,
    links::{VXLAN_ID, VXLAN_PORT},
};

pub const TABLE: &str = "coracle-node";

const PEERS: &str = "peers";
const RESTRICTED_IPV4_LINKS: &str = "restricted-ipv4-links";
const EXEMPT_IPV6_LINKS: &str = "exempt-ipv6-links";

const FROM_POD: &str = "from-pod";
const FORWARDED_VXLAN: &str = "forwarded-vxlan";
const ONLY_POD_TRAFFIC: &str = "only-pod-traffic";

const SOURCE: [Field; 1] = [Field::Saddr(Family::Ipv4)];
const DESTINATION: [Field; 1] = [Field::Daddr(Family::Ipv4)];
const INPUT_LINK: [Field; 1] = [Field::Iifname];

const IPV6_LINK_LOCAL: IpNet = IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10));

/// Sets the whole content of the table. `peers` are the hosts that may send VXLAN packets.
pub fn update(table: &mut Table, pods: DualStack, peers: &[IpAddr], restrictions: &Restrictions) {
    table.define_set(PEERS, SetSpec::set(&SOURCE));
    table.replace_elements(PEERS, peers.iter().map(|ip| (Key::from(*ip), Data::None)));
    let exempt = restrictions.ipv6_exempt_links.as_deref().unwrap_or_default();
    for (set, links) in [(RESTRICTED_IPV4_LINKS, restrictions.ipv4_links.as_slice()), (EXEMPT_IPV6_LINKS, exempt)] {
        table.define_set(set, SetSpec::set(&INPUT_LINK));
        table.replace_elements(set, links.iter().map(|link| (Key::new([Value::link_name(link)]), Data::None)));
    }

    let prerouting = [Rule::new().has_prefix(Field::Iifname, POD_LINK_PREFIX).verdict(jump(FROM_POD))];
    table.set_chain("prerouting", Chain::filter(Hook::Prerouting, priority::RAW, prerouting));
    table.set_chain("input", Chain::filter(Hook::Input, priority::FILTER, input(pods)));
    table.set_chain("forward", Chain::filter(Hook::Forward, priority::FILTER, forward(pods, restrictions)));
    table.set_chain("postrouting", Chain::nat(Hook::Postrouting, priority::SRCNAT, postrouting(pods)));
    table.set_chain(FROM_POD, Chain::regular(from_pod()));
    table.set_chain(FORWARDED_VXLAN, Chain::regular(forwarded_vxlan(pods)));
    table.set_chain(ONLY_POD_TRAFFIC, Chain::regular(only_pod_traffic(pods)));
}

/// A Pod may only send from its own IPs, and may not pose as an IPv6 router.
fn from_pod() -> Vec<Rule> {
    let link_local = || Rule::new().in_cidr(Field::Saddr, IPV6_LINK_LOCAL);
    vec![
        link_local().is_neighbor_discovery().verdict(Accept),
        // Includes router advertisements and redirects, which are only valid from such a source.
        link_local().verdict(Drop),
        Rule::new().fails_reverse_path().verdict(Drop),
    ]
}

fn input(pods: DualStack) -> Vec<Rule> {
    let link_local = Rule::new()
        .equal(Field::Daddr(Family::Ipv4), IpAddr::from(LINK_LOCAL_IPV4))
        .not_equal(Field::Iifname, Value::link_name("lo"))
        .lacks_prefix(Field::Iifname, POD_LINK_PREFIX)
        .has_no_bit(Field::CtStatus, ct_status::DNAT);
    let mut rules = vec![vxlan().not_in_set(&SOURCE, PEERS).verdict(Drop), link_local.verdict(Drop)];
    rules.extend(pods.iter().map(|cidr| invalid_from(cidr).equal(Field::Protocol, Protocol::Tcp).verdict(Drop)));
    rules
}

fn forward(pods: DualStack, restrictions: &Restrictions) -> Vec<Rule> {
    let mut rules = vec![vxlan().verdict(jump(FORWARDED_VXLAN))];
    rules.extend(pods.iter().map(|cidr| invalid_from(cidr).verdict(Drop)));

    rules.push(
        Rule::new().family(Family::Ipv4).in_set(&INPUT_LINK, RESTRICTED_IPV4_LINKS).verdict(jump(ONLY_POD_TRAFFIC)),
    );
    if restrictions.ipv6_exempt_links.is_some() {
        let foreign = Rule::new().family(Family::Ipv6).lacks_prefix(Field::Iifname, LINK_PREFIX);
        rules.push(foreign.not_in_set(&INPUT_LINK, EXEMPT_IPV6_LINKS).verdict(jump(ONLY_POD_TRAFFIC)));
    }
    rules
}

/// Masquerading would give these packets this node's IP, and a peer would then accept their content from any source IP.
fn forwarded_vxlan(pods: DualStack) -> Vec<Rule> {
    vec![
        Rule::new().in_cidr(Field::Saddr, pods.ipv4.into()).verdict(Drop),
        Rule::new().has_any_bit(Field::CtStatus, ct_status::DNAT).verdict(Drop),
        Rule::new().in_set(&DESTINATION, PEERS).not_in_set(&SOURCE, PEERS).verdict(Drop),
    ]
}

/// Replies to masqueraded connections have a Pod as their destination again when they get here.
fn only_pod_traffic(pods: DualStack) -> Vec<Rule> {
    let mut rules: Vec<_> = pods.iter().map(|cidr| Rule::new().in_cidr(Field::Daddr, cidr).verdict(Accept)).collect();
    rules.push(Rule::new().has_any_bit(Field::CtStatus, ct_status::DNAT).verdict(Accept));
    rules.push(Rule::new().verdict(Drop));
    rules
}

fn postrouting(pods: DualStack) -> Vec<Rule> {
    let mut rules = vec![
        Rule::new().equal(Field::Oifname, Value::link_name("lo")).verdict(Accept),
        // No Service has this cluster IP yet. A dropped packet leaves no conntrack entry, so its retransmission can get DNAT.
        Rule::new().equal(Field::Oifname, Value::link_name(HOST_LINK)).verdict(Drop),
        // A VXLAN packet inherits the mark of its content, and must not be masqueraded as well.
        Rule::new().has_any_bit(Field::Mark, MASQUERADE_MARK).clear_mark_bits(MASQUERADE_MARK).masquerade(),
    ];
    rules.extend(
        pods.iter().map(|cidr| Rule::new().in_cidr(Field::Saddr, cidr).not_in_cidr(Field::Daddr, cidr).masquerade()),
    );
    // A Pod's reply to a node IP would bypass the TLS tunnel.
    rules.extend(pods.iter().map(|cidr| {
        Rule::new()
            .equal(Field::Oifname, Value::link_name(TUNNEL_LINK))
            .not_in_cidr(Field::Saddr, cidr)
            .equal(Field::SaddrType, Value::integer(address_type::LOCAL))
            .masquerade()
    }));
    rules
}

fn vxlan() -> Rule {
    Rule::new()
        .equal(Field::Protocol, Protocol::Udp)
        .equal(Field::Dport, Value::port(VXLAN_PORT))
        .equal(Field::VxlanId, Value::vxlan_id(VXLAN_ID))
}

/// NAT skips such packets. They would reveal a Pod IP, and their receiver would reset the connection.
fn invalid_from(pods: IpNet) -> Rule {
    Rule::new().has_any_bit(Field::CtState, ct_state::INVALID).in_cidr(Field::Saddr, pods)
}

fn jump(chain: &str) -> Verdict {
    Verdict::Jump(chain.to_owned())
}
