//! `coracle certificate` on one and on three servers.

use std::{fs, path::Path};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::Value;
use x509_parser::{
    pem::Pem,
    prelude::{FromDer, X509Certificate},
};

use super::{Servers, agent::Agent};
use crate::{
    admin::Admin,
    auth::{
        jwt_part,
        trust::{aggregated_api, start_extension_server},
    },
    cluster::{Cluster, coracle},
    ports::free_cidrs,
    process::{startup_error, try_run},
};

const TOKEN_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

/// Runs `coracle certificate` on the server in `data`. Returns stdout, or stderr as the error.
fn certificate(data: &Path, arguments: &str) -> Result<String, String> {
    let mut command = coracle();
    try_run(command.arg("certificate").args(arguments.split(' ')).arg("--data-dir").arg(data))
}

fn list(data: &Path) -> Value {
    serde_json::from_str(&certificate(data, "list -o json").expect("list certificates")).expect("valid JSON")
}

fn no_pending_nodes(data: &Path) -> Result<(), String> {
    let list: Value = serde_json::from_str(&certificate(data, "list -o json")?).expect("valid JSON");
    let is_empty = |field: &str| list[field].as_array().is_some_and(Vec::is_empty);
    if is_empty("pendingNodes") && is_empty("warnings") { Ok(()) } else { Err(list.to_string()) }
}

/// Returns the common name of the CA that signs for `name`.
fn signing_ca(data: &Path, name: &str) -> String {
    let list = list(data);
    let mut keys = list["keys"].as_array().expect("a list").iter();
    let key = keys.find(|key| key["name"] == name && key["state"] == "signing").expect("the key exists");
    key["id"].as_str().expect("a string").to_owned()
}

/// Returns the certificate checks that `coracle doctor` fails.
fn doctor_failures(data: &Path) -> String {
    let output = coracle().args(["doctor", "-o", "json", "--data-dir"]).arg(data).output().expect("run doctor");
    let report: Value = serde_json::from_slice(&output.stdout).expect("valid JSON");
    let findings = report["checks"].as_array().expect("a list").iter();
    findings.filter(|it| it["check"] == "certificates" && it["status"] == "fail").map(Value::to_string).collect()
}

fn remove_keyring(data: &Path) {
    for file in ["keyring.json", "keys.spare"] {
        fs::remove_file(data.join("server/pki").join(file)).expect("remove keyring");
    }
}

fn issuer(der: &[u8]) -> String {
    let (_, certificate) = X509Certificate::from_der(der).expect("valid certificate");
    certificate.issuer().to_string().trim_start_matches("CN=").to_owned()
}

fn first_certificate(path: &Path) -> Vec<u8> {
    let pem = fs::read(path).expect("read certificate");
    Pem::iter_from_buffer(&pem).next().expect("a PEM block").expect("valid PEM").contents
}

fn kubectl(kubeconfig: &Path, arguments: &[&str]) -> Result<String, String> {
    let admin = Admin::new(kubeconfig.to_owned(), kubeconfig.parent().expect("a directory"));
    try_run(&mut admin.kubectl_command(arguments))
}

/// Returns whether the server in `data` accepts a bearer token.
fn accepts(data: &Path, token: &str) -> bool {
    let review = serde_json::json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token.trim()}}).to_string();
    let file = data.join("review.json");
    fs::write(&file, review).expect("write review");
    let path = "/apis/authentication.k8s.io/v1/tokenreviews";
    let arguments = ["create", "--raw", path, "-f", file.to_str().expect("valid string")];
    let reviewed = kubectl(&data.join("admin.kubeconfig"), &arguments).expect("review token");
    serde_json::from_str::<Value>(&reviewed).expect("valid JSON")["status"]["authenticated"] == true
}

#[test]
fn server_without_its_keyring_stops_until_a_peer_sends_it() {
    let mut servers = Servers::form(1);
    let keyring = |servers: &Servers, server| fs::read(servers.data(server).join("server/pki/keyring.json")).ok();
    let original = keyring(&servers, 0);
    servers.retry_kubectl(0, &["-n=kube-public", "get", "configmap/coracle-cluster"]);

    // A server that loses the files while it runs still passes on all keys.
    remove_keyring(&servers.data(0));
    servers.add(Some(&servers.token("server")));
    assert!(keyring(&servers, 1) == original);

    servers.retry_kubectl(1, &["-n=kube-public", "get", "configmap/coracle-cluster"]);
    servers.kill(1);
    servers.kill(0);
    remove_keyring(&servers.data(1));
    let error = startup_error(servers.command(1, None));
    assert!(error.contains("keyring.json") && error.contains("coracle snapshot restore"), "{error}");

    servers.start(0, None);
    servers.start(1, None);
    assert!(keyring(&servers, 1) == original);
}

#[test]
fn cluster_of_an_earlier_release_rotates_to_separate_cas_and_keeps_its_pod() {
    // Earlier releases have the PEM files and no keyring, and have published no version of one.
    let mut cluster = Cluster::server();
    let unversioned = r#"-p={"data": {"keyringVersion": null}}"#;
    let admin = cluster.data().join("admin.kubeconfig");
    cluster.poll(|| kubectl(&admin, &["-n=kube-public", "patch", "configmap/coracle-cluster", unversioned]));
    cluster.kill();
    let data = cluster.data().to_owned();
    remove_keyring(&data);
    cluster.start();
    let mut credentials = coracle();
    credentials
        .args(["node", "credentials", "node", "--data-dir"])
        .arg(&data)
        .arg("--output")
        .arg(data.join("credentials"));
    try_run(&mut credentials).expect("issue credentials");
    cluster.start_agent();
    cluster.wait_until_ready();
    assert_eq!(signing_ca(&data, "kubelet-serving"), signing_ca(&data, "cluster"));
    assert!(doctor_failures(&data).contains("coracle certificate rotate --ca"));

    cluster.import("hello-http.wasm", "coracle.local/hello:v1");
    cluster.kubectl(&["run", "old", "--image=coracle.local/hello:v1"]);
    cluster.apply(&aggregated_api(&start_extension_server()));
    cluster.wait_for("condition=Ready", "pod/old");
    let pod_token = |cluster: &Cluster, pod: &str| {
        cluster.poll(|| kubectl(&data.join("admin.kubeconfig"), &["exec", pod, "--", "cat", TOKEN_FILE]))
    };
    let old_token = pod_token(&cluster, "old");
    let old_admin = data.join("old.kubeconfig");
    fs::copy(data.join("admin.kubeconfig"), &old_admin).expect("copy kubeconfig");

    // Both sets of keys work during the overlap.
    assert!(certificate(&data, "rotate --finish").expect_err("nothing to finish").contains("no such rotation"));
    certificate(&data, "rotate --ca --service-account-key").expect("start rotation");
    assert!(certificate(&data, "rotate --ca").expect_err("already started").contains("in progress"));
    assert!(certificate(&data, "list").expect("list certificates").contains("retiring"));
    assert!(doctor_failures(&data).contains("coracle certificate rotate --finish"));
    kubectl(&old_admin, &["get", "pods"]).expect("the old kubeconfig works");
    cluster.poll(|| certificate(&data, "rotate --ca --finish"));
    assert!(accepts(&data, &old_token));
    assert!(kubectl(&old_admin, &["get", "--raw", "/api"]).expect_err("the CA is retired").contains("logged in"));
    check_separate_cas(&cluster);
    assert_eq!(doctor_failures(&data), "");

    // The agent still has its original credentials, which must not replace the renewed ones.
    cluster.stop_agent();
    cluster.kill();
    cluster.start();
    cluster.start_agent();
    cluster.kubectl(&["run", "new", "--image=coracle.local/hello:v1"]);
    cluster.wait_for("condition=Ready", "pod/new");
    let new_token = pod_token(&cluster, "new");
    assert_ne!(jwt_part(&new_token, 0)["kid"], jwt_part(&old_token, 0)["kid"]);
    assert_eq!(cluster.field("pod/old", ".status.containerStatuses[0].restartCount"), "0");

    assert!(certificate(&data, "rotate --finish").expect_err("too early").contains("Pods may have old tokens"));
    assert!(accepts(&data, &old_token));
    certificate(&data, "rotate --finish --force").expect("finish rotation");
    assert!(!accepts(&data, &old_token) && accepts(&data, &new_token));
}

/// Checks who issued the kubelet's and the front proxy's certificates, and that only the new CAs are published.
fn check_separate_cas(cluster: &Cluster) {
    let data = cluster.data();
    let [own, kubelet, front_proxy] = ["cluster", "kubelet-serving", "front-proxy"].map(|name| signing_ca(data, name));
    assert!(own != kubelet && own != front_proxy && kubelet != front_proxy);
    assert_eq!(issuer(&first_certificate(&data.join("agent/identity/kubelet-server.pem"))), kubelet);

    cluster.wait_for("condition=Available", "apiservice/v1.example.test");
    let presented = STANDARD.decode(cluster.kubectl(&["get", "--raw", "/apis/example.test/v1/client"]));
    assert_eq!(issuer(&presented.expect("valid base64")), front_proxy);

    for (name, key, expected) in [
        ("kube-root-ca.crt", r"ca\.crt", &own),
        ("extension-apiserver-authentication", "client-ca-file", &own),
        ("extension-apiserver-authentication", "requestheader-client-ca-file", &front_proxy),
    ] {
        cluster.poll(|| {
            let bundle =
                cluster.kubectl(&["get", "-n=kube-system", "configmap", name, &format!("-o=jsonpath={{.data.{key}}}")]);
            let cas: Vec<_> =
                Pem::iter_from_buffer(bundle.as_bytes()).flatten().map(|ca| issuer(&ca.contents)).collect();
            if cas == [expected.as_str()] { Ok(()) } else { Err(format!("{name} {key}: {cas:?}")) }
        });
    }
}

#[test]
fn three_servers_rotate_with_an_agent_that_is_offline_at_first() {
    let (_slot, cidrs) = free_cidrs();
    let mut servers = Servers::form(0);
    servers.arguments = cidrs;
    servers.grow_to(3);
    let token_file = servers.dir.path().join("agent-token");
    fs::write(&token_file, servers.token("agent")).expect("write token");
    let reaches_kubelet = |servers: &Servers| {
        for server in servers.running() {
            servers.retry_kubectl(server, &["get", "--raw", "/api/v1/nodes/a/proxy/pods"]);
        }
    };
    let agent = Agent::join(&servers, &servers.ports[..1], "a", &token_file);
    reaches_kubelet(&servers);

    let client_file = agent.dir.join("agent/identity/kubelet-client.pem");
    let before = first_certificate(&client_file);
    servers.poll(|| certificate(&servers.data(1), "rotate"));
    servers.poll(|| no_pending_nodes(&servers.data(1)));
    assert_ne!(first_certificate(&client_file), before);
    drop(agent);

    servers.kill(2);
    servers.poll(|| match certificate(&servers.data(0), "rotate --ca") {
        Err(error) if error.contains("server \"s2\"") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    servers.start(2, None);

    let old_token = servers.retry_kubectl(0, &["create", "token", "default"]);
    let old_ca = signing_ca(&servers.data(0), "cluster");
    servers.poll(|| certificate(&servers.data(2), "rotate --ca --service-account-key"));
    let new_token = servers.retry_kubectl(1, &["create", "token", "default"]);
    for data in (0..3).map(|server| servers.data(server)) {
        assert_ne!(signing_ca(&data, "cluster"), old_ca);
        assert!(accepts(&data, &old_token) && accepts(&data, &new_token));
    }

    let error = certificate(&servers.data(0), "rotate --ca --finish").expect_err("the node is offline");
    assert!(error.contains("nodes have not renewed their certificates (a)"), "{error}");
    let agent = Agent::join(&servers, &servers.ports[..1], "a", &token_file);
    servers.poll(|| certificate(&servers.data(0), "rotate --ca --finish"));
    reaches_kubelet(&servers);

    // Servers and agents restart, and new ones join, also with a token that names the retired CA.
    drop(agent);
    let leader = servers.leader();
    servers.kill(leader);
    servers.start(leader, None);
    let agent = Agent::join(&servers, &servers.ports[..1], "a", &token_file);
    let server_token = servers.poll(|| {
        let mut command = coracle();
        try_run(command.args(["token", "create", "--role", "server", "--data-dir"]).arg(servers.data(0)))
    });
    servers.add(Some(&server_token));
    reaches_kubelet(&servers);
    assert!(accepts(&servers.data(3), &old_token) && accepts(&servers.data(3), &new_token));

    // Two agents on one host would bind the same DNS address.
    drop(agent);
    let _late = Agent::join(&servers, &servers.ports[..1], "late", &token_file);
    servers.retry_kubectl(3, &["get", "--raw", "/api/v1/nodes/late/proxy/pods"]);
    servers.poll(|| no_pending_nodes(&servers.data(3)));
}
