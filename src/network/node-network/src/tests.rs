//! Tests against the kernel, each in a network namespace of its own. The e2e tests send traffic through the result.

use std::{collections::BTreeSet, net::UdpSocket, process::Command, sync::Arc, time::Duration};

use cluster_network::{
    Backend, ClusterNetwork, DualStack, Problems,
    exposed_ports::{ExposedPort, ExposedPorts},
    node::{FALLBACK_NODE_IP, LINK_LOCAL_IPV4},
};
use k8s_openapi::api::core::v1::ObjectReference;
use nix::sched::{CloneFlags, unshare};
use test_support::require_root;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{
    Config, Error, HostAddresses, NodeIps, conntrack,
    firewall::Firewall,
    host_routes,
    lock::Lock,
    nodes::{Peer, Topology},
    pod_mtu,
    reconciler::Reconciler,
    teardown,
};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Everything that the crate may change.
const HOST_STATE: &str =
    "ip -br link; ip -br address; ip route show table all; ip -6 route | sed 's/expires [0-9]*sec//'
    nft list tables inet; cd /proc/sys/net; grep . ipv*/conf/*/*forwarding ipv6/conf/*/accept_ra";
const OWN_ROUTES: &str = "ip route show proto 67; ip -6 route show proto 67; ip neighbour show dev coracle-vxlan | sort
    bridge fdb show dev coracle-vxlan | sort";

pub fn config() -> Config {
    let cidr = |text: &str| DualStack { ipv4: text.parse().expect("a CIDR"), ipv6: None };
    let network = ClusterNetwork { pods: cidr("10.32.0.0/12"), services: cidr("10.96.0.0/16"), backend: Backend::Auto };
    Config {
        node_name: "own".to_owned(),
        node_ip: [192, 0, 2, 1].into(),
        network,
        has_external_cni: false,
        has_cloud_routes: false,
        added_service_cidrs: watch::channel(Some(BTreeSet::new())).1,
        exposed_ports: watch::channel(ExposedPorts::new()).1,
        has_input_rules: watch::Sender::default(),
    }
}

fn dual_stack() -> Config {
    let mut config = config();
    config.network.pods.ipv6 = "fd00:32::/48".parse().ok();
    config.network.services.ipv6 = "fd00:96::/112".parse().ok();
    config
}

/// One peer on the same segment, and one beyond it.
fn topology() -> Option<Arc<Topology>> {
    let blocks = |number| {
        [format!("10.32.{number}.0/24"), format!("fd00:32:0:{number}::/64")].map(|cidr| cidr.parse().expect("a CIDR"))
    };
    let peers = vec![
        Peer { ip: [192, 0, 2, 2].into(), blocks: blocks(2).into() },
        Peer { ip: [198, 51, 100, 3].into(), blocks: blocks(3).into() },
    ];
    Some(Arc::new(Topology { primary_blocks: blocks(1).into(), peers, problems: Vec::new() }))
}

/// Moves the test's thread, and the threads and processes that it starts, to a new host.
fn enter_new_host() {
    unshare(CloneFlags::CLONE_NEWNET).expect("create a network namespace");
    sh("cd /proc/sys/net; echo 0 > ipv4/ip_forward; echo 0 > ipv4/conf/default/forwarding; echo 1 > ipv6/conf/default/addr_gen_mode
        ip link set lo up
        ip link add eth0 mtu 1400 type veth peer name switch
        ip link set switch up; ip link set eth0 up
        ip address add 192.0.2.1/24 dev eth0
        ip route add default dev eth0
        until ip link show eth0 | grep -q 'state UP'; do sleep 0.01; done");
}

fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().expect("run sh");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        sleep(Duration::from_millis(20)).await;
    }
}

fn messages(problems: &Problems) -> Vec<String> {
    problems.subscribe().borrow().values().map(|problem| problem.message.clone()).collect()
}

async fn reconciled(config: Config, topology: Option<Arc<Topology>>) -> Reconciler {
    let problems = Problems::default();
    let mut reconciler = Reconciler::new(config, watch::channel(topology).1, problems.clone()).expect("open sockets");
    reconciler.reconcile().await.expect("reconcile");
    assert_eq!(messages(&problems), [""; 0]);
    reconciler
}

#[tokio::test]
async fn discovery_ignores_default_routes_and_own_state() {
    require_root!();
    enter_new_host();
    sh("ip address add 2001:db8::1/64 dev eth0 nodad; ip address add 2001:db8::2/64 dev eth0 nodad preferred_lft 0
        ip route add 0.0.0.0/1 dev eth0; ip route add 172.16.0.0/12 dev eth0 table 52");
    let before = host_routes().expect("list routes");
    reconciled(dual_stack(), topology()).await;

    let routes = host_routes().expect("list routes");
    let has = |cidr: &str| routes.contains(&cidr.parse().expect("a CIDR"));
    assert!(has("192.0.2.0/24") && has("172.16.0.0/12") && !has("0.0.0.0/1"), "{routes:?}");
    assert_eq!(routes, before);
    let expected = NodeIps { ipv4: "192.0.2.1".parse().ok(), ipv6: "2001:db8::1".parse().ok() };
    assert_eq!(HostAddresses::read().expect("read routes").default, expected);
    for node_ip in [[192, 0, 2, 1], [127, 0, 0, 1], [10, 32, 1, 1]] {
        assert_eq!(pod_mtu(node_ip.into(), dual_stack().network).expect("read links"), 1350);
    }
}

#[tokio::test]
async fn dual_stack_links_keep_the_minimum_mtu_of_ipv6() {
    require_root!();
    enter_new_host();
    sh("ip link set eth0 mtu 1280");

    reconciled(dual_stack(), topology()).await;

    let mtu = |config: Config| pod_mtu(config.node_ip, config.network).expect("read links");
    assert_eq!([mtu(config()), mtu(dual_stack())], [1230, 1280]);
    assert!(sh("ip -6 route show fd00:32:0:2::/64").contains("coracle-vxlan"));
}

#[tokio::test]
async fn restart_adopts_the_host_and_teardown_restores_it() {
    require_root!();
    enter_new_host();
    let pristine = sh(HOST_STATE);
    sh("ip route add local 10.96.0.0/16 dev lo proto static");

    reconciled(dual_stack(), topology()).await;
    let state = || sh(HOST_STATE) + &sh(OWN_ROUTES) + &sh("ip -o link | cut -d: -f1,2; nft list ruleset");
    let configured = state();
    assert!(configured.contains("10.32.2.0/24 via 192.0.2.2 dev eth0"), "{configured}");
    assert!(configured.contains("10.32.3.0/24 via 198.51.100.3 dev coracle-vxlan src 10.32.1.1"), "{configured}");

    for topology in [None, topology()] {
        reconciled(dual_stack(), topology).await;
        let sorted = |text: &str| {
            let mut words: Vec<_> = text.split([' ', '\t', '\n', ',']).map(str::to_owned).collect();
            words.sort();
            words.dedup();
            words
        };
        let adopted = state();
        assert_eq!(sorted(&adopted), sorted(&configured), "{adopted}");
    }

    teardown().await.expect("tear down");
    assert_eq!(sh(HOST_STATE), pristine);
}

#[tokio::test]
async fn changes_by_other_programs_are_repaired() {
    require_root!();
    enter_new_host();
    tokio::spawn(reconciled(dual_stack(), topology()).await.run(std::future::pending()));
    let state = format!(
        "set +e; {OWN_ROUTES}; nft list tables; ip -br address show coracle-host scope global | tr ' ' '\n' | sort
        cat /proc/sys/net/ipv4/conf/eth0/forwarding /proc/sys/net/ipv4/conf/coracle-vxlan/forwarding; true"
    );
    let expected = sh(&state);

    for damage in [
        "ip route del 10.32.2.0/24",
        "ip route add 10.32.9.0/24 dev eth0 proto 67",
        "ip link set eth0 down; ip link set eth0 up",
        "ip link del coracle-vxlan",
        "ip link set coracle-host down",
        "ip address flush coracle-host",
        "ip neighbour del 198.51.100.3 dev coracle-vxlan",
        "echo 0 > /proc/sys/net/ipv4/conf/eth0/forwarding",
        "nft flush ruleset",
    ] {
        sh(damage);
        eventually(&format!("`{damage}` is repaired to\n{expected}"), || sh(&state) == expected).await;
    }
}

#[tokio::test]
async fn host_without_a_network_gets_its_node_ip_at_once() {
    require_root!();
    enter_new_host();
    sh("ip link del eth0");
    let config = Config { node_ip: FALLBACK_NODE_IP.into(), ..config() };

    reconciled(config.clone(), None).await;

    UdpSocket::bind((LINK_LOCAL_IPV4, 0)).expect("bind the link-local address");
    let socket = UdpSocket::bind((config.node_ip, 0)).expect("bind the node IP");
    socket.connect("10.96.0.1:443").expect("find a route to Services");
}

#[tokio::test]
async fn ipv6_forwarding_preserves_router_advertisements() {
    require_root!();
    enter_new_host();
    sh("ip address add fe80::1/64 dev eth0 nodad; ip address add fe80::254/64 dev switch nodad");
    let advertise = |lifetime: u16| {
        sh(&format!(
            "python3 -c \"import socket as s, struct
c = s.socket(s.AF_INET6, s.SOCK_RAW, 58); c.setsockopt(41, s.IPV6_MULTICAST_HOPS, 255); c.setsockopt(41, s.IPV6_MULTICAST_LOOP, 0)
c.sendto(struct.pack('>BBHBBHII', 134, 0, 0, 64, 0, {lifetime}, 0, 0), ('ff02::1', 0, 0, s.if_nametoindex('switch')))\""
        ))
    };
    let has_default_route = || sh("ip -6 route show proto ra").contains("default via fe80::254");
    advertise(600);
    eventually("the router is learned", has_default_route).await;

    reconciled(dual_stack(), topology()).await;

    assert_eq!(sh("cat /proc/sys/net/ipv6/conf/all/forwarding"), "2\n");
    assert!(has_default_route());
    advertise(0);
    eventually("a later advertisement is processed", || !has_default_route()).await;
}

#[tokio::test]
async fn teardown_spares_a_running_agent_and_the_userspace_datapath() {
    require_root!();
    enter_new_host();
    sh("ip link add coracle7f400002 type bridge; ip link add coraclep1 type bridge");

    let lock = Lock::acquire().expect("lock");
    assert!(matches!(teardown().await, Err(Error::AlreadyRunning)));
    drop(lock);
    // A process that another test is spawning holds the socket until it executes its program.
    eventually("the lock is free", || !sh("cat /proc/net/unix").contains("@coracle")).await;

    teardown().await.expect("tear down");
    assert_eq!(sh("ip -br link | grep -o '^coracle[^ ]*'"), "coracle7f400002\n");
}

#[test]
fn iptables_chains_are_added_once_and_removed_at_teardown() {
    require_root!();
    for program in ["iptables-nft", "ip6tables-nft", "iptables-legacy", "ip6tables-legacy"] {
        // The blocking threads of a runtime stay in the namespace in which they started.
        let check = move || {
            enter_new_host();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create a runtime");
            let list = || sh(&format!("{program} -S"));
            sh(&format!("{program} -P FORWARD DROP; {program} -A INPUT -j REJECT"));
            let pristine = list();
            let problems = Problems::default();
            let mut firewall = Firewall::new(dual_stack(), problems.clone()).expect("open sockets");

            runtime.block_on(firewall.reconcile());
            assert!(list().contains("-A INPUT -j CORACLE-INPUT\n-A INPUT -j REJECT"), "{}", list());
            assert!(list().contains("-A CORACLE-FORWARD -i coracle+ -j ACCEPT"), "{}", list());

            // Rewriting the chains would remove these comments.
            sh(&format!(
                "for chain in CORACLE-FORWARD CORACLE-INPUT; do
                    {program} -R $chain 1 $({program} -S $chain 1 | cut -d' ' -f3-) -m comment --comment unchanged
                done"
            ));
            runtime.block_on(firewall.reconcile());
            assert_eq!(list().matches("unchanged").count(), 2, "{program}");
            assert_eq!(messages(&problems), [""; 0]);

            runtime.block_on(teardown()).expect("tear down");
            assert_eq!(list(), pristine);
        };
        std::thread::spawn(check).join().expect("no panic");
    }
}

#[tokio::test]
async fn dropping_nftables_chain_is_reported_until_the_suggested_rules_exist() {
    require_root!();
    enter_new_host();
    let problems = Problems::default();
    tokio::spawn(Firewall::new(dual_stack(), problems.clone()).expect("open sockets").run(std::future::pending()));

    for (hook, rules) in
        [("forward", "policy drop;"), ("input", "tcp dport 22 accept; counter drop;"), ("input", "reject;")]
    {
        sh(&format!(
            "nft 'flush ruleset; table inet admin {{ chain {hook} {{ type filter hook {hook} priority 0; {rules} }}; }}'"
        ));
        eventually("the chain is reported", || !messages(&problems).is_empty()).await;
        let message = messages(&problems).concat();
        assert!(message.contains(&format!("{hook:?} of the nftables table inet \"admin\"")), "{message}");

        for rule in message.split('`').skip(1).step_by(2) {
            sh(&format!("nft 'insert rule inet admin {hook} {rule}'"));
        }
        eventually("the problem is cleared", || messages(&problems).is_empty()).await;
    }

    sh("nft 'table inet firewalld { chain filter_FORWARD { type filter hook forward priority 10
        reject with icmpx admin-prohibited; }; }'");
    eventually("firewalld is named", || messages(&problems).concat().contains("firewall-cmd")).await;
}

#[test]
fn conntrack_timeouts_are_kube_proxys_unless_the_host_has_its_own() {
    require_root!();
    enter_new_host();
    let directory = "cd /proc/sys/net/netfilter";
    sh(&format!(
        "nft 'table inet t {{ chain c {{ ct state new; }}; }}'; {directory}; echo 7200 > nf_conntrack_tcp_timeout_established"
    ));

    conntrack::configure();

    let timeouts =
        sh(&format!("{directory}; cat nf_conntrack_tcp_timeout_close_wait nf_conntrack_tcp_timeout_established"));
    assert_eq!(timeouts, "3600\n7200\n");
}

/// The TCP ports 1 to 12 on the node IP.
fn exposed_ports() -> ExposedPorts {
    let port = |number| ExposedPort { protocol: "TCP", address: (config().node_ip, number).into() };
    (1..=12).map(|number| (port(number), ObjectReference::default())).collect()
}

/// The numbers in the report of bypassed ports.
fn bypassed_ports(problems: &Problems) -> String {
    let messages = messages(problems).concat();
    messages.split_whitespace().filter_map(|word| Some(word.split_once("/TCP")?.0)).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn ports_that_input_rules_deny_are_reported() {
    require_root!();
    enter_new_host();
    let config = Config { exposed_ports: watch::channel(exposed_ports()).1, ..config() };
    let problems = Problems::default();
    let mut firewall = Firewall::new(config, problems.clone()).expect("open sockets");

    let table = |rules: &str| {
        format!("nft 'table inet admin {{ chain input {{ type filter hook input priority 0; {rules}; }}; }}'")
    };
    // firewalld's layout, abridged.
    let zones = "nft 'table inet firewalld {
        chain allow { tcp dport 1-10 ct state { new, untracked } accept; }
        chain public { jump allow; meta l4proto { icmp, ipv6-icmp } accept; reject; }
        chain zones { ip saddr 10.0.0.0/8 accept; iifname vmap { \"eth0\" : goto public }; accept; }
        chain input { type filter hook input priority 10; ct state { established, related } accept; ct status dnat accept;
            iifname \"lo\" accept; ct state invalid drop; jump zones; reject; }
    }'";
    for (script, expected) in [
        (table("tcp dport 3 counter drop; udp dport 4 drop; ip saddr 198.51.100.0/24 drop"), "3"),
        (table("policy drop; iif lo accept; tcp dport { 1-4, 6, 7-11 } limit rate 5/second accept"), "5 12"),
        (table("tcp dport != 2-11 reject; tcp flags != syn drop; fib daddr type != local drop"), "1 12"),
        (
            table("ip daddr 192.0.2.0/24 tcp dport { 2, 4 } drop; ip saddr != { 10.0.0.1, 10.0.0.3 } tcp dport 6 drop"),
            "2 4 6",
        ),
        (
            table("meta l4proto . th dport { tcp . 7, udp . 8 } drop; iifname . tcp dport { \"eth0\" . 9-10 } drop"),
            "7 9 10",
        ),
        (zones.to_owned(), "11 12"),
        ("iptables-nft -A INPUT -i eth0 -p tcp -m multiport --dports 2,5:6 -j DROP".to_owned(), "2 5 6"),
        ("iptables-legacy -P INPUT DROP; iptables-legacy -A INPUT -p tcp --dport 1:11 -j ACCEPT".to_owned(), "12"),
    ] {
        sh(&format!("nft flush ruleset; {script}"));
        firewall.check_exposed_ports().await;
        assert_eq!(bypassed_ports(&problems), expected, "{script}");
    }
}
