//! The nftables backend, against the real kernel.

use std::{collections::BTreeSet, io::ErrorKind, net::UdpSocket, num::NonZeroU32};

use cluster_network::ProblemKind;
use k8s_openapi::api::core::v1::Service;
use proptest::{collection::vec, prelude::*, strategy::ValueTree, test_runner::TestRunner};
use rustix::net::{AddressFamily, SocketType};
use serde_json::{Value, json};
use test_support::{require_kernel, require_root};
use tokio::{io::AsyncReadExt, sync::watch, time::timeout};

use super::{
    TIMEOUT, address, deltas, eventually,
    generators::{self, Change, NODE_IP},
    http_get,
    lab::{Lab, Reply, SILENCE, TARGET_PORT, query, shell},
    listed_proxy,
    objects::{local, ports, remote, service, slice, starting, with_built_in_ingress, with_ingress},
    problems,
};
use crate::{
    NodeLocalEndpoint, Protocol,
    proxy::{Proxy, WatchEvent},
};

const A: &str = "10.32.0.5";
const B: &str = "10.32.0.6";
const FAR: &str = "10.32.1.5";
const OUTSIDE: &str = "192.168.10.100";
const MASQUERADED: &str = "10.32.0.1";

const CLUSTER_IP: &str = "10.96.0.9:80";
const NODE_PORT: &str = "192.168.10.1:30080";
const VIRTUAL_IP: &str = "192.0.2.1:80";
const EXTERNAL_IP: &str = "192.0.2.2:80";
const EXTERNAL_ADDRESSES: [&str; 3] = [NODE_PORT, VIRTUAL_IP, EXTERNAL_IP];

/// A Service with all the addresses above, and with `fields` added to its spec.
fn web(fields: Value) -> Service {
    let mut spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.9", "externalIPs": ["192.0.2.2"], "ports": ports(80, 30080)});
    fields.as_object().into_iter().flatten().for_each(|(name, value)| spec[name] = value.clone());
    with_ingress(service("web", spec), json!([{"ip": "192.0.2.1"}]))
}

async fn start(lab: &Lab, service: Service, endpoints: &[Value]) -> Proxy {
    let mut proxy = listed_proxy(&lab.config);
    proxy.apply(WatchEvent::Service(deltas::service_applied(service)));
    set_endpoints(&mut proxy, endpoints).await;
    proxy
}

async fn set_endpoints(proxy: &mut Proxy, endpoints: &[Value]) {
    proxy.set_slice(slice("web", TARGET_PORT, endpoints)).await;
}

/// The chains and rules with their handles, which change when they are re-created.
fn structure() -> String {
    shell("nft --handle --terse list table inet coracle-proxy")
}

#[tokio::test]
async fn cluster_ip_preserves_only_pod_sources() {
    require_root!();
    let lab = Lab::new();
    let _proxy = start(&lab, web(json!({})), &[local(B)]).await;

    for (client, seen) in
        [(&lab.a, A), (&lab.far, FAR), (&lab.node, MASQUERADED), (&lab.outside, MASQUERADED), (&lab.b, MASQUERADED)]
    {
        assert_eq!(client.tcp(CLUSTER_IP).await, Reply::new("b", seen));
        assert_eq!(client.udp(CLUSTER_IP).await, Reply::new("b", seen));
    }
    assert_eq!(problems(&lab.config), []);
}

#[tokio::test]
async fn connections_spread_over_all_endpoints() {
    require_root!();
    let lab = Lab::new();
    let _proxy = start(&lab, web(json!({})), &[local(A), local(B), remote(FAR)]).await;

    for address in [CLUSTER_IP, NODE_PORT] {
        let mut servers = BTreeSet::new();
        eventually(async || {
            servers.insert(lab.a.tcp(address).await.server);
            servers.len() == 3
        })
        .await;
    }
}

#[tokio::test]
async fn cluster_policy_masquerades_all_clients_of_external_addresses() {
    require_root!();
    let lab = Lab::new();
    let _proxy = start(&lab, web(json!({})), &[remote(FAR)]).await;

    for address in EXTERNAL_ADDRESSES.into_iter().chain(["10.32.0.1:30080"]) {
        for client in [&lab.outside, &lab.a, &lab.node] {
            assert_eq!(client.tcp(address).await, Reply::new("far", MASQUERADED), "{address}");
            assert_eq!(client.udp(address).await, Reply::new("far", MASQUERADED), "{address}");
        }
    }
}

#[tokio::test]
async fn local_policy_preserves_external_sources_and_exempts_the_cluster() {
    require_root!();
    let lab = Lab::new();
    let service = web(json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 31000}));
    let mut proxy = start(&lab, service, &[local(B), remote(FAR)]).await;
    let health = async || http_get(lab.outside.connect("192.168.10.1:31000").await.expect("connect")).await;

    for address in EXTERNAL_ADDRESSES.repeat(4) {
        assert_eq!(lab.outside.tcp(address).await, Reply::new("b", OUTSIDE), "{address}");
    }
    assert!(health().await.starts_with("HTTP/1.1 200"));

    set_endpoints(&mut proxy, &[remote(FAR)]).await;
    for address in EXTERNAL_ADDRESSES {
        assert!(lab.outside.is_dropped(address).await, "{address}");
        assert_eq!(lab.a.tcp(address).await, Reply::new("far", A), "{address}");
        assert_eq!(lab.node.tcp(address).await, Reply::new("far", MASQUERADED), "{address}");
    }
    assert!(health().await.starts_with("HTTP/1.1 503"));
}

#[tokio::test]
async fn missing_endpoints_and_unused_ports_are_rejected() {
    require_root!();
    let lab = Lab::new();
    let _proxy = start(&lab, web(json!({})), &[]).await;

    for address in EXTERNAL_ADDRESSES.into_iter().chain([CLUSTER_IP, "10.96.0.9:81"]) {
        for client in [&lab.outside, &lab.a, &lab.node] {
            assert!(client.is_rejected(address).await, "{address}");
        }
    }
    let error = query(&lab.a.udp_flow(CLUSTER_IP).await, TIMEOUT).await.expect_err("no reply");
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    assert!(lab.a.is_dropped("10.96.0.99:80").await, "an unallocated IP");
}

#[tokio::test]
async fn delegated_service_is_left_to_its_proxy() {
    require_root!();
    let lab = Lab::new();
    let mut service = web(json!({}));
    service.metadata.labels = Some([("service.kubernetes.io/service-proxy-name".into(), "other".into())].into());
    let _proxy = start(&lab, service, &[local(B)]).await;

    shell(&format!(
        "nft 'add chain inet node other {{ type nat hook prerouting priority -50; }}
              add rule inet node other tcp dport 80 dnat ip to {FAR}:{TARGET_PORT}'"
    ));
    assert_eq!(lab.a.tcp(CLUSTER_IP).await.server, "far");
}

#[tokio::test]
async fn source_ranges_filter_only_the_load_balancer_ip() {
    require_root!();
    let lab = Lab::new();
    let mut proxy = start(&lab, web(json!({"loadBalancerSourceRanges": ["192.168.10.64/26"]})), &[local(B)]).await;
    assert_eq!(lab.outside.tcp(VIRTUAL_IP).await.server, "b");
    assert!(lab.a.is_dropped(VIRTUAL_IP).await);

    proxy.set_service(web(json!({"loadBalancerSourceRanges": ["fd00::/8"]}))).await;
    assert!(lab.outside.is_dropped(VIRTUAL_IP).await);
    assert_eq!(lab.outside.tcp(NODE_PORT).await.server, "b");
}

#[tokio::test]
async fn affinity_spans_frontends_and_lasts_while_the_endpoint_does() {
    require_root!();
    let lab = Lab::new();
    let mut proxy = start(&lab, web(json!({"sessionAffinity": "ClientIP"})), &[local(B)]).await;
    assert_eq!(lab.outside.tcp(CLUSTER_IP).await, Reply::new("b", MASQUERADED));

    set_endpoints(&mut proxy, &[local(A), local(B), remote(FAR)]).await;
    for address in [CLUSTER_IP, NODE_PORT].repeat(8) {
        assert_eq!(lab.outside.tcp(address).await.server, "b");
    }

    set_endpoints(&mut proxy, &[local(A), remote(FAR)]).await;
    let next = lab.outside.tcp(CLUSTER_IP).await.server;
    assert_ne!(next, "b");
    for _ in 0..16 {
        assert_eq!(lab.outside.tcp(CLUSTER_IP).await.server, next);
    }
}

#[tokio::test]
async fn affinity_expires() {
    require_root!();
    let lab = Lab::new();
    let affinity = json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 1}}});
    let _proxy = start(&lab, web(affinity), &[local(B)]).await;
    let has_client = || shell("nft list table inet coracle-proxy").contains(&format!("{OUTSIDE} "));

    eventually(async || lab.outside.try_tcp(CLUSTER_IP).await.is_ok() && has_client()).await;
    eventually(async || !has_client()).await;
}

#[tokio::test]
async fn dual_stack_service_uses_the_endpoints_of_each_family() {
    require_root!();
    let lab = Lab::new();
    let service = web(json!({"clusterIPs": ["10.96.0.9", "fd00:96::9"], "externalTrafficPolicy": "Local"}));
    let _proxy = start(&lab, service, &[remote(FAR), local("fd00:32::6")]).await;

    assert_eq!(lab.a.tcp(CLUSTER_IP).await.server, "far");
    assert_eq!(lab.a.tcp("[fd00:96::9]:80").await, Reply::new("b", "fd00:32::5"));
    assert_eq!(lab.a.udp("[fd00:96::9]:80").await, Reply::new("b", "fd00:32::5"));
    assert_eq!(lab.outside.tcp("[fd00:10::1]:30080").await, Reply::new("b", "fd00:10::100"));
    assert_eq!(lab.b.tcp("[fd00:96::9]:80").await, Reply::new("b", "fd00:32::1"));
    assert_eq!(lab.node.tcp("[::1]:30080").await.server, "b");
    assert!(lab.a.is_rejected("[fd00:96::9]:81").await);
}

#[tokio::test]
async fn sctp_is_translated() {
    require_root!();
    let lab = Lab::new();
    let _proxy =
        start(&lab, web(json!({"ports": [{"name": "SCTP", "protocol": "SCTP", "port": 80}]})), &[local(B)]).await;
    let has_conntrack = std::path::Path::new("/proc/sys/net/netfilter/nf_conntrack_sctp_timeout_closed").exists();
    require_kernel!(has_conntrack, "the kernel lacks conntrack for SCTP");
    shell("echo 0 >/proc/sys/net/netfilter/nf_conntrack_checksum");

    // Raw sockets need no SCTP stack.
    let sctp = NonZeroU32::new(132).map(rustix::net::Protocol::from_raw);
    let open =
        || UdpSocket::from(rustix::net::socket(AddressFamily::INET, SocketType::RAW, sctp).expect("a raw socket"));
    let client = lab.a.enter(open);
    let server = lab.b.enter(open);
    let header = [0x30, 0x39, 0, 80, 0, 0, 0, 0, 0, 0, 0, 0];
    let init_chunk = [1, 0, 0, 20, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1];
    client.send_to(&[&header[..], &init_chunk].concat(), CLUSTER_IP).expect("send");

    let mut packet = [0; 64];
    server.set_read_timeout(Some(TIMEOUT)).and_then(|()| server.recv(&mut packet)).expect("receive");
    assert_eq!(packet[22..24], TARGET_PORT.to_be_bytes());
}

#[tokio::test]
async fn node_port_on_loopback_is_relayed_from_a_routable_source() {
    require_root!();
    let lab = Lab::new();
    let _proxy = start(&lab, web(json!({"externalTrafficPolicy": "Local"})), &[remote(FAR)]).await;

    assert_eq!(lab.node.tcp("127.0.0.1:30080").await, Reply::new("far", "10.32.0.1"));
    assert_eq!(lab.node.udp("127.0.0.1:30080").await, Reply::new("far", "10.32.0.1"));
}

#[tokio::test]
async fn built_in_load_balancer_serves_localhost_if_it_allows_the_node() {
    require_root!();
    let lab = Lab::new();
    let service =
        |ranges: &[&str]| with_built_in_ingress(web(json!({"loadBalancerSourceRanges": ranges})), &[NODE_IP], 80);
    let mut proxy = start(&lab, service(&[]), &[local(B)]).await;
    assert_eq!(lab.node.tcp("127.0.0.1:80").await.server, "b");

    for (range, is_served) in [("192.168.10.0/24", true), ("203.0.113.0/24", false)] {
        proxy.set_service(service(&[range])).await;
        assert_eq!(lab.node.try_tcp("127.0.0.1:80").await.is_ok(), is_served, "{range}");
    }

    proxy.delete_service(service(&[])).await;
    assert!(std::net::TcpListener::bind("127.0.0.1:80").is_ok());
}

#[tokio::test]
async fn host_process_on_localhost_does_not_conflict_with_a_load_balancer() {
    require_root!();
    let lab = Lab::new();
    lab.node.serve("host", "127.0.0.1:80");
    let _proxy = start(&lab, with_built_in_ingress(web(json!({})), &[NODE_IP], 80), &[local(B)]).await;

    assert_eq!(lab.node.tcp("127.0.0.1:80").await.server, "host");
    assert_eq!(lab.outside.tcp("192.168.10.1:80").await.server, "b");
    assert_eq!(lab.config.offer.borrow().refusal("TCP", 80), None);
    assert_eq!(problems(&lab.config), []);
}

#[tokio::test]
async fn host_process_keeps_its_port() {
    require_root!();
    let lab = Lab::new();
    lab.node.serve("sshd", "0.0.0.0:22");
    let holder = std::net::TcpListener::bind(NODE_PORT).expect("listen");
    let service =
        with_built_in_ingress(web(json!({"ports": [{"name": "TCP", "port": 22, "nodePort": 30080}]})), &[NODE_IP], 22);
    let proxy = start(&lab, service, &[local(B)]).await;

    assert_eq!(lab.outside.tcp("192.168.10.1:22").await.server, "sshd");
    assert_eq!(lab.outside.tcp("192.0.2.2:22").await.server, "b");
    assert_eq!(lab.a.tcp("10.96.0.9:22").await.server, "b");
    assert!(lab.config.offer.borrow().refusal("TCP", 22).is_some());
    let reported: Vec<_> = problems(&lab.config).into_iter().map(|problem| (problem.kind, problem.object)).collect();
    assert_eq!(reported.len(), 2);
    assert!(reported.iter().all(|(kind, object)| *kind == ProblemKind::HostPortConflict && object.is_some()));

    drop(holder);
    proxy.run_in_background();
    eventually(async || lab.outside.try_tcp(NODE_PORT).await.is_ok()).await;
    eventually(async || problems(&lab.config).len() == 1).await;
    assert_eq!(lab.outside.tcp("192.168.10.1:22").await.server, "sshd");
}

#[tokio::test]
async fn built_in_load_balancer_reserves_its_port_with_or_without_an_equal_node_port() {
    require_root!();
    let lab = Lab::new();
    let mut proxy = start(&lab, web(json!({})), &[local(B)]).await;

    for node_port in [30081, 30080, 30081] {
        let service = web(json!({"ports": [{"name": "TCP", "port": 30080, "nodePort": node_port}]}));
        proxy.set_service(with_built_in_ingress(service, &[NODE_IP], 30080)).await;

        assert_eq!(lab.outside.tcp(NODE_PORT).await.server, "b");
        assert_eq!(lab.node.tcp("127.0.0.1:30080").await.server, "b");
        assert!(std::net::TcpListener::bind(NODE_PORT).is_err());
        assert_eq!(problems(&lab.config), []);
    }
}

#[tokio::test]
async fn udp_flows_leave_a_removed_endpoint() {
    require_root!();
    let lab = Lab::new();
    let mut proxy = start(&lab, web(json!({})), &[local(B)]).await;
    let flows = [lab.a.udp_flow(CLUSTER_IP).await, lab.outside.udp_flow(NODE_PORT).await];
    for flow in &flows {
        assert_eq!(query(flow, TIMEOUT).await.expect("a reply").server, "b");
    }

    set_endpoints(&mut proxy, &[remote(FAR)]).await;
    for flow in &flows {
        eventually(async || query(flow, SILENCE).await.is_ok_and(|reply| reply.server == "far")).await;
    }
}

#[tokio::test]
async fn udp_flow_that_predates_the_service_reaches_it() {
    require_root!();
    let lab = Lab::new();
    let flow = lab.outside.udp_flow(NODE_PORT).await;
    assert!(query(&flow, SILENCE).await.is_err());

    let _proxy = start(&lab, web(json!({})), &[local(B)]).await;
    eventually(async || query(&flow, SILENCE).await.is_ok()).await;
}

#[tokio::test]
async fn activator_holds_connections_until_an_endpoint_is_ready() {
    require_root!();
    let lab = Lab::new();
    let mut proxy = start(&lab, web(json!({})), &[starting(local(B))]).await;
    let mut held = Vec::new();
    for (client, address) in
        [(&lab.a, CLUSTER_IP), (&lab.node, CLUSTER_IP), (&lab.outside, NODE_PORT), (&lab.node, "127.0.0.1:30080")]
    {
        held.push(timeout(TIMEOUT, client.connect(address)).await.expect("no drop").expect("connect"));
    }
    assert!(timeout(SILENCE, held[0].readable()).await.is_err());

    set_endpoints(&mut proxy, &[local(B)]).await;
    for mut stream in held {
        let mut reply = String::new();
        stream.read_to_string(&mut reply).await.expect("a reply");
        assert_eq!(reply, "b 10.32.0.1");
    }
}

#[tokio::test]
async fn syn_is_dropped_where_the_client_ip_matters() {
    require_root!();
    let lab = Lab::new();
    let service = web(json!({
        "clusterIPs": ["10.96.0.9", "fd00:96::9"], "externalTrafficPolicy": "Local", "loadBalancerSourceRanges": ["10.0.0.0/8"],
    }));
    let mut proxy = start(&lab, service, &[starting(local(B)), starting(local("fd00:32::6"))]).await;
    assert!(lab.a.is_dropped("[fd00:96::9]:80").await);
    assert!(lab.a.is_dropped(VIRTUAL_IP).await);
    assert!(lab.outside.is_dropped(NODE_PORT).await);

    let mut retransmitting = Box::pin(lab.outside.tcp(NODE_PORT));
    assert!(timeout(SILENCE, &mut retransmitting).await.is_err());
    set_endpoints(&mut proxy, &[local(B)]).await;
    assert_eq!(retransmitting.await, Reply::new("b", OUTSIDE));
}

#[tokio::test]
async fn activator_never_bypasses_network_policy() {
    require_root!();
    let mut lab = Lab::new();
    let has_policies = watch::Sender::new(false);
    lab.config.has_policies = has_policies.subscribe();
    let mut proxy = start(&lab, web(json!({})), &[starting(local(B))]).await;
    let mut held = lab.a.connect(CLUSTER_IP).await.expect("connect");

    has_policies.send_replace(true);
    proxy.sync().await;
    assert!(lab.a.is_dropped(CLUSTER_IP).await);

    set_endpoints(&mut proxy, &[local(B)]).await;
    assert_eq!(held.read(&mut [0]).await.expect_err("a reset").kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn only_the_api_server_may_have_a_loopback_endpoint() {
    require_root!();
    let mut lab = Lab::new();
    lab.config.has_policies = watch::channel(true).1;
    lab.node.serve("host", &format!("127.0.0.1:{TARGET_PORT}"));
    let mut proxy = start(&lab, web(json!({})), &[local("127.0.0.1"), local("169.254.1.1")]).await;
    proxy.set_service(service("kubernetes", json!({"clusterIP": "10.96.0.1", "ports": ports(443, 0)}))).await;
    proxy.set_slice(slice("kubernetes", TARGET_PORT, &[json!({"addresses": ["127.0.0.1"]})])).await;

    assert_eq!(lab.a.tcp("10.96.0.1:443").await.server, "host");
    assert_eq!(lab.node.tcp("10.96.0.1:443").await.server, "host");
    assert!(lab.outside.is_dropped("10.96.0.1:443").await);
    assert!(lab.a.is_rejected(CLUSTER_IP).await);
    assert!(lab.node.try_tcp("127.0.0.1:30080").await.is_err());
}

#[tokio::test]
async fn node_local_address_needs_no_service() {
    require_root!();
    let mut lab = Lab::new();
    let service = address("10.96.0.10:53");
    let target = address("169.254.1.1:5353");
    lab.config.node_local =
        [Protocol::Tcp, Protocol::Udp].map(|protocol| NodeLocalEndpoint { protocol, service, target }).into();
    lab.node.serve("dns", "169.254.1.1:5353");
    let _proxy = start(&lab, web(json!({})), &[]).await;

    assert_eq!(lab.a.udp("10.96.0.10:53").await, Reply::new("dns", A));
    assert_eq!(lab.a.tcp("10.96.0.10:53").await, Reply::new("dns", A));
    assert_eq!(lab.node.udp("10.96.0.10:53").await.server, "dns");
}

#[tokio::test]
async fn rules_outlast_the_proxy_until_its_successor_has_listed() {
    require_root!();
    let lab = Lab::new();
    drop(start(&lab, web(json!({})), &[local(B)]).await);

    let mut successor = Proxy::new(&lab.config);
    successor.apply(WatchEvent::Slice(deltas::empty_list()));
    successor.sync().await;
    assert_eq!(lab.a.tcp(CLUSTER_IP).await.server, "b");

    successor.apply(WatchEvent::Service(deltas::empty_list()));
    successor.sync().await;
    assert!(lab.a.is_dropped(CLUSTER_IP).await);
}

#[tokio::test]
async fn flushed_rules_are_restored_for_running_udp_flows() {
    require_root!();
    let lab = Lab::new();
    let proxy = start(&lab, web(json!({})), &[local(B)]).await;
    shell("nft delete table inet coracle-proxy");
    let flow = lab.a.udp_flow(CLUSTER_IP).await;
    assert!(query(&flow, SILENCE).await.is_err());
    assert!(lab.outside.try_tcp(NODE_PORT).await.is_err(), "the reservation does not relay");

    proxy.run_in_background();
    eventually(async || query(&flow, SILENCE).await.is_ok()).await;
    assert_eq!(lab.a.tcp(CLUSTER_IP).await.server, "b");
}

#[tokio::test]
async fn failed_commit_is_reported_and_retried() {
    require_root!();
    let lab = Lab::new();
    // Only the process that owns a table may change it.
    let mut owner = tokio::process::Command::new("nft");
    let owner = owner.arg("-i").stdin(std::process::Stdio::piped()).stdout(std::process::Stdio::null());
    let mut owner = owner.kill_on_drop(true).spawn().expect("run nft");
    let command = b"add table inet coracle-proxy { flags owner; }\n";
    tokio::io::AsyncWriteExt::write_all(owner.stdin.as_mut().expect("a pipe"), command).await.expect("write");
    eventually(async || shell("nft list tables").contains("coracle-proxy")).await;

    start(&lab, web(json!({})), &[local(B)]).await.run_in_background();
    assert_eq!(problems(&lab.config)[0].reason, "ServiceSyncFailed");

    owner.kill().await.expect("stop nft");
    eventually(async || problems(&lab.config).is_empty()).await;
    assert_eq!(lab.a.tcp(CLUSTER_IP).await.server, "b");
}

#[tokio::test]
async fn saved_ruleset_can_be_loaded_again() {
    require_root!();
    let mut lab = Lab::new();
    let service = address("10.96.0.10:53");
    let target = address("169.254.1.1:5353");
    lab.config.node_local = vec![NodeLocalEndpoint { protocol: Protocol::Udp, service, target }];
    let service = web(json!({
        "clusterIPs": ["10.96.0.9", "fd00:96::9"], "externalTrafficPolicy": "Local", "sessionAffinity": "ClientIP",
        "loadBalancerSourceRanges": ["0.0.0.0/0", "10.0.0.0/8"],
    }));
    drop(start(&lab, service, &[local(A), local(B), local("fd00:32::6")]).await);

    shell(r#"saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -"#);
    assert!(lab.outside.try_tcp(VIRTUAL_IP).await.is_ok());
}

#[tokio::test]
async fn endpoint_change_touches_only_set_elements() {
    require_root!();
    let lab = Lab::new();
    let mut proxy = start(&lab, web(json!({})), &[local(A)]).await;
    let before = structure();

    set_endpoints(&mut proxy, &[local(B)]).await;
    proxy.set_service(service("other", json!({"clusterIP": "10.96.0.8", "ports": ports(80, 30081)}))).await;
    proxy.set_slice(slice("other", TARGET_PORT, &[remote(FAR)])).await;

    assert_eq!(lab.a.tcp(CLUSTER_IP).await.server, "b");
    assert_eq!(lab.a.tcp("10.96.0.8:80").await.server, "far");
    assert_eq!(structure(), before);
}

#[tokio::test]
async fn any_sequence_of_changes_commits_incrementally_to_the_same_table() {
    require_root!();
    let lab = Lab::new();
    let changes = vec(generators::change(), 150).new_tree(&mut TestRunner::deterministic()).expect("changes").current();
    let event = |change: &Change| change.clone().into_event();
    // The order of objects depends on their history, and the activator's port is ephemeral.
    let contents = || {
        let listing = shell("nft list table inet coracle-proxy");
        let words =
            listing.split([' ', '\t', '\n', ',']).filter(|word| !word.is_empty() && !word.starts_with("169.254.1.1:"));
        let mut words: Vec<_> = words.map(String::from).collect();
        words.sort();
        words
    };
    let table_handle = || structure().lines().next().map(String::from);

    let mut proxy = listed_proxy(&lab.config);
    proxy.sync().await;
    let handle = table_handle();
    for change in &changes {
        proxy.apply(event(change));
        proxy.sync().await;
        assert_eq!(problems(&lab.config), [], "{change:?}");
    }
    assert_eq!(table_handle(), handle, "the table was replaced");
    let incremental = contents();

    drop(proxy);
    // Lets the aborted tasks close their sockets.
    tokio::task::yield_now().await;
    let mut fresh = listed_proxy(&lab.config);
    changes.iter().for_each(|change| fresh.apply(event(change)));
    fresh.sync().await;
    // A process that another test is starting may still hold the UDP sockets of the first proxy.
    fresh.run_in_background();
    eventually(async || problems(&lab.config).is_empty()).await;
    assert_eq!(contents(), incremental);
}
