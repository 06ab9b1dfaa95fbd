//! Hosts that share a node name, as devices flashed from one image do.

use std::{
    fs,
    net::SocketAddr,
    process::{Command, Stdio},
};

use rustix::process::Signal;
use test_support::Process;

use crate::{
    http,
    network::lab::Lab,
    process::{start_and_wait, wait_for_exit},
};

const IMAGE: &str = "coracle.local/probe-http:v1";

/// Returns a command that runs `role` on the host `node` with the data directory `dir`.
fn command(lab: &Lab, node: usize, role: &str, dir: &str, arguments: &[&str]) -> Command {
    let mut command = lab.coracle_command(node);
    command.current_dir(lab.dir()).args([role, "--data-dir", dir]).args(arguments);
    command
}

#[track_caller]
fn assert_names_the_flag(log: &str) {
    assert!(log.contains("is already running on another host") && log.contains("--node-name"), "{log}");
}

/// Starts all commands together, because each may wait for a Lease renewal, and asserts that they are rejected.
fn assert_rejected<const N: usize>(commands: [Command; N]) {
    let spawn = |mut command: Command| Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()));
    for mut process in commands.map(spawn) {
        assert_eq!(wait_for_exit(&mut process).expect("the host is rejected").code(), Some(1));
        assert_names_the_flag(&std::io::read_to_string(process.stderr.take().expect("piped")).expect("read stderr"));
    }
}

fn copy(lab: &Lab, from: &str, to: &str) {
    let copied = Command::new("cp").current_dir(lab.dir()).args(["-a", from, to]).status();
    assert!(copied.expect("run cp").success());
}

#[test]
fn second_host_with_the_name_of_a_running_node_is_rejected() {
    let Some(mut lab) = Lab::new(2) else { return };
    lab.start(&[]);
    lab.poll(|| {
        super::stdout_or_stderr(&lab.try_kubectl_with(&["get", "--raw", "/api/v1/nodes/n2/proxy/healthz"], ""))
    });
    fs::write(lab.dir().join("member-token"), lab.coracle(0, &["member", "add", "s2"])).expect("write token");
    copy(&lab, "n2/agent", "agent-copy");
    // The store is left out because it changes during the copy. It must not be opened anyway.
    fs::create_dir(lab.dir().join("up-copy")).expect("create directory");
    copy(&lab, "n1/agent", "up-copy/agent");
    let state = |lab: &Lab| {
        let nodes = "jsonpath={.items[*].status.addresses} {.items[*].metadata.labels} {.items[*].metadata.annotations.coracle\\.dev/claim}";
        lab.kubectl(&["get", "nodes", "-o", nodes])
    };
    let before = state(&lab);

    let url = format!("https://{}:6443", lab.node(0).ipv4);
    let join = |token, name| ["--join", url.as_str(), "--token-file", token, "--node-name", name];
    assert_rejected([
        command(&lab, 1, "agent", "fresh", &join("token", "n1")),
        command(&lab, 0, "agent", "agent-copy", &[]),
        command(&lab, 1, "up", "member", &[&join("member-token", "n1")[..], &["--server-name", "s2"]].concat()),
        command(&lab, 1, "up", "up-copy", &["--listen", "127.0.0.1:0"]),
    ]);

    assert_eq!(state(&lab), before);
    assert!(!lab.coracle(0, &["member", "list"]).contains("s2"), "the rejected host has become a member");
    assert!(!lab.dir().join("fresh/runtime").exists() && !lab.dir().join("up-copy/server").exists());

    // The advice works. The directory takes the place of `n2`'s, so that the lab cleans up after it.
    lab.power_off(1);
    fs::rename(lab.data_dir_flag(1), lab.dir().join("former")).expect("move directory");
    fs::rename(lab.dir().join("fresh"), lab.data_dir_flag(1)).expect("move directory");
    let renamed = command(&lab, 1, "agent", "n2/agent", &join("token", "renamed"));
    let _renamed = start_and_wait(renamed, &lab.log_path(1), "The agent runs");
    lab.wait_for("create", "node/renamed");
}

#[test]
fn clone_replaces_a_host_that_is_down_and_that_host_stops_its_pods_when_it_returns() {
    let Some(mut lab) = Lab::new(3) else { return };
    lab.start(&[]);
    lab.import("probe-http.wasm", IMAGE);
    lab.kubectl(&["run", "web", "--image", IMAGE, "--overrides", r#"{"spec": {"nodeName": "n2"}}"#]);
    lab.wait_for("condition=Ready", "pod/web");
    let pod = SocketAddr::new(lab.field("pod/web", ".status.podIP").parse().expect("valid IP"), 8080);
    let get = |lab: &Lab, node| lab.node(node).enter(|| http::get(pod, "/")).map_err(|error| error.to_string());
    lab.poll(|| get(&lab, 1));

    lab.power_off(2);
    fs::rename(lab.data_dir_flag(2), lab.dir().join("former")).expect("move directory");
    lab.signal_node(1, Signal::STOP);
    copy(&lab, "n2/agent", "n3/agent");
    let clone = command(&lab, 2, "agent", "n3/agent", &[]);
    let _clone = start_and_wait(clone, &lab.log_path(2), "The agent runs");
    let clone_ip = lab.node(2).ipv4.to_string();
    let has_clone_ip = format!("jsonpath={{.status.addresses[0].address}}={clone_ip}");
    lab.wait_for(&has_clone_ip, "node/n2");

    lab.signal_node(1, Signal::CONT);
    assert_eq!(lab.wait_for_exit(1).code(), Some(1));
    assert_names_the_flag(&fs::read_to_string(lab.log_path(1)).expect("read log"));
    assert!(get(&lab, 1).is_err(), "the replaced host still runs the Pod");
    lab.wait_for(&has_clone_ip, "node/n2");
    lab.poll(|| get(&lab, 2));
}
