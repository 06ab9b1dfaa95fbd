//! A cluster of real servers as etcd's own client sees it.

use std::{process::Command, thread, time::Duration};

use serde_json::Value;

use super::Servers;
use crate::{
    cluster::{root, start_and_wait},
    sharing::free_port,
};

/// Longer than Kubernetes waits between two renewals of any of its leases.
const IDLE: Duration = Duration::from_secs(11);

/// Servers that all serve etcd's API.
struct WithEtcd {
    servers: Servers,
    ports: Vec<u16>,
}

impl WithEtcd {
    /// A cluster of `count` servers, of which the last only learns where that is even.
    fn form(count: usize) -> Self {
        let (mut servers, ports) = (Servers::form(0), (0..count).map(|_| free_port()).collect::<Vec<_>>());
        for (server, port) in ports.iter().enumerate() {
            let token = (server > 0).then(|| servers.token("server"));
            servers.ports.push(free_port());
            let mut command = servers.command(server, token.as_deref());
            command.args(["--etcd-listen", &format!("127.0.0.1:{port}")]);
            servers.processes.push(Some(start_and_wait(command, &servers.log(server), "Coracle serves")));
            if server.is_multiple_of(2) {
                servers.until("all vote", |members| members.get(server).is_some_and(|last| last["voter"] == true));
            }
        }
        Self { servers, ports }
    }

    /// Asks all servers, with the certificate that the first one wrote.
    fn etcdctl(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(root().join(".tools/bin/etcdctl"));
        let endpoints: Vec<_> = self.ports.iter().map(|port| format!("https://127.0.0.1:{port}")).collect();
        command.args(["--endpoints", &endpoints.join(",")]);
        for (flag, file) in [("--cacert", "ca.crt"), ("--cert", "client.crt"), ("--key", "client.key")] {
            command.arg(flag).arg(self.servers.data(0).join("etcd").join(file));
        }
        let output = command.args(arguments).output().expect("etcdctl runs");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// The number at `pointer` in what each server answers to `etcdctl endpoint VERB`.
    fn of_each(&self, verb: &str, pointer: &str) -> Result<Vec<u64>, String> {
        let answers: Vec<Value> =
            serde_json::from_str(&self.etcdctl(&["endpoint", verb, "-w", "json"])?).expect("JSON");
        assert_eq!(answers.len(), self.ports.len());
        Ok(answers.iter().map(|answer| answer.pointer(pointer).and_then(Value::as_u64).expect("a number")).collect())
    }
}

#[test]
fn it_reads_the_cluster_and_writes_beside_it() {
    let cluster = WithEtcd::form(1);
    let keys = cluster.etcdctl(&["get", "--prefix", "--keys-only", "/registry/core/namespaces/"]).expect("it reads");
    assert!(keys.contains("/registry/core/namespaces/default\n"), "{keys}");
    let error = cluster.etcdctl(&["del", "/registry/core/namespaces/default"]).expect_err("the API server's");
    assert!(error.contains("PermissionDenied"), "{error}");
    cluster.etcdctl(&["put", "mine", "yours"]).expect("it writes");
    assert_eq!(cluster.etcdctl(&["get", "--print-value-only", "mine"]).expect("it reads"), "yours\n");
    let members = cluster.etcdctl(&["member", "list"]).expect("it tells");
    assert!(members.contains("started, s0"), "{members}");
}

#[test]
fn it_moves_the_lead_and_changes_the_members_by_the_rules_of_the_cluster() {
    let mut cluster = WithEtcd::form(4);
    // The one that learns is to be removed, and is not asked.
    cluster.ports.pop();
    let servers = &cluster.servers;
    let refused = |arguments: &[&str], reason: &str| {
        servers.wait(|| match cluster.etcdctl(arguments).expect_err("refused") {
            why if why.contains(reason) => Ok(()),
            why => Err(why),
        });
    };
    refused(&["member", "promote", "4"], "an even number");
    refused(&["member", "promote", "2"], "can only promote a learner");
    refused(&["member", "remove", "9"], "member not found");
    refused(&["move-leader", "4"], "is a learner");

    servers.wait(|| cluster.etcdctl(&["move-leader", "3"]));
    servers.until("the third leads", |members| members.get(2).is_some_and(|third| third["leader"] == true));
    servers.wait(|| cluster.etcdctl(&["member", "remove", "4"]));
    servers.until("three are left", |members| members.len() == 3);
}

#[test]
fn an_idle_cluster_writes_nothing_and_all_its_copies_have_one_hash() {
    let cluster = WithEtcd::form(3);
    cluster.servers.eventually(0, &["get", "serviceaccount", "default"]);
    cluster.servers.wait(|| {
        let before = cluster.of_each("status", "/Status/raftIndex")?;
        // There is no event for that nothing happens.
        thread::sleep(IDLE);
        let after = cluster.of_each("status", "/Status/raftIndex")?;
        if before == after { Ok(()) } else { Err(format!("the logs grew from {before:?} to {after:?}")) }
    });
    let hashes = cluster.of_each("hashkv", "/HashKV/hash").expect("all tell");
    assert_eq!(hashes, [hashes[0]; 3]);
}
