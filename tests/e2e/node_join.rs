//! Joining nodes to a cluster with a join token.

use std::{fs, path::PathBuf, process::Command};

use crate::{
    cluster::{Cluster, coracle},
    smoke::demo,
};

/// Creates a join token, writes it to the file `name` and returns the path.
fn token(cluster: &Cluster, name: &str, arguments: &[&str]) -> PathBuf {
    let mut command = coracle();
    command.args(["token", "create"]).args(arguments).arg("--data-dir").arg(cluster.data());
    let output = command.output().expect("run command");
    let text = String::from_utf8(output.stdout).expect("valid string");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(text.starts_with("coracle1.") && text.lines().count() == 1, "expected only the token: {text:?}");
    let path = cluster.data().join(name);
    fs::write(&path, text).expect("write data");
    path
}

/// Runs an agent that must fail to join, and returns its stderr.
fn join_error(cluster: &Cluster, arguments: &[&str]) -> String {
    let command = cluster.agent_command();
    // An agent that joins or keeps retrying would never exit.
    let mut bounded = Command::new("timeout");
    bounded.arg("30").arg(command.get_program()).args(command.get_args()).args(arguments);
    let output = bounded.output().expect("run command");
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {error}");
    assert_eq!(cluster.kubectl(&["get", "nodes", "-o", "name"]), "", "no node must have joined");
    error
}

#[test]
fn node_joins_with_token_and_restarts_without_it() {
    let mut cluster = Cluster::server();
    let file = token(&cluster, "token", &["--role", "agent", "--description", "rack 7"]);
    let mut command = cluster.agent_command();
    command.args(["--node-name", "node", "--join", &cluster.url(), "--token-file"]).arg(&file);
    cluster.run_agent(command);
    cluster.wait_until_ready();
    cluster.wait_for("condition=Ready", "node/node");
    cluster.import("hello-http.wasm", "coracle.local/hello-http:v1");
    cluster.apply(&demo());
    cluster.wait_for("condition=Available", "deployment/hello-http");

    // Pod IPs come from the CIDR that the cluster assigned to the node.
    let (cidr, pod) = (
        cluster.field("node/node", ".spec.podCIDR"),
        cluster.kubectl(&["get", "pods", "-o", "jsonpath={.items[0].status.podIP}"]),
    );
    let network = |address: &str| address.split('.').take(2).collect::<Vec<_>>().join(".");
    assert_eq!(network(&cidr), network(&pod), "{pod} must be in {cidr}");

    // The API server trusts the kubelet's serving certificate.
    cluster.kubectl(&["logs", "deployment/hello-http"]);
    let requests = cluster.kubectl(&["get", "csr", "-o", "jsonpath={.items[*].spec.username}"]);
    assert!(requests.contains("system:bootstrap:") && requests.contains("system:node:node"), "{requests}");

    let listed = coracle().args(["token", "list", "-o", "json", "--data-dir"]).arg(cluster.data()).output();
    let listed: serde_json::Value = serde_json::from_slice(&listed.expect("run command").stdout).expect("valid JSON");
    assert_eq!((&listed[0]["role"], &listed[0]["description"]), (&"agent".into(), &"rack 7".into()));

    let id = listed[0]["id"].as_str().expect("an ID");
    let secret = cluster.kubectl(&["get", "secret", "-n", "kube-system", &format!("coracle-token-{id}"), "-o", "json"]);
    let text = fs::read_to_string(&file).expect("read token file");
    assert!(!secret.contains(text.split('.').nth(2).expect("token has a secret")), "the secret must not be stored");
    let deleted = coracle().args(["token", "delete", id, "--data-dir"]).arg(cluster.data()).output();
    assert!(deleted.expect("run command").status.success());
    fs::remove_file(file).expect("remove file");

    cluster.kill_agent();
    cluster.kill();
    cluster.start();
    cluster.run_agent(cluster.agent_command());
    // The restarted agent has adopted the Pods, so it can terminate and replace them.
    cluster.kubectl(&["delete", "pod", "--all", "--wait=true", "--timeout=60s"]);
    cluster.wait_for("condition=Available", "deployment/hello-http");
}

#[test]
fn rejected_join_reports_the_cause() {
    let (cluster, other) = (Cluster::server(), Cluster::server());
    let url = cluster.url();
    let join_error_with =
        |file: &PathBuf| join_error(&cluster, &["--join", &url, "--token-file", file.to_str().expect("valid path")]);
    let good = token(&cluster, "good", &["--role", "agent"]);
    let parts: Vec<String> =
        fs::read_to_string(&good).expect("read token file").trim().split('.').map(str::to_owned).collect();

    let wrong = cluster.data().join("wrong");
    fs::write(&wrong, format!("{}.{}.{}.{}", parts[0], parts[1], "a".repeat(32), parts[3])).expect("write data");
    let error = join_error(&cluster, &["--token-file", wrong.to_str().expect("valid path")]);
    assert!(error.contains("--join"), "{error}");

    let foreign = token(&other, "strange", &["--role", "agent"]);
    let server = token(&cluster, "for-servers", &["--role", "server"]);
    let garbage = cluster.data().join("garbage");
    fs::write(&garbage, "Bearer x").expect("write data");

    let short = token(&cluster, "short", &["--role", "agent", "--ttl", "1s"]);
    let id = &fs::read_to_string(&short).expect("read token file")[9..15];
    cluster.kubectl(&[
        "wait",
        "--for=delete",
        &format!("secret/coracle-token-{id}"),
        "-n",
        "kube-system",
        "--timeout=60s",
    ]);

    for (file, expected) in [
        (&wrong, "rejected the token"),
        (&foreign, "is not a server of the token's cluster"),
        (&server, "is not an agent token"),
        (&garbage, "invalid join token"),
        (&short, "rejected the token"),
    ] {
        let error = join_error_with(file);
        assert!(error.contains(expected), "{expected:?} is not in {error:?}");
    }

    // Deleting a token revokes it.
    let deleted = coracle().args(["token", "delete", &parts[1], "--data-dir"]).arg(cluster.data()).output();
    assert!(deleted.expect("run command").status.success());
    assert!(join_error_with(&good).contains("rejected the token"));

    let again = coracle().args(["token", "delete", &parts[1], "--data-dir"]).arg(cluster.data()).output();
    assert!(
        String::from_utf8_lossy(&again.expect("run command").stderr).contains("not found; run `coracle token list`")
    );

    // The server logs the cause that it withholds from the client.
    let log = fs::read_to_string(cluster.data().join("coracle.log")).expect("open log");
    for expected in ["incorrect token secret", "it was deleted"] {
        assert!(log.contains(expected), "{expected:?} is not in the log");
    }
    assert!(join_error(&cluster, &["--join", &url]).contains("--token-file"));
}

#[test]
fn csr_username_is_set_to_the_requester() {
    let cluster = Cluster::server();
    // A valid CSR for user `system:node:node` in group `system:nodes`.
    let request = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlIdU1JR1VBZ0VBTURJeEZUQVRCZ05WQkFvTURITjVjM1JsYlRwdWIyUmxjekVaTUJjR0ExVUVBd3dRYzNsegpkR1Z0T201dlpHVTZibTlrWlRCWk1CTUdCeXFHU000OUFnRUdDQ3FHU000OUF3RUhBMElBQkdqV205aW9hblo4CkloM3ZqYzYxVzNwYTJ3Z3pMK01QQnBxUitEaW9VcWR0ZGt6UnpsUzZWcXZWeDdTT0l2MFkxVFVoMGxnSkdob2QKSm51eVFkaWQyZENnQURBS0JnZ3Foa2pPUFFRREFnTkpBREJHQWlFQXQ3elNmK3JaSjVpMDJablBDTFBEM29PMwpyRHJ6dk1xWWppSmpsdlJlL3pnQ0lRRG04a2lzTG9acVU1R3R4dkV2Ri9Jc1pPa0k3K2lqYW83dXlmL0NXdERVCmJ3PT0KLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==";
    let manifest = format!(
        "apiVersion: certificates.k8s.io/v1\nkind: CertificateSigningRequest\nmetadata: {{name: r}}\nspec:\n  \
         username: system:node:node\n  groups: [\"system:nodes\"]\n  request: {request}\n  \
         signerName: example.com/x\n  usages: [client auth]\n"
    );
    let created = cluster.try_kubectl_with(&["create", "-f", "-", "-o", "jsonpath={.spec.username}"], &manifest);
    assert_eq!(String::from_utf8_lossy(&created.stdout), "kubernetes-admin", "{created:?}");
}
