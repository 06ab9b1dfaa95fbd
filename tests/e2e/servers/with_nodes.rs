//! Hosts that are both a server and a node: `coracle up --join`.

use std::path::PathBuf;

use nemesis::{
    cluster::{Cluster, STEP_TIMEOUT, server_port},
    machines::namespaces,
    process::Process,
};

use crate::{admin::Admin, cluster::guest};

const IMAGE: &str = "coracle.local/hello-http:v1";

#[tokio::test(flavor = "multi_thread")]
async fn pods_on_joined_servers_are_reachable_from_other_hosts() {
    if !namespaces::inside() {
        let test = "servers::with_nodes::pods_on_joined_servers_are_reachable_from_other_hosts";
        let status = namespaces::run_inside(["--exact", test, "--nocapture"]).expect("run unshare");
        return assert!(status.success(), "the re-executed test failed, see its output above: {status}");
    }

    let dir = tempfile::tempdir().expect("create directory");
    let binary = PathBuf::from(env!("CARGO_BIN_EXE_coracle"));
    let cluster = Cluster::new(dir.path(), vec![binary.clone()], 3, 0).expect("create simulated hosts");
    cluster.form(1).await.expect("start server");
    let token = cluster.token(&[0], "server").await.expect("get token");
    let admin = Admin::new(dir.path().join("s1.kubeconfig"), dir.path());

    let mut running = Vec::new();
    for (server, name) in [(1, "second"), (2, "third")] {
        let data = cluster.data(server);
        let guest = guest("hello-http.wasm");
        let [data, guest] = [&data, &guest].map(|path| path.to_str().expect("valid string"));
        let mut command = cluster.machines().at(server_port(server)).command(&binary);
        command
            .args(["up", "--node-name", name, "--data-dir", data, "--join", &cluster.url(0), "--token-file"])
            .arg(&token);

        let up = Process::start(command, &dir.path().join(name), "Coracle is up").expect("spawn process");
        up.ready_within(STEP_TIMEOUT).await.expect("process becomes ready");
        running.push(up);
        cluster.local(&["image", "import", guest, "--name", IMAGE, "--data-dir", data]).await.expect("import image");
        let overrides = format!(r#"{{"spec": {{"nodeName": "{name}"}}}}"#);
        admin.kubectl(&["run", name, "--image", IMAGE, "--port", "8080", "--overrides", &overrides]);
        admin.kubectl(&["wait", "--for", "condition=Ready", "pod", name, "--timeout=60s"]);
        let response = admin.kubectl(&["get", "--raw", &format!("/api/v1/namespaces/default/pods/{name}:8080/proxy/")]);
        assert!(response.starts_with("Hello"), "{response}");
    }

    let addresses = admin.kubectl(&["get", "pods", "-o", "jsonpath={.items[*].status.podIP}"]);
    assert!(addresses.split_once(' ').is_some_and(|(one, other)| one != other), "{addresses}");
    for up in running {
        up.terminate_within(STEP_TIMEOUT).await.expect("shut down cleanly");
    }
}
