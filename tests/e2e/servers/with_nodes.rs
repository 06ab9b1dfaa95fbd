//! Machines that are server and node at once: `coracle up --join`.

use std::{path::PathBuf, process::Command};

use nemesis::{
    cluster::{Cluster, PATIENCE, server_port},
    machines::namespaces,
    process::Process,
};

use crate::cluster::{guest, kubectl_path};

const IMAGE: &str = "coracle.local/hello-http:v1";

#[tokio::test(flavor = "multi_thread")]
async fn their_pods_are_reached_from_other_machines() {
    if !namespaces::inside() {
        let test = "servers::with_nodes::their_pods_are_reached_from_other_machines";
        let status = namespaces::run_inside(["--exact", test, "--nocapture"]).expect("unshare runs");
        return assert!(status.success(), "it failed inside, see above: {status}");
    }
    let (folder, binary) = (tempfile::tempdir().expect("a folder"), PathBuf::from(env!("CARGO_BIN_EXE_coracle")));
    let cluster = Cluster::new(folder.path(), vec![binary.clone()], 3, 0).expect("machines");
    cluster.form(1).await.expect("a server");
    let token = cluster.token(&[0], "server").await.expect("a token");
    let kubectl = |arguments: &[&str]| {
        let mut command = Command::new(kubectl_path());
        command.arg("--kubeconfig").arg(folder.path().join("s1.kubeconfig")).env("HOME", folder.path());
        let output = command.args(arguments).output().expect("kubectl runs");
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let mut running = Vec::new();
    for (server, name) in [(1, "second"), (2, "third")] {
        let (data, guest) = (cluster.data(server), guest("hello-http.wasm"));
        let [data, guest] = [&data, &guest].map(|path| path.to_str().expect("text"));
        let mut command = cluster.machines().at(server_port(server)).command(&binary);
        command
            .args(["up", "--node-name", name, "--data-dir", data, "--join", &cluster.url(0), "--token-file"])
            .arg(&token);
        let up = Process::start(command, &folder.path().join(name), "Coracle is up").expect("it starts");
        up.ready_within(PATIENCE).await.expect("it runs");
        running.push(up);
        cluster.local(&["image", "import", guest, "--name", IMAGE, "--data-dir", data]).await.expect("imported");
        let there = format!(r#"{{"spec": {{"nodeName": "{name}"}}}}"#);
        kubectl(&["run", name, "--image", IMAGE, "--port", "8080", "--overrides", &there]);
        kubectl(&["wait", "--for", "condition=Ready", "pod", name, "--timeout=60s"]);
        let answer = kubectl(&["get", "--raw", &format!("/api/v1/namespaces/default/pods/{name}:8080/proxy/")]);
        assert!(answer.starts_with("Hello"), "{answer}");
    }
    let addresses = kubectl(&["get", "pods", "-o", "jsonpath={.items[*].status.podIP}"]);
    assert!(addresses.split_once(' ').is_some_and(|(one, other)| one != other), "{addresses}");
    for up in running {
        up.end_within(PATIENCE).await.expect("it ends in peace");
    }
}
