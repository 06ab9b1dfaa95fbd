//! Streams through the API server end when their node is dead, and not when it is slow.

use std::{
    fs::{self, File},
    io::Write,
    process::Stdio,
};

use serde_json::json;
use test_support::Process;

use super::lab::{Kind, Lab, PodSpec};

/// A running kubectl with an open stdin. Dropping it kills the process.
struct Stream {
    command: &'static str,
    kubectl: Process,
}

impl Stream {
    /// Runs the kubectl `command` and waits for its first output.
    fn open(lab: &Lab, command: &'static str) -> Self {
        let arguments = Vec::from_iter(command.split(' '));
        let path = lab.dir().join(format!("{}.out", arguments[0]));
        let stdout = File::create(&path).expect("create file");
        let kubectl = Process::spawn(lab.kubectl_command(&arguments).stdin(Stdio::piped()).stdout(stdout));

        lab.poll(|| {
            let output = fs::read(&path).expect("read file");
            if output.is_empty() { Err(format!("`{command}` has no output")) } else { Ok(()) }
        });
        Self { command, kubectl }
    }

    fn has_ended(&mut self) -> bool {
        self.kubectl.try_wait().expect("check process").is_some()
    }
}

/// Starts the Pod `ticker`, which logs a line every second.
fn start_ticker(lab: &Lab, node: usize) {
    let mut pod = lab.pod_manifest(&PodSpec::new("ticker", Kind::Linux, node));
    pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", "while echo tick; do sleep 1; done"]);
    lab.apply(&pod.to_string());
    lab.wait_for("condition=Ready", "pod/ticker");
}

#[test]
fn streams_end_when_their_node_stops_responding() {
    let Some(lab) = Lab::up(2, &[]) else { return };
    start_ticker(&lab, 1);
    let commands = [
        "exec -i ticker -- cat /proc/version -",
        "attach ticker",
        "logs -f ticker",
        "port-forward ticker :8080",
        "get --raw /api/v1/nodes/n2/proxy/containerLogs/default/ticker/peer?follow=true",
    ];
    let mut streams = commands.map(|command| Stream::open(&lab, command));
    for stream in &mut streams {
        assert!(!stream.has_ended(), "`{}` ended early", stream.command);
    }

    // Killing the node's processes would make its kernel close the connections.
    lab.router.sh("ip link set n2 nomaster");
    // Unacknowledged data suspends TCP keepalive.
    streams[0].kubectl.stdin.as_mut().expect("stdin is piped").write_all(b"input\n").expect("write data");

    for stream in &mut streams {
        lab.poll(|| if stream.has_ended() { Ok(()) } else { Err(format!("`{}` hangs", stream.command)) });
    }
}

#[test]
fn stream_survives_a_reader_that_pauses_for_longer_than_the_timeout() {
    // More than the buffers on the way hold, so that the kubelet's receive window closes.
    const INPUT_BYTES: usize = 16 << 20;
    let Some(lab) = Lab::up(1, &[]) else { return };
    start_ticker(&lab, 0);

    let exec = ["exec", "-i", "ticker", "--", "sh", "-c", "sleep 15; wc -c"];
    let output = lab.try_kubectl_with(&exec, &"x".repeat(INPUT_BYTES));

    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), INPUT_BYTES.to_string(), "{output:?}");
}
