//! Makes a server that listens only on a Pod's 127.0.0.1 reachable at the Pod's IPv4 address, with rules in the Pod's namespace.
//!
//! ```text
//!   table inet coracle-localhost {
//!     chain guard   { type filter hook prerouting priority raw;    iifname != "lo" ip daddr|saddr 127.0.0.0/10 drop }
//!     chain forward { type nat    hook prerouting priority dstnat; tcp dport PORT dnat ip to 127.0.0.1:PORT }
//!   }
//! ```
//!
//! The server sees the client's IP. DNAT to loopback needs `route_localnet`, and `guard` protects the Pod's other servers on
//! 127.0.0.1, which that would expose.

use std::net::{Ipv4Addr, SocketAddr};

use netlink::{Connection, NETLINK_NETFILTER};
use nftables::{Chain, Family, Field, Hook, Protocol, Rule, Table, Value, Verdict, priority};

use crate::{Namespace, NetworkError, error::failed, userspace::PRIVATE_LOOPBACK, veth};

const TABLE: &str = "coracle-localhost";

/// Forwards the TCP connections to `port` in a Pod's `namespace`. A repeated call replaces the rules.
///
/// # Errors
/// Fails without root, or if the kernel lacks NAT.
pub fn forward_to_localhost(namespace: &Namespace, port: u16) -> Result<(), NetworkError> {
    let from_outside = || Rule::new().not_equal(Field::Iifname, Value::link_name("lo"));
    let guard = |field| from_outside().in_cidr(field, PRIVATE_LOOPBACK.into()).verdict(Verdict::Drop);
    let forward = Rule::new()
        .family(Family::Ipv4)
        .equal(Field::Protocol, Protocol::Tcp)
        .equal(Field::Dport, Value::port(port))
        .dnat(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));

    let mut table = Table::new(TABLE);
    table.set_chain("guard", Chain::filter(Hook::Prerouting, priority::RAW, [Field::Daddr, Field::Saddr].map(guard)));
    table.set_chain("forward", Chain::nat(Hook::Prerouting, priority::DSTNAT, [forward]));

    veth::inside(namespace, || {
        let mut connection = Connection::open(NETLINK_NETFILTER).map_err(failed("open a netfilter socket"))?;
        table.commit_blocking(&mut connection)?;
        veth::set_ipv4_conf("all", "route_localnet", "1")
    })
}

#[cfg(test)]
mod tests {
    use ipnet::Ipv4Net;

    use super::*;
    use crate::{PodIps, kernel, parse_blocks, testing::*, userspace};

    #[test]
    fn only_the_forwarded_port_is_reachable_in_both_datapaths() {
        test_support::require_root!();
        on_node(async |node| {
            let config = kernel::LinkConfig { mtu: 1450, blocks: parse_blocks("10.32.0.0/24").unwrap() };
            let routed = kernel::attach(PodIps { ipv4: parse("10.32.0.5"), ipv6: None }, &config, None).unwrap();
            let local = userspace::attach(parse("127.64.0.5"), parse::<Ipv4Net>("127.64.0.0/18"), None).unwrap();

            for (pod, ip, node_ip) in [(&routed, "10.32.0.5", "10.32.0.1"), (&local, "127.64.0.5", "127.64.0.1")] {
                let server = listen(pod, "127.0.0.1:80");
                let _private = listen(pod, "127.0.0.1:81");
                assert!(connect(node, &format!("{ip}:80")).is_err());

                forward_to_localhost(pod, 80).unwrap();
                assert_eq!(source_seen(&server, node, &format!("{ip}:80")).as_deref(), Some(node_ip));
                assert_eq!(source_seen(&server, pod, "127.0.0.1:80").as_deref(), Some("127.0.0.1"));
                assert!(connect(node, &format!("{ip}:81")).is_err());
            }
        });
    }

    #[test]
    fn neighbour_cannot_address_the_loopback_ips() {
        test_support::require_root!();
        on_node(async |pod| {
            let neighbour = add_outside_host(pod);
            let route = "ip addr flush lo; ip route add 127.0.0.0/8 via 192.0.2.1";
            shell(&neighbour, &format!("echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet; {route}"));
            let _private = listen(pod, "127.0.0.1:81");

            forward_to_localhost(pod, 80).unwrap();
            assert!(connect(&neighbour, "127.0.0.1:81").is_err());
            shell(pod, &format!("nft delete table inet {TABLE}"));
            assert!(connect(&neighbour, "127.0.0.1:81").is_ok(), "only the guard prevents this");
        });
    }
}
