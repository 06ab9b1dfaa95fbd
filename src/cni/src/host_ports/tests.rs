use std::sync::Arc;

use super::*;
use crate::{
    Namespace, PodIps,
    kernel::{LinkConfig, attach},
    parse_blocks,
    testing::*,
};

fn mapping(protocol: Protocol, host: &str, pod: &str) -> PortMapping {
    PortMapping { protocol, host: parse(host), pod: parse(pod) }
}

fn pod(host: u8) -> Namespace {
    let config = LinkConfig { mtu: 1500, blocks: parse_blocks("10.32.0.0/24,fd00::/64").expect("valid blocks") };
    let ips = PodIps { ipv4: [10, 32, 0, host].into(), ipv6: Some(parse(&format!("fd00::{host}"))) };
    attach(ips, &config, None).expect("attaching succeeds")
}

/// Starts a table on a node that has the agent's IPv6 forwarding and masquerade rule.
fn start(node: &Namespace) -> Arc<HostPortTable> {
    let masquerade = "type nat hook postrouting priority srcnat; meta mark & 0x4000 != 0 masquerade;";
    shell(node, &format!("nft 'table inet agent {{ chain main {{ {masquerade} }}; }}'"));
    shell(node, "echo 1 >/proc/sys/net/ipv6/conf/all/forwarding");

    let table = Arc::new(HostPortTable::default());
    let running = table.clone();
    tokio::spawn(async move { running.run().await });
    table
}

#[test]
fn host_ports_preserve_the_client_ip_and_support_hairpin() {
    test_support::require_root!();
    on_node(async |node| {
        let (table, outside, pod) = (start(node), add_outside_host(node), pod(5));
        shell(node, "ip addr add 192.0.2.2/24 dev uplink");
        let (server, on_loopback) = (listen(&pod, "[::]:80"), listen(node, "127.0.0.1:8080"));
        let mappings = vec![
            mapping(Protocol::Tcp, "0.0.0.0:8080", "10.32.0.5:80"),
            mapping(Protocol::Tcp, "[::]:8080", "[fd00::5]:80"),
            mapping(Protocol::Tcp, "192.0.2.2:8081", "10.32.0.5:80"),
            mapping(Protocol::Sctp, "0.0.0.0:8082", "10.32.0.5:80"),
        ];

        table.insert("web", mappings).expect("the ports are free");
        table.flush().await.expect("the commit succeeds");

        for (listener, from, to, source) in [
            (&server, &outside, "192.0.2.1:8080", Some("192.0.2.9")),
            (&server, &outside, "[2001:db8::1]:8080", Some("2001:db8::9")),
            (&server, &outside, "192.0.2.2:8081", Some("192.0.2.9")),
            (&server, &outside, "192.0.2.1:8081", None),
            (&server, &outside, "192.0.2.1:8082", None),
            (&server, node, "192.0.2.1:8080", Some("192.0.2.1")),
            (&server, node, "192.0.2.9:8080", None),
            (&server, &pod, "192.0.2.1:8080", Some("10.32.0.1")),
            (&on_loopback, node, "127.0.0.1:8080", Some("127.0.0.1")),
        ] {
            assert_eq!(source_seen(listener, from, to).as_deref(), source, "{to}");
        }
        assert!(shell(node, "nft list table inet coracle-hostports").contains("sctp dport 8082 dnat"));

        shell(node, "nft flush ruleset");
        until("the rules are restored", || source_seen(&server, &outside, "192.0.2.1:8080").is_some());

        assert!(table.remove("web"));
        table.flush().await.expect("the commit succeeds");
        assert_eq!(shell(node, "nft list tables"), "");
    });
}

#[test]
fn udp_flow_follows_the_owner_of_the_host_port() {
    test_support::require_root!();
    on_node(async |node| {
        let (table, outside) = (start(node), add_outside_host(node));
        let (client, on_node) = (bind_udp(&outside, "192.0.2.9:0"), bind_udp(node, "192.0.2.1:53"));
        assert!(udp_source_seen(&on_node, &client, "192.0.2.1:53").is_some());

        for host in [5, 6] {
            let pod = pod(host);
            let server = bind_udp(&pod, "0.0.0.0:5353");
            let mappings = vec![mapping(Protocol::Udp, "0.0.0.0:53", &format!("10.32.0.{host}:5353"))];
            table.remove("dns");
            table.insert("dns", mappings).expect("the port is free");
            table.flush().await.expect("the commit succeeds");

            assert_eq!(udp_source_seen(&server, &client, "192.0.2.1:53"), Some(parse("192.0.2.9")));
        }

        table.remove("dns");
        table.flush().await.expect("the commit succeeds");
        assert!(udp_source_seen(&on_node, &client, "192.0.2.1:53").is_some());
    });
}

#[test]
fn overlapping_host_ports_are_rejected() {
    let table = HostPortTable::default();
    let insert = |protocol, host: &str| table.insert(host, vec![mapping(protocol, host, "10.32.0.5:80")]).is_ok();

    assert!(insert(Protocol::Sctp, "192.0.2.1:80") && insert(Protocol::Sctp, "192.0.2.2:80"));
    assert!(!insert(Protocol::Sctp, "192.0.2.1:80") && !insert(Protocol::Sctp, "0.0.0.0:80"));
    assert!(insert(Protocol::Tcp, "0.0.0.0:80") && !insert(Protocol::Tcp, "192.0.2.3:80"));
}
