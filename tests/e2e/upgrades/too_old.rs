//! The real binary of a release before 0.2.0 is rejected with advice, and its data opens once every host has this build.

use std::{
    fs::{self, File},
    net::SocketAddr,
    process::Stdio,
};

use test_support::Process;

use super::{
    binary_in,
    earlier_release::{assert_data, write_data},
    release, start_with, upgrade,
};
use crate::{
    host_resources::kill_pods,
    http,
    network::lab::{Lab, has_condition},
};

const VARIABLE: &str = "CORACLE_TOO_OLD_BINARY";
const CURRENT: &str = env!("CARGO_BIN_EXE_coracle");
const ADVICE: &str = "is older than Coracle 0.2.0";

#[test]
fn old_agent_runtime_and_api_server_are_rejected() {
    let Some(old) = binary_in(VARIABLE) else { return };
    let Some(mut lab) = start_with(1, 1, |lab| lab.binary.clone_from(&old)) else { return };
    write_data(&lab);
    let pod = SocketAddr::new(lab.field("pod/web-2", ".status.podIP").parse().expect("an IP"), 8080);

    // The old updater checks the new binary before it stops anything.
    let package = release(&lab, "90.0.0", "release", "");
    let output = upgrade(&lab, &package, &[]).expect_err("the upgrade stops");
    assert!(output.contains(&format!("the running server {ADVICE}")), "{output}");

    // A stopped agent leaves its runtime running.
    lab.stop_node(1);
    lab.binary = CURRENT.into();
    let mut agent = spawn(&lab, 1);
    wait_for_log(&lab, 1, &format!("the running container runtime {ADVICE}"));
    assert!(!agent.wait().expect("the agent exits").success());
    lab.node(1).enter(|| http::get_until_ok(pod, "/"));

    kill_pods(&lab.data(1), 0);
    let agent = spawn(&lab, 1);
    wait_for_log(&lab, 1, &format!("the API server {ADVICE}"));
    drop(agent);
    kill_pods(&lab.data(1), 0);

    lab.power_off(0);
    lab.start_node(0);
    lab.binary = old;
    lab.start_node(1);
    wait_for_log(&lab, 1, &format!("node n2 {ADVICE}"));
    lab.wait_for("condition=Ready=Unknown", "node/n2");

    lab.power_off(1);
    lab.binary = CURRENT.into();
    lab.start_node(1);
    lab.wait_for("condition=Ready", "node/n2");
    lab.wait_for("condition=Ready", "pod/web-2");
    assert_data(&lab, 0);
}

#[test]
fn old_and_new_servers_reject_each_other_and_lose_no_write() {
    let Some(old) = binary_in(VARIABLE) else { return };
    let Some(mut lab) = start_with(3, 0, |lab| lab.binary = old) else { return };
    write_data(&lab);
    lab.binary = CURRENT.into();

    // The old servers keep their quorum.
    lab.power_off(0);
    let _first = spawn(&lab, 0);
    wait_for_log(&lab, 0, ADVICE);
    let old_server = format!("--server=https://{}:6443", lab.node(1).ipv4);
    let config_map = r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "meanwhile"}}"#;
    // They may still have to elect a leader.
    lab.poll(|| {
        let output = lab.try_kubectl_with(&["apply", "-f", "-", &old_server], config_map);
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
    });

    // The quorum moves to the new servers.
    lab.power_off(1);
    lab.start_node(1);
    wait_for_log(&lab, 2, &format!("server 3 {ADVICE}"));

    lab.power_off(2);
    lab.start_node(2);
    lab.poll(|| {
        let node = lab.get(&["node/n3"]);
        let version = node["status"]["nodeInfo"]["kubeletVersion"].as_str().unwrap_or_default();
        let is_upgraded = version.ends_with(env!("CARGO_PKG_VERSION"));
        if is_upgraded && has_condition(&node, "Ready") { Ok(()) } else { Err(node.to_string()) }
    });
    lab.get(&["configmap/meanwhile"]);
    (0..3).for_each(|node| assert_data(&lab, node));
}

/// Starts a node without waiting for it.
fn spawn(lab: &Lab, node: usize) -> Process {
    let log = File::options().append(true).open(lab.log_path(node)).expect("open log");
    Process::spawn(lab.node_command(node).stdout(Stdio::null()).stderr(log))
}

fn wait_for_log(lab: &Lab, node: usize, text: &str) {
    lab.poll(|| {
        let log = fs::read_to_string(lab.log_path(node)).expect("read log");
        if log.contains(text) { Ok(()) } else { Err(format!("the log of node {node} lacks {text:?}")) }
    });
}
