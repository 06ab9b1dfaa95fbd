//! The effects of the kernel datapath on a host, and its response to hosts that are unfit for it.

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    process::Output,
    time::Duration,
};

use serde_json::json;

use super::lab::{DUAL_STACK, Host, Kind, Lab, Pod, PodSpec, Protocol, Source};
use crate::{
    doctor,
    poll::{TIMEOUT, poll},
};

/// Everything that Coracle may change.
const HOST_STATE: &str = "ip -o link | cut -d: -f2; ip -br address; ip route show table all; ip rule; ip -6 rule
    nft list tables inet; iptables-nft -S; cd /proc/sys/net
    grep . ipv*/conf/*/*forwarding ipv4/conf/*/route_localnet ipv4/conf/*/rp_filter ipv6/conf/*/accept_ra";
/// How long a probe that must be dropped waits for a response.
const DROP_TIMEOUT: Duration = Duration::from_millis(300);
const PORT: u16 = 7000;

/// One cluster serves all steps, because starting it takes most of the time.
#[test]
fn host_stays_closed_and_reports_conflicts() {
    let Some(lab) = Lab::up(1, &DUAL_STACK) else { return };
    let pods = lab.start_pods(&[PodSpec::new("wasm", Kind::Wasm, 0), PodSpec::new("linux", Kind::Linux, 0)]);

    pod_cannot_use_another_source_ip(&lab, &pods[1], &pods[0]);
    link_local_address_is_only_for_pods(&lab, &pods[1]);
    host_forwards_only_pod_traffic_until_it_becomes_a_router(&lab, &pods);
    second_agent_is_rejected(&lab, &pods[0]);

    let node = lab.node(0);
    node.sh("ip route add 10.40.0.0/16 via 192.168.10.254");
    wait_for_degradation(&lab, "True", "Pod CIDR 10.32.0.0/12 overlaps the host's route to 10.40.0.0/16 on eth0");
    lab.reach(&pods[0], Protocol::Tcp, pods[1].address());

    node.sh("ip route del 10.40.0.0/16; nft 'table inet admin { chain forward { type filter hook forward priority 0; policy drop; }; }'");
    wait_for_degradation(&lab, "True", "nftables table inet \"admin\" drops Pod traffic");
    let doctor = || doctor::Report::of(lab.coracle_command(0), &lab.data_dir_flag(0));
    doctor().assert("firewall", "fail", "add these rules");
    node.sh("nft delete table inet admin");
    wait_for_degradation(&lab, "False", "");
    doctor().assert("firewall", "ok", "");

    denied_port_of_a_service_is_reported(&lab);
}

#[test]
fn node_port_with_the_annotation_honors_input_rules_and_network_policy() {
    let Some(lab) = Lab::up(1, &[]) else { return };
    let pods = lab.start_pods(&[PodSpec::new("web", Kind::Wasm, 0).label("app", "web")]);
    let node = lab.node(0);
    let [guarded, plain] = [("guarded", 30001, "true"), ("plain", 30002, "false")].map(|(name, port, annotation)| {
        let ports = json!([{"port": 80, "targetPort": pods[0].address().port(), "nodePort": port}]);
        lab.apply(&json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": name, "annotations": {"coracle.dev/host-firewall": annotation}},
            "spec": {"type": "NodePort", "selector": {"app": "web"}, "ports": ports},
        }));
        let address = SocketAddr::from((node.ipv4, port));
        lab.reach(&lab.client, Protocol::Tcp, address);
        address
    });
    let wait_until_closed = |address| {
        lab.poll(|| match lab.client.probe(Protocol::Tcp, address, DROP_TIMEOUT) {
            outcome if outcome.is_reached() => Err(format!("{address} is open")),
            _ => Ok(()),
        });
    };

    node.sh(&format!("iptables-nft -A INPUT -s {} -p tcp --dport 30001:30002 -j DROP", lab.client.ipv4));
    wait_until_closed(guarded);
    lab.reach(&lab.client, Protocol::Tcp, plain);
    lab.reach(node, Protocol::Tcp, guarded);

    node.sh("iptables-nft -I INPUT -p tcp --dport 30001 -j ACCEPT");
    lab.reach(&lab.client, Protocol::Tcp, guarded);

    // The node relays these connections, but they are not exempt as its own are.
    lab.apply(&json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "deny"},
        "spec": {"podSelector": {}},
    }));
    wait_until_closed(plain);
    wait_until_closed(guarded);
}

fn denied_port_of_a_service_is_reported(lab: &Lab) {
    lab.node(0).sh("iptables-nft -A INPUT -p tcp --dport 8025 -j DROP");
    lab.kubectl(&["create", "service", "loadbalancer", "mail", "--tcp=8025"]);

    let message = "Service default/mail opens 8025/TCP on node n1";
    lab.poll(|| {
        let events = lab.kubectl(&["get", "events", "--field-selector=involvedObject.name=mail,type=Warning"]);
        if events.contains(message) { Ok(()) } else { Err(events) }
    });
    lab.wait_for("condition=FirewallBypassed", "node/n1");
    doctor::Report::of(lab.coracle_command(0), &lab.data_dir_flag(0)).assert("nodes", "warn", message);

    lab.node(0).sh("iptables-nft -F INPUT");
    lab.wait_for("condition=FirewallBypassed=False", "node/n1");
}

fn wait_for_degradation(lab: &Lab, status: &str, message: &str) {
    lab.poll(|| {
        let condition = lab.field("node/n1", ".status.conditions[?(@.type==\"NetworkDegraded\")]['status','message']");
        if condition.starts_with(status) && condition.contains(message) { Ok(()) } else { Err(condition) }
    });
}

fn pod_cannot_use_another_source_ip(lab: &Lab, pod: &Pod, victim: &Pod) {
    let node = lab.node(0);
    // The kernel's own filter, which many distributions relax, would hide a missing rule.
    node.sh("for filter in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $filter; done");
    let receiver = node.enter(|| UdpSocket::bind(("::", PORT))).expect("bind port");
    receiver.set_read_timeout(Some(TIMEOUT)).expect("set timeout");

    let own_ipv6 = pod.ipv6.expect("IPv6 address");
    let other_ipv6 = victim.ipv6.expect("IPv6 address");
    for (own, other, target) in [(pod.ip, victim.ip, IpAddr::from(node.ipv4)), (own_ipv6, other_ipv6, node.ipv6.into())]
    {
        pod.enter(|| {
            let ip_address = |arguments: &[&str]| {
                let status =
                    std::process::Command::new("ip").arg("address").args(arguments).args(["dev", "lo"]).status();
                assert!(status.expect("run ip").success());
            };
            ip_address(&["add", &other.to_string()]);
            for source in [other, own] {
                let socket = lab.poll(|| UdpSocket::bind((source, 0)).map_err(|error| error.to_string()));
                socket.send_to(b"x", (target, PORT)).expect("send datagram");
            }
            ip_address(&["flush", "scope", "global"]);
        });

        let (_, source) = receiver.recv_from(&mut [0]).expect("receive datagram");
        assert_eq!(source.ip().to_canonical(), own);
    }
}

fn link_local_address_is_only_for_pods(lab: &Lab, pod: &Pod) {
    let node = lab.node(0);
    let link_local = SocketAddr::from(([169, 254, 1, 1], PORT));
    let _server = node.serve(PORT);
    lab.client.sh(&format!("ip route add {} via {}", link_local.ip(), node.ipv4));

    lab.reach(pod, Protocol::Tcp, link_local);
    lab.reach(&lab.client, Protocol::Tcp, (node.ipv4, PORT).into());
    assert!(!lab.client.probe(Protocol::Tcp, link_local, DROP_TIMEOUT).is_reached());
}

/// The node gets a second network while it runs.
fn host_forwards_only_pod_traffic_until_it_becomes_a_router(lab: &Lab, pods: &[Pod]) {
    let node = lab.node(0);
    node.add_segment(40);
    let private = node.attach("private", 40, 1);
    let _server = private.serve(PORT);
    lab.client
        .sh(&format!("ip route add 192.168.40.0/24 via {}; ip route add fd00:40::/64 via {}", node.ipv4, node.ipv6));

    for (ip, gateway, sysctl) in [
        (IpAddr::from(private.ipv4), "192.168.40.254", "ipv4/ip_forward"),
        (private.ipv6.into(), "fd00:40::254", "ipv6/conf/all/forwarding"),
    ] {
        let target = (ip, PORT).into();
        for pod in pods {
            assert_eq!(lab.reach(pod, Protocol::Tcp, target).source.to_string(), gateway);
        }
        assert!(!lab.client.probe(Protocol::Tcp, target, DROP_TIMEOUT).is_reached(), "the node routes to {ip}");

        node.sh(&format!("echo 1 > /proc/sys/net/{sysctl}"));
        lab.reach(&lab.client, Protocol::Tcp, target);
    }
}

fn second_agent_is_rejected(lab: &Lab, pod: &Pod) {
    let mut command = lab.coracle_command(0);
    command.args(["up", "--listen", "192.168.10.1:7443", "--kubelet-listen", "192.168.10.1:7250", "--data-dir"]);

    assert_fails_with(&command.arg(lab.dir().join("second")).output().expect("run coracle"), "another Coracle agent");

    lab.node(0).sh("ip link show coracle-host; nft list table inet coracle-node");
    lab.reach(lab.node(0), Protocol::Tcp, pod.address());
}

#[test]
fn stopping_the_cluster_leaves_nothing_behind() {
    let Some(mut lab) = Lab::new(2) else { return };
    lab.node(0).sh("iptables-nft -P FORWARD DROP");
    let pristine = host_state(lab.node(0));

    lab.start(&[&DUAL_STACK[..], &["--network-backend", "vxlan"]].concat());
    let specs = [
        PodSpec::new("wasm", Kind::Wasm, 0),
        PodSpec::new("linux", Kind::Linux, 0),
        PodSpec::new("remote", Kind::Wasm, 1),
    ];
    let pods = lab.start_pods(&specs);
    lab.kubectl(&["expose", "pod", "linux", "--type=NodePort", "--port=8080"]);
    lab.reach(&pods[2], Protocol::Tcp, (lab.cluster_ip("linux"), 8080).into());
    assert!(lab.node(0).sh(&format!("ip route get {}", pods[2].ip)).contains("dev coracle-vxlan"));
    drop(pods);
    lab.stop_node(0);

    assert_eq!(host_state(lab.node(0)), pristine);
}

pub(super) fn host_state(host: &Host) -> String {
    // The kernel configures IPv6 on a new link asynchronously.
    poll(TIMEOUT, || host.try_sh("ip -6 route show table local | grep 'local fe80.* dev eth0'"))
        .expect("get a link-local address");
    host.sh(HOST_STATE)
}

fn assert_fails_with(output: &Output, message: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains(message), "expected {message:?} in: {stderr}");
}
