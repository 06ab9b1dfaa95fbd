//! The features that Coracle's networking uses. A test compares them with the table in `docs/networking/nodes.md`.
//!
//! Expressions are probed in regular chains. The kernel checks their hook and chain type only below a base chain, so a kernel without
//! NAT chains still reveals whether it has masquerading.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use netlink_packet_route::{AddressFamily, link::InfoKind};
use nftables::{Chain, Family, Field, Hook, Protocol, Rule, SetSpec, Table, Value, address_type, ct_state, priority};

use super::{
    Feature,
    Probe::{Nftables, Syscalls},
    Purpose, probes,
};

const TARGET: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);
const SOURCE: [Field; 1] = [Field::Saddr(Family::Ipv4)];

pub static NETWORK_NAMESPACES: Feature = Feature {
    name: "network namespaces",
    options: &["CONFIG_NET_NS"],
    modules: &[],
    purpose: Purpose::Datapath,
    // Every probe runs in one.
    probe: Syscalls(|| Ok(())),
};

pub static NFTABLES: Feature = Feature {
    name: "nftables",
    options: &["CONFIG_NF_TABLES", "CONFIG_NF_TABLES_INET"],
    modules: &["nf_tables"],
    purpose: Purpose::Datapath,
    probe: Nftables(|table| {
        table.define_set("verdicts", SetSpec::verdict_map(&SOURCE));
        table.define_set("dynamic", SetSpec::set(&SOURCE).dynamic(Duration::from_secs(1), 1));
        let rule = Rule::new().update("dynamic", &SOURCE, &[]).verdict_from_map(&SOURCE, "verdicts");
        table.set_chain("filter", Chain::filter(Hook::Input, priority::FILTER, [rule]));
    }),
};

pub static FEATURES: &[&Feature] = &[
    &NETWORK_NAMESPACES,
    &NFTABLES,
    &Feature {
        name: "connection tracking",
        options: &["CONFIG_NF_CONNTRACK", "CONFIG_NFT_CT"],
        modules: &["nft_ct"],
        purpose: Purpose::Datapath,
        probe: Nftables(|table| add_rule(table, "ct", Rule::new().has_any_bit(Field::CtState, ct_state::NEW))),
    },
    &Feature {
        name: "NAT",
        options: &["CONFIG_NF_NAT", "CONFIG_NFT_NAT"],
        modules: &["nft_chain_nat", "nft_nat"],
        purpose: Purpose::Datapath,
        probe: Nftables(|table| {
            table.set_chain("nat", Chain::nat(Hook::Prerouting, priority::DSTNAT, [tcp().dnat(TARGET)]));
        }),
    },
    &Feature {
        name: "masquerading",
        options: &["CONFIG_NFT_MASQ"],
        modules: &["nft_masq"],
        purpose: Purpose::Datapath,
        probe: Nftables(|table| add_rule(table, "masq", Rule::new().masquerade())),
    },
    &Feature {
        name: "the fib expression",
        options: &["CONFIG_NFT_FIB_IPV4", "CONFIG_NFT_FIB_IPV6", "CONFIG_NFT_FIB_INET"],
        modules: &["nft_fib_inet"],
        purpose: Purpose::Datapath,
        probe: Nftables(|table| {
            let is_local = Rule::new().equal(Field::DaddrType, Value::integer(address_type::LOCAL));
            add_rule(table, "fib", is_local.fails_reverse_path());
        }),
    },
    &Feature {
        name: "the numgen expression",
        options: &["CONFIG_NFT_NUMGEN"],
        modules: &["nft_numgen"],
        purpose: Purpose::Datapath,
        probe: Nftables(|table| add_rule(table, "numgen", Rule::new().equal(Field::Random(2), Value::integer(0)))),
    },
    &Feature {
        name: "the reject statement",
        options: &["CONFIG_NFT_REJECT"],
        modules: &["nft_reject_inet"],
        purpose: Purpose::Datapath,
        probe: Nftables(|table| add_rule(table, "reject", Rule::new().reject())),
    },
    // Part of `nf_tables` since Linux 5.17.
    &Feature {
        name: "counters",
        options: &["CONFIG_NFT_COUNTER"],
        modules: &["nft_counter"],
        purpose: Purpose::Datapath,
        probe: Nftables(|table| table.define_set("counted", SetSpec::set(&SOURCE).counted())),
    },
    &Feature {
        name: "bridges",
        options: &["CONFIG_BRIDGE"],
        modules: &["bridge"],
        purpose: Purpose::Datapath,
        probe: Syscalls(|| probes::link(InfoKind::Bridge)),
    },
    &Feature {
        name: "veth pairs",
        options: &["CONFIG_VETH"],
        modules: &["veth"],
        purpose: Purpose::PodLinks,
        probe: Syscalls(|| probes::link(InfoKind::Veth)),
    },
    &Feature {
        name: "policy routing",
        options: &["CONFIG_IP_ADVANCED_ROUTER", "CONFIG_IP_MULTIPLE_TABLES"],
        modules: &[],
        purpose: Purpose::PodLinks,
        probe: Syscalls(|| probes::routing_rule(AddressFamily::Inet)),
    },
    &Feature {
        name: "conntrack netlink",
        options: &["CONFIG_NF_CT_NETLINK"],
        modules: &["nf_conntrack_netlink"],
        purpose: Purpose::Conntrack,
        probe: Syscalls(probes::conntrack_netlink),
    },
    &Feature {
        name: "NFLOG",
        options: &["CONFIG_NFT_LOG", "CONFIG_NETFILTER_NETLINK_LOG"],
        modules: &["nft_log", "nfnetlink_log"],
        purpose: Purpose::PacketLog,
        probe: Nftables(|table| add_rule(table, "log", Rule::new().log(1))),
    },
    &Feature {
        name: "the tproxy statement",
        options: &["CONFIG_NFT_TPROXY"],
        modules: &["nft_tproxy"],
        purpose: Purpose::Tproxy,
        probe: Nftables(|table| add_rule(table, "tproxy", tcp().tproxy(TARGET))),
    },
    &Feature {
        name: "VXLAN",
        options: &["CONFIG_VXLAN"],
        modules: &["vxlan"],
        purpose: Purpose::Vxlan,
        probe: Syscalls(|| probes::link(InfoKind::Vxlan)),
    },
    &Feature {
        name: "/dev/net/tun",
        options: &["CONFIG_TUN"],
        modules: &["tun"],
        purpose: Purpose::TlsBackend,
        probe: Syscalls(probes::tun),
    },
    &Feature {
        name: "IPv6",
        options: &["CONFIG_IPV6"],
        modules: &["ipv6"],
        purpose: Purpose::DualStack,
        probe: Syscalls(probes::ipv6),
    },
    &Feature {
        name: "IPv6 policy routing",
        options: &["CONFIG_IPV6_MULTIPLE_TABLES"],
        modules: &[],
        purpose: Purpose::DualStackPodLinks,
        probe: Syscalls(|| probes::routing_rule(AddressFamily::Inet6)),
    },
    &Feature {
        name: "SCTP connection tracking",
        options: &["CONFIG_NF_CT_PROTO_SCTP"],
        modules: &[],
        purpose: Purpose::Sctp,
        probe: Syscalls(probes::sctp_conntrack),
    },
    &Feature {
        name: "packet sockets",
        options: &["CONFIG_PACKET"],
        modules: &["af_packet"],
        purpose: Purpose::VirtualIp,
        probe: Syscalls(probes::packet_socket),
    },
];

fn add_rule(table: &mut Table, chain: &str, rule: Rule) {
    table.set_chain(chain, Chain::regular([rule]));
}

fn tcp() -> Rule {
    Rule::new().equal(Field::Protocol, Protocol::Tcp)
}
