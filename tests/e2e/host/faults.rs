//! Hosts that boot without Coracle or without an address, and hosts whose disk turns read-only.

use std::{net::SocketAddr, process::Command};

use serde_json::{Value, json};

use super::wait_for_output;
use crate::{
    cluster::Cluster,
    http,
    network::lab::{Connection, Kind, Lab, PORTS, PodSpec, Protocol},
    process::try_run,
    small_disk::SmallDisk,
};

const READONLY_MESSAGE: &str = ".status.conditions[?(@.type==\"ReadonlyFilesystem\")].message";

/// Starts a Pod on `node` behind a LoadBalancer Service, and returns its cluster IP address.
fn serve(lab: &Lab, node: usize) -> SocketAddr {
    lab.start_pods(&[PodSpec::new("web", Kind::Wasm, node)]);
    lab.kubectl(&["create", "service", "loadbalancer", "web", &format!("--tcp={}", PORTS[0])]);
    lab.reach(&lab.client, Protocol::Tcp, (lab.node(node).ipv4, PORTS[0]).into());
    SocketAddr::new(lab.cluster_ip("web"), PORTS[0])
}

#[test]
fn stopped_agent_stays_ready_until_its_host_loses_the_pod_network() {
    let Some(mut lab) = Lab::up(2, &["--node-monitor-grace-period=1h"]) else { return };
    let service = serve(&lab, 1);

    // n1 is a witness from now on, and probes n2 every second.
    lab.stop_node(1);
    lab.wait_for("jsonpath={.metadata.annotations.coracle\\.dev/suspected}", "node/n2");
    let waited = lab.try_kubectl(&["wait", "--for=condition=Ready=Unknown", "node/n2", "--timeout=4s"]);
    assert!(String::from_utf8_lossy(&waited.stderr).contains("timed out"), "{waited:?}");
    lab.reach(lab.node(0), Protocol::Tcp, service);

    // This is what a reboot leaves.
    lab.node(1).sh("echo 0 > /proc/sys/net/ipv4/ip_forward; ip -4 address flush to 10.0.0.0/8");
    lab.wait_for("condition=Ready=Unknown", "node/n2");
}

#[test]
fn pods_start_without_an_address_and_are_served_on_the_one_that_arrives() {
    let Some(mut lab) = Lab::up(1, &["--node-ip=192.168.10.1"]) else { return };
    let service = serve(&lab, 0);
    let pod_ip = lab.field("pod/web", ".status.podIP").parse().expect("valid IP");
    lab.power_off(0);
    lab.node(0).sh("ip -4 address flush dev eth0");

    lab.start_node(0);
    lab.reach(lab.node(0), Protocol::Tcp, service);
    // A connection to the Service may still go through the activator, which restarts with the new address.
    let pod = SocketAddr::new(pod_ip, PORTS[0]);
    lab.reach(lab.node(0), Protocol::Tcp, pod);
    let mut established = lab.node(0).enter(|| Connection::open(pod)).expect("connect");
    established.hello().expect("the Pod responds");

    lab.node(0).sh("ip address add 192.168.10.11/24 dev eth0");
    lab.reach(&lab.client, Protocol::Tcp, ([192, 168, 10, 11], PORTS[0]).into());
    wait_for_output(&lab, &["--server=https://192.168.10.11:6443", "get", "--raw", "/readyz"], "ok");
    established.hello().expect("the Pod has not restarted");
}

#[test]
fn node_leaves_the_address_of_a_bridge_when_its_uplink_gets_one() {
    let Some(mut lab) = Lab::new(1) else { return };
    lab.sets_listen_address = false;
    lab.start(&[]);
    lab.power_off(0);
    lab.node(0).sh("ip -4 address flush dev eth0");
    lab.node(0).sh("ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0");
    lab.start_node(0);

    lab.node(0).sh("ip address add 192.168.10.11/24 dev eth0; ip route replace default via 192.168.10.254");

    wait_for_output(&lab, &["get", "node/n1", "-o", "jsonpath={.status.addresses[0].address}"], "192.168.10.11");
}

#[test]
fn offline_node_serves_load_balancer_ports_on_its_new_address() {
    let Some(mut lab) = Lab::up(2, &[]) else { return };
    serve(&lab, 1);
    lab.power_off(0);

    lab.node(1).sh("ip -4 address flush dev eth0; ip address add 192.168.10.12/24 dev eth0");

    lab.reach(&lab.client, Protocol::Tcp, ([192, 168, 10, 12], PORTS[0]).into());
}

#[test]
fn read_only_node_is_tainted_and_its_stuck_pod_is_replaced() {
    test_support::require_root!();
    let scratch = tempfile::tempdir().expect("create directory");
    let _mount_namespace = SmallDisk::mount(scratch.path(), "size=1m");
    let Some(lab) = Lab::up(2, &[]) else { return };
    let root = lab.data(1).join("agent/kubelet");
    let on_root =
        |script: &str| try_run(Command::new("sh").args(["-ec", script]).arg(&root)).expect("change the mount");

    let mut spec = lab.pod_manifest(&PodSpec::new("web", Kind::Linux, 0))["spec"].take();
    spec["nodeName"] = Value::Null;
    spec["volumes"] = json!([{"name": "scratch", "emptyDir": {}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "scratch", "mountPath": "/scratch"}]);
    let labels = json!({"app": "web"});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}});
    lab.kubectl(&["cordon", "n1"]);

    on_root(r#"mount --bind "$0" "$0"; mount -o remount,bind,ro "$0""#);
    lab.apply(&json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec}));
    let taints = ["get", "node/n2", "-o", "jsonpath={.spec.taints[*].key}"];
    wait_for_output(&lab, &taints, "coracle.dev/readonly-filesystem");
    assert!(lab.field("node/n2", READONLY_MESSAGE).contains("Read-only file system"));
    lab.kubectl(&["uncordon", "n1"]);
    lab.wait_for("condition=Available", "deployment/web");

    on_root(r#"umount --lazy "$0""#);
    wait_for_output(&lab, &taints, "");
}

#[test]
fn wasm_pod_serves_its_first_request_on_a_read_only_disk() {
    test_support::require_root!();
    let scratch = tempfile::tempdir().expect("create directory");
    let _mount_namespace = SmallDisk::mount(scratch.path(), "size=1m");
    let cluster = Cluster::up();
    cluster.import("probe-http.wasm", "example.test/web:1");
    cluster.kubectl(&["run", "web", "--image=example.test/web:1", "--env=APP=web"]);
    cluster.wait_for("condition=Ready", "pod/web");
    let pod = SocketAddr::new(cluster.field("pod/web", ".status.podIP").parse().expect("valid IP"), 8080);
    let sandboxes = cluster.data().join("agent/runtime/sandboxes");
    let on_sandboxes =
        |script: &str| try_run(Command::new("sh").args(["-ec", script]).arg(&sandboxes)).expect("change the mount");

    on_sandboxes(r#"mkdir -p "$0"; mount --bind "$0" "$0"; mount -o remount,bind,ro "$0""#);

    assert_eq!(http::get_until_ok(pod, "/env/APP").0.body, "web");
    on_sandboxes(r#"umount --lazy "$0""#);
}
