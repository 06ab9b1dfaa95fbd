//! Pods that files of a node say: they run with and without a server.

use std::{fs, net::SocketAddr, path::Path};

use crate::{cluster::Cluster, http, pods::until_told, sharing::free_port};

/// Writes what says that `name` serves on that port of the node.
fn say(folder: &Path, name: &str, port: u16) -> SocketAddr {
    let manifest = format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  terminationGracePeriodSeconds: 1\n  containers:\n  \
         - name: c\n    image: coracle.local/probe-http:v1\n    ports: [{{containerPort: 8080, hostPort: {port}}}]\n"
    );
    fs::write(folder.join(format!("{name}.yaml")), manifest).expect("it is written");
    SocketAddr::from(([127, 0, 0, 1], port))
}

#[test]
fn static_pods_run_without_a_server_and_are_shown_where_there_is_one() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("manifests");
    // The folder comes later than its agent.
    let mut cluster = Cluster::split_with(&["--pod-manifest-path", path.to_str().expect("text")]);
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    fs::create_dir(&path).expect("a folder");
    let web = say(&path, "web", free_port());
    cluster.wait_for("create", "pod/web-node");
    cluster.wait_for("condition=Ready", "pod/web-node");
    http::get_until_ok(web, "/log/hello");
    assert!(cluster.kubectl(&["logs", "web-node"]).contains("hello"));
    let of_mirror = |path: &str| cluster.field("pod/web-node", path);
    let hash = of_mirror(".metadata.annotations.kubernetes\\.io/config\\.hash");
    assert!(!hash.is_empty() && of_mirror(".metadata.annotations.kubernetes\\.io/config\\.mirror") == hash);
    assert_eq!(of_mirror(".metadata.annotations.kubernetes\\.io/config\\.source"), "file");
    assert_eq!(of_mirror(".metadata.ownerReferences[0].kind"), "Node");

    // Only its mirror can be deleted.
    let (uid, container) = (of_mirror(".metadata.uid"), of_mirror(".status.containerStatuses[0].containerID"));
    cluster.kubectl(&["delete", "pod", "web-node"]);
    cluster.wait_for("create", "pod/web-node");
    cluster.wait_for("condition=Ready", "pod/web-node");
    assert_ne!(of_mirror(".metadata.uid"), uid);
    assert_eq!(of_mirror(".status.containerStatuses[0].containerID"), container);

    fs::write(path.join("wrong.yaml"), "kind: Pod").expect("it is written");
    let wrong = format!("InvalidStaticPod: Could not process manifest file {}", path.join("wrong.yaml").display());
    until_told(&cluster, &[&wrong]);

    // The machine starts where no server can be reached.
    cluster.kill();
    cluster.kill_agent();
    fs::remove_file(path.join("web.yaml")).expect("it was there");
    let db = say(&path, "db", free_port());
    cluster.start_agent();
    http::get_until_ok(db, "/log/alone");
    cluster.start();
    cluster.wait_for("create", "pod/db-node");
    cluster.wait_for("condition=Ready", "pod/db-node");
    cluster.wait_for("delete", "pod/web-node");
}

#[test]
fn a_node_takes_only_what_fits_and_makes_room_for_critical_pods() {
    let mut cluster = Cluster::up();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    let pod = |name: &str, cpu: &str, more: &str| {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  nodeName: node\n  \
             terminationGracePeriodSeconds: 1\n{more}  containers:\n  - name: c\n    image: coracle.local/probe-http:v1\n    \
             ports: [{{containerPort: 8080}}]\n    resources: {{requests: {{cpu: {cpu}}}}}\n"
        )
    };
    let processors = cluster.field("node/node", ".status.allocatable.cpu");
    cluster.apply(&pod("full", &processors, ""));
    cluster.wait_for("condition=Ready", "pod/full");
    // Who runs is not asked again.
    cluster.kill();
    cluster.start();
    let said = |name: &str| {
        cluster.wait_for("jsonpath={.status.phase}=Failed", name);
        [".status.reason", ".status.message"].map(|field| cluster.field(name, field))
    };
    cluster.apply(&pod("more", "1", ""));
    let used = processors.parse::<u64>().expect("whole processors") * 1_000;
    let why = format!(
        "Pod was rejected: Node didn't have enough resource: cpu, requested: 1000, used: {used}, capacity: {used}"
    );
    assert_eq!(said("pod/more"), ["OutOfcpu", &*why]);
    cluster.apply(&pod("elsewhere", "0", "  nodeSelector: {disk: tape}\n"));
    let why = "Pod was rejected: Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
    assert_eq!(said("pod/elsewhere"), ["NodeAffinity", why]);
    assert_eq!(cluster.field("pod/full", ".status.containerStatuses[0].restartCount"), "0");

    cluster.apply(&pod("critical", "1", "  priorityClassName: system-node-critical\n"));
    cluster.wait_for("condition=Ready", "pod/critical");
    assert_eq!(said("pod/full"), ["Preempting", "Preempted in order to admit critical pod"]);
}
