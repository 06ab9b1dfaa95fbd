//! The virtual IP, as a client on the servers' segment sees it.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use rustix::process::Signal;
use serde_json::json;

use super::lab::{Kind, Lab, PORTS, PodSpec, Protocol};
use crate::{admin::kubectl_path, process::try_run};

const IPV4: &str = "192.168.10.50";
const IPV6: &str = "fd00:10::50";

#[test]
fn virtual_ip_leaves_a_partitioned_paused_or_killed_server() {
    let Some(mut lab) = Lab::on_segments(&[10, 10, 10]) else { return };
    lab.servers = 3;
    lab.start(&["--virtual-ip", IPV4]);
    lab.poll(|| {
        let members = lab.coracle(0, &["member", "list"]);
        if members.contains("learner") { Err(members) } else { Ok(()) }
    });

    // The host keeps its carrier and the IP, until it reaches the new leader.
    let partitioned = wait_for_holder(&lab, IPV4, None);
    let port = &lab.node(partitioned).name;
    lab.router.sh(&format!("ip link set dev {port} nomaster"));
    lab.poll(|| {
        let has_moved = holders(&lab, IPV4).into_iter().any(|holder| holder != partitioned);
        if has_moved { request_api(&lab) } else { Err("the IP has not moved".to_owned()) }
    });
    lab.router.sh(&format!("ip link set dev {port} master segment10"));
    let paused = wait_for_holder(&lab, IPV4, None);

    lab.signal_node(paused, Signal::STOP);
    let killed = wait_for_holder(&lab, IPV4, Some(paused));
    lab.signal_node(paused, Signal::CONT);

    lab.kill_node(killed);
    wait_for_holder(&lab, IPV4, Some(killed));

    for node in 0..lab.servers {
        let log = fs::read_to_string(lab.log_path(node)).expect("read log");
        assert!(!log.contains("address has changed; restarting"), "{log}");
    }
}

#[test]
fn virtual_ip_serves_load_balancers_and_ingresses() {
    let Some(lab) = Lab::up(1, &["--virtual-ip", IPV4]) else { return };
    let _pods = lab.start_pods(&[PodSpec::new("web", Kind::Wasm, 0)]);
    let ports = json!([{"port": 81, "targetPort": PORTS[0]}]);
    let spec = json!({"type": "LoadBalancer", "selector": {"app": "web"}, "ports": ports});
    lab.apply(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec}).to_string());
    lab.kubectl(&["create", "ingress", "web", "--class=coracle", "--rule=web.test/*=web:81"]);

    for object in ["service/web", "ingress/web"] {
        lab.poll(|| {
            let ips = lab.field(object, ".status.loadBalancer.ingress[*].ip");
            if ips == format!("{IPV4} {}", lab.node(0).ipv4) { Ok(()) } else { Err(format!("{object} has {ips:?}")) }
        });
    }

    let address = |port| SocketAddr::new(IPV4.parse().expect("valid IP"), port);
    lab.reach(&lab.client, Protocol::Tcp, address(81));
    lab.poll(|| {
        let connected = lab.client.enter(|| TcpStream::connect_timeout(&address(80), Duration::from_secs(1)));
        connected.map(drop).map_err(|error| error.to_string())
    });
}

#[test]
fn server_is_ready_only_once_the_virtual_ip_has_a_holder() {
    let Some(mut lab) = Lab::new(1) else { return };
    lab.node_flags = vec!["--virtual-ip".to_owned(), IPV4.to_owned()];
    lab.start_node(0);

    assert_eq!(holders(&lab, IPV4), [0], "{}", lab.last_logs());
    request_api(&lab).expect("the first request succeeds");
}

#[test]
fn reload_does_not_release_the_virtual_ip() {
    let Some(lab) = Lab::up(1, &["--virtual-ip", IPV4]) else { return };
    wait_for_holder(&lab, IPV4, None);

    lab.signal_node(0, Signal::HUP);

    // The log from the signal until the next process leads. A process that stalls after that lets the IP lapse.
    let reload = lab.poll(|| {
        let log = fs::read_to_string(lab.log_path(0)).expect("read log");
        let reload = log.split_once("reloading").and_then(|(_, rest)| rest.split_once("became the leader"));
        reload.map(|(reload, _)| reload.to_owned()).ok_or("the reload has not ended".to_owned())
    });
    assert!(!reload.contains("released the virtual IP"), "{}", lab.last_logs());
    wait_for_holder(&lab, IPV4, None);
}

#[test]
fn ipv6_virtual_ip_serves_the_api_until_a_clean_stop() {
    let Some(mut lab) = Lab::up(1, &["--virtual-ip", IPV6]) else { return };
    let server = lab.kubectl(&["config", "view", "-o", "jsonpath={.clusters[0].cluster.server}"]);
    assert_eq!(server, format!("https://[{IPV6}]:6443"));
    wait_for_holder(&lab, IPV6, None);

    lab.stop_node(0);
    assert!(holders(&lab, IPV6).is_empty());
}

#[test]
fn unusable_virtual_ip_is_rejected() {
    let Some(lab) = Lab::new(1) else { return };
    for (ip, expected) in [
        ("192.168.20.50", "not in the subnet"),
        ("192.168.10.1", "must differ from --listen"),
        ("fd00:10::1", "this host's own address on eth0"),
        ("10.96.0.50", "the cluster's CIDR 10.96.0.0/16"),
    ] {
        let flags = ["--service-cidr", "10.96.0.0/16", "--virtual-ip", ip];
        let output = lab.node_command(0).args(flags).output().expect("run coracle");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains(expected), "{ip}: {stderr}");
    }
}

fn holders(lab: &Lab, ip: &str) -> Vec<usize> {
    (0..lab.servers).filter(|node| !lab.node(*node).sh(&format!("ip address show to {ip}")).is_empty()).collect()
}

/// Waits until exactly one server has `ip`, which is not `failed`, and the admin kubeconfig works on the client.
fn wait_for_holder(lab: &Lab, ip: &str, failed: Option<usize>) -> usize {
    lab.poll(|| {
        let holder = match holders(lab, ip).as_slice() {
            &[holder] if Some(holder) != failed => holder,
            holders => return Err(format!("{ip} is on the servers {holders:?}")),
        };
        request_api(lab).map(|()| holder)
    })
}

/// Uses the admin kubeconfig on the client.
pub(super) fn request_api(lab: &Lab) -> Result<(), String> {
    let mut kubectl = lab.client.command(kubectl_path());
    kubectl.env("HOME", lab.dir()).env("KUBECONFIG", lab.data(0).join("admin.kubeconfig"));
    kubectl.args(["get", "--raw", "/api/v1/namespaces/default", "--request-timeout=5s"]);
    try_run(&mut kubectl).map(drop)
}
