//! A Secret's value and tokens must not be readable anywhere but in the Pods that use them.

use std::{fs, net::SocketAddr, path::PathBuf, process::Command};

use base64::{Engine, engine::general_purpose::STANDARD};
use encryption::Keyring;
use serde_json::json;

use crate::{
    audit,
    cluster::{Cluster, coracle},
    http,
    plaintext::Plaintext,
    ports::free_port,
    process::succeeded,
};

const VALUE: &str = "Vn4xKq8ZtB1mWc6RyJ3hLf9DsP2gUe7AoT5i";
const AUDIT_EVERYTHING: &str = "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: RequestResponse}]}";
const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: user}
spec:
  containers:
    - name: c
      image: coracle.local/probe-http:v1
      ports: [{containerPort: 8080}]
      env: [{name: VALUE, valueFrom: {secretKeyRef: {name: planted, key: value}}}]
      volumeMounts: [{name: v, mountPath: /planted}]
  volumes: [{name: v, secret: {secretName: planted}}]
";

/// Sends the value through every kind of request, including rejected ones, and reads it back in every format.
fn plant(cluster: &Cluster) {
    let encoded = STANDARD.encode(VALUE);
    let secret = |name: &str| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": {"value": VALUE}});
    cluster.apply(&secret("planted").to_string());
    cluster.kubectl_with(&["apply", "--server-side", "-f", "-"], &secret("applied").to_string());
    cluster.kubectl(&["create", "secret", "generic", "created", &format!("--from-literal=value={VALUE}")]);

    let add = |value: &str| json!([{"op": "add", "path": "/data/more", "value": value}]).to_string();
    cluster.kubectl(&["patch", "secret", "created", "--type=json", "-p", &add(&encoded)]);
    cluster.kubectl(&["patch", "secret", "created", "-p", &json!({"stringData": {"most": VALUE}}).to_string()]);
    for (kind, patch) in [("json", add(&format!("{VALUE}!"))), ("merge", json!({"data": VALUE}).to_string())] {
        assert!(!cluster.try_kubectl(&["patch", "secret", "created", "--type", kind, "-p", &patch]).status.success());
    }

    assert!(cluster.kubectl(&["get", "secrets", "-o", "json"]).contains(&encoded));
    cluster.kubectl(&["get", "secrets"]);
    cluster.kubectl(&["delete", "secret", "created", "applied"]);
}

fn read_offline_cache(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.data().join("agent/memory/answers")).unwrap_or_default()
}

/// Returns the lines of an offline cache that the node's current keys decrypt.
fn decrypt(cluster: &Cluster, cache: &str) -> Vec<u8> {
    let Ok(keyring) = Keyring::read(&cluster.data().join("agent/encryption/keys")) else { return Vec::new() };
    let decrypt = |line: &str| keyring.decrypt(b"offline-cache", &STANDARD.decode(line.strip_prefix("2 ")?).ok()?).ok();
    cache.lines().filter_map(decrypt).flatten().collect()
}

/// Waits until the offline cache holds all `secrets`, and returns it.
fn wait_until_cached(cluster: &Cluster, secrets: &[Plaintext]) -> String {
    cluster.poll(|| {
        let cache = read_offline_cache(cluster);
        let text = decrypt(cluster, &cache);
        let is_cached = secrets.iter().all(|secret| secret.is_in(&text));
        is_cached.then_some(cache).ok_or("the offline cache lacks a secret".to_owned())
    })
}

#[test]
fn changing_a_secret_erases_the_key_of_the_earlier_offline_cache() {
    const NEW_VALUE: &str = "Hc7pW2mZq9XkL4vRt6NbJ1yDs8FgA3eUo5Ki";
    let secret = |value: &str| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "planted"}, "stringData": {"value": value}});
    let cluster = Cluster::split();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.apply(&secret(VALUE).to_string());
    cluster.apply(POD);
    let earlier = wait_until_cached(&cluster, &[Plaintext::new(VALUE)]);

    cluster.apply(&secret(NEW_VALUE).to_string());
    wait_until_cached(&cluster, &[Plaintext::new(NEW_VALUE)]);
    cluster.poll(|| decrypt(&cluster, &earlier).is_empty().then_some(()).ok_or("the old key remains".to_owned()));
}

#[test]
fn planted_secret_and_tokens_are_in_no_store_cache_snapshot_or_log() {
    let dir = tempfile::tempdir().expect("create directory");
    let [policy, audit_log, snapshot] = ["policy", "audit.log", "snapshot"].map(|name| dir.path().join(name));
    fs::write(&policy, AUDIT_EVERYTHING).expect("write policy");
    let etcd = format!("127.0.0.1:{}", free_port());
    let environment = [
        ("CORACLE_AUDIT_POLICY_FILE", policy.to_str().expect("valid string")),
        ("CORACLE_AUDIT_LOG_PATH", audit_log.to_str().expect("valid string")),
        ("CORACLE_ETCD_LISTEN", &etcd),
        ("CORACLE_LOG", "trace,openraft=trace"),
    ];
    // The node of `coracle up` has no offline cache.
    let mut cluster = Cluster::split_with_environment(&[], &environment);

    plant(&cluster);
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.apply(POD);
    cluster.wait_for("condition=Ready", "pod/user");
    let pod = SocketAddr::new(cluster.field("pod/user", ".status.podIP").parse().expect("valid address"), 8080);
    let [from_env, from_volume, token] =
        ["/env/VALUE", "/cat/planted/value", "/cat/var/run/secrets/kubernetes.io/serviceaccount/token"]
            .map(|path| http::get_until_ok(pod, path).0.body);
    assert_eq!([from_env, from_volume], [VALUE; 2]);
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "metadata": {}, "spec": {"token": token}});
    cluster.kubectl_with(&["create", "-f", "-"], &review.to_string());

    let etcdctl = |arguments: &[&str]| {
        let mut command = Command::new(test_support::tool("etcdctl"));
        command.current_dir(cluster.data().join("etcd")).args(["--endpoints", &format!("https://{etcd}")]);
        command.args(["--cacert=ca.crt", "--cert=client.crt", "--key=client.key"]);
        let output = command.args(arguments).output().expect("run etcdctl");
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    assert!(
        etcdctl(&["get", "--print-value-only", "/registry/core/secrets/default/planted"])
            .starts_with(b"coracle:enc:v1:")
    );
    etcdctl(&["snapshot", "save", snapshot.to_str().expect("valid string")]);

    let saved = coracle().args(["snapshot", "save", "--data-dir"]).arg(cluster.data()).output().expect("run command");
    let backup = PathBuf::from(succeeded(saved).0);

    // The search proves nothing until the cache and the audit log have the objects.
    let secrets = [VALUE, token.rsplit('.').next().expect("a JWT has a signature")].map(Plaintext::new);
    wait_until_cached(&cluster, &secrets);
    cluster.poll(|| {
        let events = audit::events(&audit_log);
        let pointers = [
            "/requestObject/stringData/value",
            "/responseObject/items/0/data/value",
            "/requestObject/spec/token",
            "/responseObject/status/token",
        ];
        let is_logged = |pointer: &str| {
            events.iter().any(|event| event.pointer(pointer).is_some_and(|value| value == "[REDACTED]"))
        };
        pointers.into_iter().find(|pointer| !is_logged(pointer)).map_or(Ok(()), |pointer| Err(format!("no {pointer}")))
    });
    cluster.kill();

    let logs = ["coracle.log", "agent.log", "agent/runtime/runtime.log"].map(|path| cluster.data().join(path));
    assert!(logs.iter().all(|log| fs::read_to_string(log).expect("read log").contains(" TRACE ")));
    let paths: Vec<_> =
        logs.into_iter().chain([cluster.data().join("agent/memory"), audit_log, snapshot, backup]).collect();
    for secret in &secrets {
        secret.assert_not_on_server(cluster.data());
        assert_eq!(paths.iter().flat_map(|path| secret.files(path)).collect::<Vec<_>>(), Vec::<PathBuf>::new());
    }
}
