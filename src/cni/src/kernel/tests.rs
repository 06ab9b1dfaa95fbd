use super::*;
use crate::{parse_blocks, testing::*};

const BLOCKS: &str = "10.32.0.0/24,fd00::/64,10.32.7.0/24";

fn config() -> LinkConfig {
    LinkConfig { mtu: 1450, blocks: parse_blocks(BLOCKS).expect("valid blocks") }
}

fn pod(ipv4: &str, ipv6: &str) -> Namespace {
    attach(PodIps { ipv4: parse(ipv4), ipv6: Some(parse(ipv6)) }, &config(), None).expect("attaching succeeds")
}

/// Also enables IPv6 forwarding, which the agent does otherwise.
fn wasm_namespace(node: &Namespace) -> WasmNamespace {
    shell(node, "echo 1 >/proc/sys/net/ipv6/conf/all/forwarding; echo 0 >/proc/sys/net/ipv4/ip_forward");
    let mut wasm = WasmNamespace::create(1450, "/var/lib/test").expect("a namespace");
    wasm.set_routes(&config().blocks, &[]).expect("routes");
    wasm
}

#[test]
fn linux_pods_are_routed_in_both_families_without_nat() {
    test_support::require_root!();
    on_node(async |node| {
        let wasm = wasm_namespace(node);
        let (one, two) = (pod("10.32.0.5", "fd00::5"), pod("10.32.7.6", "fd00::6"));
        let server = listen(&one, "[::]:80");
        let guests = [listen(wasm.namespace(), "10.32.7.9:80"), listen(wasm.namespace(), "[fd00::9]:80")];

        for (listener, from, to, source) in [
            (&server, &two, "10.32.0.5:80", "10.32.7.6"),
            (&server, &two, "[fd00::5]:80", "fd00::6"),
            (&server, node, "10.32.0.5:80", "10.32.0.1"),
            (&server, node, "[fd00::5]:80", "fd00::1"),
            (&server, &one, "127.100.0.1:80", "127.0.0.1"),
            (&guests[0], &one, "10.32.7.9:80", "10.32.0.5"),
            (&guests[1], &one, "[fd00::9]:80", "fd00::5"),
            (&guests[0], node, "10.32.7.9:80", "10.32.0.1"),
        ] {
            // The kernel activates an IPv6 address asynchronously, even without DAD.
            let mut seen = None;
            until(to, || {
                seen = source_seen(listener, from, to);
                seen.is_some()
            });
            assert_eq!(seen.as_deref(), Some(source), "{to}");
        }

        assert_eq!(shell(&one, "ip -o addr show eth0 | awk '{print $4}'"), "10.32.0.5/32\nfd00::5/128");
        assert!(shell(&one, "ip link show eth0").contains("mtu 1450"));
        assert_eq!(shell(node, "cat /proc/sys/net/ipv4/ip_forward"), "0");
    });
}

#[test]
fn packets_between_wasm_pods_cross_the_nodes_forward_hook() {
    test_support::require_root!();
    on_node(async |node| {
        let wasm = wasm_namespace(node);
        let pairs = [("10.32.0.9:53", "10.32.7.2:53"), ("[fd00::9]:53", "[fd00::2]:53")]
            .map(|(server, client)| (bind_udp(wasm.namespace(), server), bind_udp(wasm.namespace(), client), server));

        for (server, client, address) in &pairs {
            assert_eq!(udp_source_seen(server, client, address), client.local_addr().ok().map(|local| local.ip()));
            assert!(udp_source_seen(server, server, address).is_some(), "a Pod reaches itself");
        }
        let redirects = shell(node, "nstat -asz IcmpOutRedirects Icmp6OutRedirects | awk '/Redirects/ {print $2}'");
        assert_eq!(redirects, "0\n0");

        shell(node, "nft 'table inet test { chain main { type filter hook forward priority 0; policy drop; }; }'");
        for (server, client, address) in &pairs {
            assert_eq!(udp_source_seen(server, client, address), None);
        }
    });
}

#[test]
fn closed_connections_cannot_use_up_the_ports_of_wasm_pods() {
    test_support::require_root!();
    on_node(async |node| {
        let wasm = wasm_namespace(node);
        let guest = listen(wasm.namespace(), "10.32.0.9:80");

        for _ in 0..wasm_namespace::TIME_WAIT_SOCKETS_MAX + 500 {
            let _client = connect(node, "10.32.0.9:80").expect("a connection");
            // The side that closes first enters TIME_WAIT.
            drop(guest.accept().expect("a connection"));
        }

        let in_time_wait = shell(wasm.namespace(), "ss -Htn state time-wait").lines().count();
        assert!((1..=wasm_namespace::TIME_WAIT_SOCKETS_MAX).contains(&in_time_wait), "{in_time_wait}");
    });
}

#[test]
fn routes_follow_the_blocks_and_are_deleted_with_the_link() {
    test_support::require_root!();
    on_node(async |node| {
        let routes = || shell(node, "ip route | awk '{print $1}'");
        let mut wasm = wasm_namespace(node);
        assert_eq!(routes(), "10.32.0.0/24\n10.32.7.0/24");

        wasm.set_routes(&[parse("10.32.8.0/24")], &[parse("10.32.0.9")]).expect("routes");
        let guest = listen(wasm.namespace(), "10.32.0.9:80");
        assert_eq!(routes(), "10.32.0.9\n10.32.8.0/24");
        assert_eq!(source_seen(&guest, node, "10.32.0.9:80").as_deref(), Some("10.32.8.1"));

        // The first namespace is still in use, as after a crash.
        assert_eq!(WasmNamespace::current_owner().expect("a link").as_deref(), Some("/var/lib/test"));
        let next = wasm_namespace(node);
        wasm.disconnect().expect("its link is already deleted");
        assert_eq!(routes(), "10.32.0.0/24\n10.32.7.0/24");

        next.disconnect().expect("the link is deleted");
        assert_eq!(shell(node, "ip route show table all | grep -v 'dev lo' || true"), "");
        assert_eq!(WasmNamespace::current_owner().expect("no link"), None);
    });
}

#[test]
fn running_pod_of_the_userspace_datapath_is_converted() {
    test_support::require_root!();
    on_node(async |node| {
        let (ip, block) = (parse("10.32.0.5"), parse("10.32.0.0/24"));
        let old = userspace::attach(ip, block, None).expect("attaching succeeds");
        userspace::sync_rules().await.expect("the rules are installed");
        let server = listen(&old, "0.0.0.0:80");

        userspace::delete_local_route(block).expect("the route is deleted");
        let wasm = wasm_namespace(node);
        for _ in 0..2 {
            adopt(ip.into(), &config(), &old).expect("adoption succeeds");
        }
        userspace::sync_rules().await.expect("the rules are deleted");

        let (new, guest) = (pod("10.32.7.6", "fd00::6"), listen(wasm.namespace(), "10.32.7.9:80"));
        assert_eq!(source_seen(&server, &new, "10.32.0.5:80").as_deref(), Some("10.32.7.6"));
        assert_eq!(source_seen(&guest, &old, "10.32.7.9:80").as_deref(), Some("10.32.0.5"));
        assert_eq!(shell(&old, "ip -4 -o addr | awk '{print $4}'"), "127.0.0.1/8\n10.32.0.5/32");
        assert!(shell(node, "ip link show coraclepa200005").contains("mtu 1450"));
        assert_eq!(shell(node, "nft list tables; ip route show table all | grep -e 240. -e '/24 dev lo' || true"), "");
    });
}

#[test]
fn only_flows_of_released_ips_are_deleted() {
    test_support::require_root!();
    on_node(async |node| {
        let wasm = wasm_namespace(node);
        let allow_established = "type filter hook forward priority 0; ct state established accept;";
        shell(node, &format!("nft 'table inet test {{ chain main {{ {allow_established} }}; }}'"));
        let socket = |host: u8| bind_udp(wasm.namespace(), &format!("10.32.0.{host}:53"));
        let (server, clients) = (socket(2), [10, 20, 30].map(socket));
        let exchange = |client: &std::net::UdpSocket| {
            let address = client.local_addr().expect("an address").to_string();
            udp_source_seen(&server, client, "10.32.0.2:53").and_then(|_| udp_source_seen(client, &server, &address))
        };
        assert!(clients.iter().all(|client| exchange(client).is_some()));
        shell(node, "nft add rule inet test main drop");

        delete_flows(&[parse("10.32.0.10")]).expect("one IP");
        delete_flows(&Vec::from_iter((20..30).map(|host| IpAddr::from([10, 32, 0, host])))).expect("many IPs");

        assert_eq!(clients.each_ref().map(|client| exchange(client).is_some()), [false, false, true]);
    });
}
