//! Static Pods, which run with or without an API server, and kubelet admission.

use std::{fs, net::SocketAddr, path::Path};

use crate::{cluster::Cluster, http, manifest::Pod, ports::free_port};

/// Writes the manifest of a static Pod that serves on the given host port, and returns its address.
fn write_manifest(dir: &Path, name: &str, port: u16) -> SocketAddr {
    let manifest = format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  terminationGracePeriodSeconds: 1\n  containers:\n  \
         - name: c\n    image: coracle.local/probe-http:v1\n    ports: [{{containerPort: 8080, hostPort: {port}}}]\n"
    );
    fs::write(dir.join(format!("{name}.yaml")), manifest).expect("write manifest");
    SocketAddr::from(([127, 0, 0, 1], port))
}

#[test]
fn static_pods_run_without_a_server_and_get_mirror_pods() {
    let dir = tempfile::tempdir().expect("create directory");
    let path = dir.path().join("manifests");
    // The manifest directory does not exist yet when the agent starts.
    let mut cluster = Cluster::split_with(&["--pod-manifest-path", path.to_str().expect("valid string")]);
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    fs::create_dir(&path).expect("create directory");
    let web = write_manifest(&path, "web", free_port());
    cluster.wait_for("create", "pod/web-node");
    cluster.wait_for("condition=Ready", "pod/web-node");
    http::get_until_ok(web, "/log/hello");
    assert!(cluster.kubectl(&["logs", "web-node"]).contains("hello"));

    let mirror_field = |path: &str| cluster.field("pod/web-node", path);
    let hash = mirror_field(".metadata.annotations.kubernetes\\.io/config\\.hash");
    assert!(!hash.is_empty() && mirror_field(".metadata.annotations.kubernetes\\.io/config\\.mirror") == hash);
    assert_eq!(mirror_field(".metadata.annotations.kubernetes\\.io/config\\.source"), "file");
    assert_eq!(mirror_field(".metadata.ownerReferences[0].kind"), "Node");

    // Deleting the mirror Pod does not affect the static Pod.
    let uid = mirror_field(".metadata.uid");
    let container = mirror_field(".status.containerStatuses[0].containerID");
    cluster.kubectl(&["delete", "pod", "web-node"]);
    cluster.wait_for("create", "pod/web-node");
    cluster.wait_for("condition=Ready", "pod/web-node");
    assert_ne!(mirror_field(".metadata.uid"), uid);
    assert_eq!(mirror_field(".status.containerStatuses[0].containerID"), container);

    fs::write(path.join("wrong.yaml"), "kind: Pod").expect("write manifest");
    let wrong = format!("InvalidStaticPod: Could not process manifest file {}", path.join("wrong.yaml").display());
    cluster.wait_for_events(&[&wrong]);

    // Restart the agent while no server is reachable.
    cluster.kill();
    cluster.kill_agent();
    fs::remove_file(path.join("web.yaml")).expect("remove manifest");
    let db = write_manifest(&path, "db", free_port());
    cluster.start_agent();
    http::get_until_ok(db, "/log/alone");
    cluster.start();
    cluster.wait_for("create", "pod/db-node");
    cluster.wait_for("condition=Ready", "pod/db-node");
    cluster.wait_for("delete", "pod/web-node");
}

#[test]
fn kubelet_rejects_pods_that_do_not_fit_and_preempts_for_critical_pods() {
    let mut cluster = Cluster::up();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");

    let pod = |name: &str, cpu: &str| {
        Pod::http(name).grace(1).spec("nodeName: node").container(format!("resources: {{requests: {{cpu: {cpu}}}}}"))
    };
    let cpus = cluster.field("node/node", ".status.allocatable.cpu");
    cluster.apply(&pod("full", &cpus));
    cluster.wait_for("condition=Ready", "pod/full");

    // Running Pods do not go through admission again after a restart.
    cluster.kill();
    cluster.start();
    let wait_for_failure = |name: &str| {
        cluster.wait_for("jsonpath={.status.phase}=Failed", name);
        [".status.reason", ".status.message"].map(|field| cluster.field(name, field))
    };

    cluster.apply(&pod("more", "1"));
    let used = cpus.parse::<u64>().expect("parse CPU count") * 1_000;
    let message = format!(
        "Pod was rejected: Node didn't have enough resource: cpu, requested: 1000, used: {used}, capacity: {used}"
    );
    assert_eq!(wait_for_failure("pod/more"), ["OutOfcpu", &*message]);

    cluster.apply(&pod("elsewhere", "0").spec("nodeSelector: {disk: tape}"));
    let message = "Pod was rejected: Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
    assert_eq!(wait_for_failure("pod/elsewhere"), ["NodeAffinity", message]);
    assert_eq!(cluster.field("pod/full", ".status.containerStatuses[0].restartCount"), "0");

    cluster.apply(&pod("critical", "1").spec("priorityClassName: system-node-critical"));
    cluster.wait_for("condition=Ready", "pod/critical");
    assert_eq!(wait_for_failure("pod/full"), ["Preempting", "Preempted in order to admit critical pod"]);
}
