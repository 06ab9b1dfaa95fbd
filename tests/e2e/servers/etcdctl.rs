//! The etcd API of a real cluster, tested with `etcdctl`.

use std::{process::Command, thread, time::Duration};

use serde_json::Value;

use super::Servers;
use crate::ports::free_port;

/// Longer than the renewal interval of any Kubernetes Lease.
const IDLE: Duration = Duration::from_secs(11);

/// Servers with the etcd API enabled.
struct EtcdCluster {
    servers: Servers,
    ports: Vec<u16>,
}

impl EtcdCluster {
    /// Starts `count` servers. If `count` is even, the last one remains a learner.
    fn form(count: usize) -> Self {
        let mut servers = Servers::form(0);
        let ports = (0..count).map(|_| free_port()).collect::<Vec<_>>();
        for (server, port) in ports.iter().enumerate() {
            let token = (server > 0).then(|| servers.token("server"));
            servers.allocate();
            let mut command = servers.command(server, token.as_deref());
            command.args(["--etcd-listen", &format!("127.0.0.1:{port}")]);
            servers.start_command(server, command);
            if server.is_multiple_of(2) {
                servers.wait_for_members("all members are voters", |members| {
                    members.get(server).is_some_and(|last| last["voter"] == true)
                });
            }
        }

        Self { servers, ports }
    }

    /// Runs `etcdctl` against all servers with the first server's client certificate.
    fn etcdctl(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(test_support::tool("etcdctl"));
        let endpoints: Vec<_> = self.ports.iter().map(|port| format!("https://127.0.0.1:{port}")).collect();
        command.args(["--endpoints", &endpoints.join(",")]);
        for (flag, file) in [("--cacert", "ca.crt"), ("--cert", "client.crt"), ("--key", "client.key")] {
            command.arg(flag).arg(self.servers.data(0).join("etcd").join(file));
        }
        let output = command.args(arguments).output().expect("run etcdctl");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// Runs `etcdctl endpoint SUBCOMMAND` and returns the number at the JSON `pointer` in each server's response.
    fn endpoint_values(&self, subcommand: &str, pointer: &str) -> Result<Vec<u64>, String> {
        let responses: Vec<Value> =
            serde_json::from_str(&self.etcdctl(&["endpoint", subcommand, "-w", "json"])?).expect("valid JSON");
        assert_eq!(responses.len(), self.ports.len());
        Ok(responses
            .iter()
            .map(|response| response.pointer(pointer).and_then(Value::as_u64).expect("valid number"))
            .collect())
    }
}

#[test]
fn kubernetes_keys_are_read_only_and_other_keys_are_writable() {
    let cluster = EtcdCluster::form(1);
    let keys = cluster.etcdctl(&["get", "--prefix", "--keys-only", "/registry/core/namespaces/"]).expect("list keys");
    assert!(keys.contains("/registry/core/namespaces/default\n"), "{keys}");
    let error =
        cluster.etcdctl(&["del", "/registry/core/namespaces/default"]).expect_err("Kubernetes keys are read-only");
    assert!(error.contains("PermissionDenied"), "{error}");
    let error = cluster.etcdctl(&["put", "/coracle/keyvalue/x", "y"]).expect_err("guests' keys are read-only");
    assert!(error.contains("PermissionDenied"), "{error}");
    cluster.etcdctl(&["put", "mine", "yours"]).expect("put key");
    assert_eq!(cluster.etcdctl(&["get", "--print-value-only", "mine"]).expect("get key"), "yours\n");
    let members = cluster.etcdctl(&["member", "list"]).expect("list members");
    assert!(members.contains("started, s0"), "{members}");
}

#[test]
fn leader_transfer_and_membership_changes_follow_cluster_rules() {
    let mut cluster = EtcdCluster::form(4);
    // Drop the learner from the endpoints, because it is removed below.
    cluster.ports.pop();

    let servers = &cluster.servers;
    let assert_rejected = |arguments: &[&str], reason: &str| {
        servers.poll(|| match cluster.etcdctl(arguments).expect_err("the request must be rejected") {
            message if message.contains(reason) => Ok(()),
            message => Err(message),
        });
    };
    assert_rejected(&["member", "promote", "4"], "an even number");
    assert_rejected(&["member", "promote", "2"], "can only promote a learner");
    assert_rejected(&["member", "remove", "9"], "member not found");
    assert_rejected(&["move-leader", "4"], "is a learner");

    servers.poll(|| cluster.etcdctl(&["move-leader", "3"]));
    servers.wait_for_members("the third server is the leader", |members| {
        members.get(2).is_some_and(|third| third["leader"] == true)
    });
    servers.poll(|| cluster.etcdctl(&["member", "remove", "4"]));
    servers.wait_for_members("three members remain", |members| members.len() == 3);
}

#[test]
fn idle_cluster_writes_nothing_and_replicas_have_equal_hashes() {
    let cluster = EtcdCluster::form(3);
    cluster.servers.retry_kubectl(0, &["get", "serviceaccount", "default"]);
    cluster.servers.poll(|| {
        let before = cluster.endpoint_values("status", "/Status/raftIndex")?;
        // The absence of writes can only be observed over a period of time.
        thread::sleep(IDLE);
        let after = cluster.endpoint_values("status", "/Status/raftIndex")?;
        if before == after { Ok(()) } else { Err(format!("the logs grew from {before:?} to {after:?}")) }
    });
    let hashes = cluster.endpoint_values("hashkv", "/HashKV/hash").expect("get hashes");
    assert_eq!(hashes, [hashes[0]; 3]);
}
