//! Workloads stay reachable on the virtual IP while the leader is absent or has no node.

use std::net::Ipv4Addr;

use rustix::process::Signal;
use serde_json::json;

use super::{
    lab::{Kind, Lab, PORTS, PodSpec, Protocol},
    virtual_ip::request_api,
};
use crate::{cluster::isolate_from_host, process::start_and_wait};

const IP: Ipv4Addr = Ipv4Addr::new(192, 168, 10, 50);
const SERVICE_PORT: u16 = 81;
const PATHS: [(Protocol, u16); 2] = [(Protocol::Tcp, SERVICE_PORT), (Protocol::Http("web.test"), 80)];

#[test]
fn agent_holds_the_virtual_ip_while_its_server_is_away() {
    let Some(mut lab) = start_site(1) else { return };
    let stored = lab.data(1).join("agent/identity/virtual-ip");
    lab.poll(|| stored.exists().then_some(()).ok_or("the agent has not stored the IP".to_owned()));

    lab.signal_node(0, Signal::STOP);
    wait_until_only_holder(&lab, 1);
    lab.signal_node(0, Signal::CONT);
    wait_until_only_holder(&lab, 0);

    cut_power(&mut lab, 0);
    wait_until_only_holder(&lab, 1);
    reach_pod(&lab, "on-n2");

    lab.stop_node(1);
    assert!(!holds_ip(&lab, 1));
    lab.start_node(1);
    wait_until_only_holder(&lab, 1);
    reach_pod(&lab, "on-n2");

    lab.router.sh("ip link set dev n1 master segment10");
    lab.start_node(0);
    wait_until_only_holder(&lab, 0);
    lab.poll(|| request_api(&lab));
    // The agent has found its server again.
    lab.start_pods(&[PodSpec::new("later", Kind::Wasm, 1)]);
}

#[test]
fn witness_leaves_the_virtual_ip_to_a_server_with_a_node() {
    let Some(mut lab) = start_site(2) else { return };
    let host = lab.router.attach("witness", 10, 3);
    let mut command = isolate_from_host(host.command(&lab.binary));
    command.args(["server", "--server-name", "witness", "--virtual-ip", &IP.to_string()]);
    command.args(["--join", "https://192.168.10.1:6443", "--token-file"]).arg(lab.dir().join("server-token"));
    command.arg("--data-dir").arg(lab.dir().join("witness"));
    let witness = start_and_wait(command, &lab.dir().join("witness.log"), "Coracle serves");

    // A leader that stops prefers the follower with the longest log, and then the newest.
    for attempt in 0.. {
        let leader = lab.poll(|| {
            let members = lab.coracle(0, &["member", "list"]);
            let leader = members.lines().skip(1).position(|member| member.contains("leader"));
            leader.filter(|_| !members.contains("learner") && !members.contains("unreachable")).ok_or(members)
        });
        if leader == 2 {
            break;
        }
        assert!(attempt < 10, "the witness does not become the leader");
        lab.stop_node(leader);
        lab.start_node(leader);
    }

    // Only the witness's controllers can have assigned this Service its IPs.
    expose(&lab, "later", SERVICE_PORT + 1);
    lab.reach(&lab.client, Protocol::Tcp, (IP, SERVICE_PORT + 1).into());
    lab.poll(|| request_api(&lab));
    assert_eq!(host.sh(&format!("ip address show to {IP}")), "");

    drop(witness);
    cut_power(&mut lab, 0);
    wait_until_only_holder(&lab, 1);
    reach_pod(&lab, "on-n2");
}

/// Starts two hosts, each with a Pod behind a LoadBalancer Service and an Ingress.
fn start_site(servers: usize) -> Option<Lab> {
    let mut lab = Lab::new(2)?;
    lab.servers = servers;
    lab.start(&["--virtual-ip", &IP.to_string()]);

    lab.start_pods(
        &[0, 1].map(|node| PodSpec::new(&format!("on-n{}", node + 1), Kind::Wasm, node).label("app", "web")),
    );
    expose(&lab, "web", SERVICE_PORT);
    lab.kubectl(&["create", "ingress", "web", "--class=coracle", &format!("--rule=web.test/*=web:{SERVICE_PORT}")]);
    for (protocol, port) in PATHS {
        lab.reach(&lab.client, protocol, (lab.node(1).ipv4, port).into());
    }
    reach_pod(&lab, "on-n2");
    Some(lab)
}

fn expose(lab: &Lab, name: &str, port: u16) {
    let ports = json!([{"port": port, "targetPort": PORTS[0]}]);
    let spec = json!({"type": "LoadBalancer", "selector": {"app": "web"}, "ports": ports});
    lab.apply(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}));
}

fn cut_power(lab: &mut Lab, node: usize) {
    lab.router.sh(&format!("ip link set dev {} nomaster", lab.node(node).name));
    lab.power_off(node);
}

fn holds_ip(lab: &Lab, node: usize) -> bool {
    !lab.node(node).sh(&format!("ip address show to {IP}")).is_empty()
}

fn wait_until_only_holder(lab: &Lab, node: usize) {
    lab.poll(|| {
        let holders: Vec<_> = (0..2).filter(|node| holds_ip(lab, *node)).collect();
        if holders == [node] { Ok(()) } else { Err(format!("the IP is on the nodes {holders:?}")) }
    });
}

/// Waits until the Service and the Ingress both lead from the virtual IP to `pod`.
fn reach_pod(lab: &Lab, pod: &str) {
    for (protocol, port) in PATHS {
        lab.poll(|| {
            let reply = lab.reach(&lab.client, protocol, (IP, port).into());
            if reply.name == pod { Ok(()) } else { Err(format!("{protocol:?} reaches {}", reply.name)) }
        });
    }
}
