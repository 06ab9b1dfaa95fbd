//! The registry inside the cluster. `servers::registry` tests it with several servers.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use crate::{
    cluster::{Cluster, coracle, guest},
    manifest::Pod,
    process::{assert_fails, stdout_or_stderr, succeeded},
    registry::Registry,
};

/// Returns a Pod that runs `counter-cli` once, which logs `run 1`.
pub fn counter_pod(name: &str, image: &str) -> Pod {
    Pod::new(name, image).restart("Never").container("args: [/data]").data("emptyDir: {}")
}

/// Runs `coracle image` in the directory of the guests.
fn image(cluster: &Cluster, arguments: &[&str]) -> Output {
    let mut command = coracle();
    command.current_dir(guest("")).env("HOME", cluster.data()).env_remove("KUBECONFIG");
    command.arg("image").args(arguments).arg("--data-dir").arg(cluster.data()).output().expect("run command")
}

fn run_counter(cluster: &Cluster, name: &str, image: &str) {
    cluster.apply(&counter_pod(name, image));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", &format!("pod/{name}"));
    assert_eq!(cluster.kubectl(&["logs", name]), "run 1\n");
}

#[test]
fn pushed_and_imported_images_run_on_a_node_that_joins_later() {
    let upstream = Registry::start();
    let mut cluster = Cluster::split();
    let (pinned, report) = succeeded(image(&cluster, &["push", "counter-cli.wasm"]));
    assert!(pinned.starts_with("registry.coracle.internal/counter-cli@sha256:"), "{pinned}");
    assert!(report.contains("2 of 2 blobs"), "{report}");
    let (_, report) = succeeded(image(&cluster, &["push", "counter-cli.wasm", "counter-cli:v2"]));
    assert!(report.contains("0 of 2 blobs"), "{report}");

    // The second name shadows a Linux image in another registry.
    for name in ["app", &upstream.image()] {
        let (_, report) = succeeded(image(&cluster, &["import", "counter-cli.wasm", "--name", name]));
        assert!(report.contains("available on all nodes"), "{report}");
    }
    succeeded(image(&cluster, &["import", "counter-cli.wasm", "--name", "private", "--local"]));
    let (listed, _) = succeeded(image(&cluster, &["list", "--cluster"]));
    assert!(listed.contains("/docker.io/library/app:latest ") && !listed.contains("private"), "{listed}");

    cluster.shut_down_node();
    cluster.kubectl(&["delete", "node", "node"]);
    fs::remove_dir_all(cluster.data().join("agent")).expect("remove directory");
    let token = coracle().args(["token", "create", "--role", "agent", "--data-dir"]).arg(cluster.data()).output();
    fs::write(cluster.data().join("token"), succeeded(token.expect("run command")).0).expect("write data");
    let mut agent = cluster.agent_command();
    agent.args(["--node-name", "later", "--join", &cluster.url(), "--token-file"]).arg(cluster.data().join("token"));
    cluster.run_agent(agent);

    run_counter(&cluster, "by-digest", &pinned);
    run_counter(&cluster, "by-tag", "registry.coracle.internal/counter-cli:v2");
    run_counter(&cluster, "imported", "app");
    run_counter(&cluster, "shadowing", &upstream.image());

    succeeded(image(&cluster, &["rm", "--cluster", "app"]));
    assert_fails(image(&cluster, &["rm", "--cluster", "app"]), "manifest not found");
    cluster.apply(&counter_pod("absent", "registry.coracle.internal/docker.io/library/app"));
    cluster.wait_for_events(&["registry.coracle.internal/docker.io/library/app:latest: not found"]);
}

#[test]
fn pod_uses_the_image_of_another_namespace_only_with_a_grant() {
    let cluster = Cluster::up();
    let pinned = succeeded(image(&cluster, &["push", "counter-cli.wasm", "ana/app:v1"])).0.trim().to_owned();
    let tagged = "registry.coracle.internal/ana/app:v1";
    let shared = "registry.coracle.internal/shared:v1";
    succeeded(image(&cluster, &["push", "probe-http.wasm", "shared:v1"]));
    cluster.kubectl(&["create", "namespace", "ana"]);
    cluster.poll(|| stdout_or_stderr(&cluster.try_kubectl(&["-n", "ana", "get", "serviceaccount", "default"])));
    cluster.apply(&counter_pod("own", tagged).metadata("namespace: ana"));
    cluster.kubectl(&["-n", "ana", "wait", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=2m", "pod/own"]);

    let denied = "belongs to namespace ana";
    let create = |pod: &Pod| cluster.try_kubectl_with(&["create", "-f", "-"], &pod.to_string());
    let server = || Pod::http("server").image(shared);
    for pod in [
        counter_pod("tag", tagged),
        counter_pod("digest", &pinned),
        counter_pod("spelling", "Registry.Coracle.Internal/ana/app:v1"),
        server().spec(format!("initContainers: [{{name: init, image: '{tagged}'}}]")),
        server().data(format!("image: {{reference: '{tagged}'}}")),
    ] {
        assert_fails(create(&pod), denied);
    }
    cluster.apply(&server());
    assert_fails(cluster.try_kubectl(&["set", "image", "pod/server", &format!("c={tagged}")]), denied);
    assert_fails(cluster.try_kubectl(&["debug", "pod/server", "--image", tagged]), denied);

    // The ID of a single-platform image is its digest.
    let (_, id) = pinned.split_once('@').expect("a digest");
    cluster.apply(&counter_pod("id", id).container("imagePullPolicy: Never"));
    cluster.wait_for("jsonpath={.status.containerStatuses[0].state.waiting.reason}=ErrImageNeverPull", "pod/id");

    // The node has pulled the shared image last.
    let listed = cluster.poll(|| {
        let names = cluster.field("node/node", ".status.images[*].names");
        if names.contains(shared) { Ok(names) } else { Err(names) }
    });
    assert!(!listed.contains("/ana/"), "{listed}");

    let grant = ["--clusterrole=coracle:image-puller", "--serviceaccount=default:default"];
    cluster.kubectl(&[&["-n", "ana", "create", "rolebinding", "pull"][..], &grant].concat());
    run_counter(&cluster, "granted", tagged);

    // Without the grant, a Pod that has the image can still be changed, but the image is nobody else's.
    cluster.kubectl(&["delete", "namespace", "ana"]);
    cluster.kubectl(&["label", "pod/granted", "changed=true"]);
    assert_fails(create(&counter_pod("orphan", tagged)), denied);
}

#[test]
fn import_succeeds_on_the_node_when_it_cannot_be_published() {
    let mut cluster = Cluster::split();
    let other = Cluster::server();
    cluster.kill();
    let (_, report) = succeeded(image(&cluster, &["import", "counter-cli.wasm", "--name", "offline:v1"]));
    assert!(report.contains("on this node only: failed to reach"), "{report}");

    // The user's kubeconfig is not used if it belongs to another cluster.
    fs::remove_file(cluster.data().join("admin.kubeconfig")).expect("remove file");
    let mut import = coracle();
    import.env("KUBECONFIG", other.data().join("admin.kubeconfig")).args(["image", "import", "--name", "other:v1"]);
    let output = import.arg(guest("counter-cli.wasm")).arg("--data-dir").arg(cluster.data()).output();
    let (_, report) = succeeded(output.expect("run command"));
    assert!(report.contains("found no kubeconfig for this node's cluster"), "{report}");
    assert_eq!(succeeded(image(&other, &["list", "--cluster", "-o", "json"])).0, "[]");

    let (listed, _) = succeeded(image(&cluster, &["list", "-o", "json"]));
    assert!(listed.contains("offline:v1") && listed.contains("other:v1"), "{listed}");
}

/// The real `oras`, configured for a cluster.
struct Oras<'a> {
    cluster: &'a Cluster,
    binary: PathBuf,
}

impl Oras<'_> {
    /// Runs `oras` in the directory of the guests. `HOST` in `arguments` stands for the server's address.
    fn run(&self, arguments: &str, credentials: &[&str]) -> Output {
        let data = self.cluster.data();
        let url = self.cluster.url();
        let mut command = Command::new(&self.binary);
        command.args(arguments.replace("HOST", url.trim_start_matches("https://")).split(' ')).args(credentials);
        command.env("SSL_CERT_FILE", data.join("server/pki/ca.crt")).env("HOME", data);
        command.current_dir(guest("")).output().expect("run oras")
    }

    fn push(&self, image: &str, file: &str, credentials: &[&str]) -> Output {
        self.run(&format!("push HOST/{image} {file}:application/wasm"), credentials)
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("valid string")
}

#[test]
fn oras_pushes_and_pulls_with_the_clusters_credentials_and_rbac() {
    test_support::require_tool!("oras");
    let cluster = Cluster::up();
    let oras = Oras { cluster: &cluster, binary: test_support::tool("oras") };

    cluster.kubectl(&["create", "serviceaccount", "ci"]);
    let token = cluster.kubectl(&["create", "token", "ci"]);
    let password = ["--username", "ci", "--password", token.trim()];
    let bearer = ["--header", &format!("Authorization: Bearer {}", token.trim())];
    assert_fails(oras.push("default/app:v1", "counter-cli.wasm", &[]), "credential not found");
    assert_fails(oras.push("default/app:v1", "counter-cli.wasm", &["--username", "ci", "--password", "x"]), "401");
    assert_fails(oras.push("default/app:v1", "counter-cli.wasm", &password), "403");

    // A namespace's editor may push under that namespace, and nowhere else.
    cluster.kubectl(&["create", "rolebinding", "ci", "--clusterrole=edit", "--serviceaccount=default:ci"]);
    cluster.poll(|| {
        let output = oras.push("default/app:v1", "hello-http.wasm", &password);
        if output.status.success() { Ok(()) } else { Err(format!("the role is not aggregated yet: {output:?}")) }
    });
    succeeded(oras.push("default/app:v1", "counter-cli.wasm", &bearer));
    assert_fails(oras.push("kube-system/app:v1", "counter-cli.wasm", &password), "403");
    assert_fails(oras.push("app:v1", "counter-cli.wasm", &password), "403");
    run_counter(&cluster, "pushed", "registry.coracle.internal/default/app:v1");

    // Not even an editor of all namespaces may shadow a public image.
    cluster.kubectl(&["create", "clusterrolebinding", "ci", "--clusterrole=edit", "--serviceaccount=default:ci"]);
    succeeded(oras.push("app:v1", "counter-cli.wasm", &password));
    assert_fails(oras.push("docker.io/library/nginx:latest", "counter-cli.wasm", &password), "403");
    assert_eq!(succeeded(oras.run("repo ls HOST", &password)).0, "app\ndefault/app");

    // A node's client certificate may only pull.
    let pem = cluster.data().join("agent/identity/kubelet-client.pem");
    let pulled = cluster.data().join("pulled");
    let node = ["--cert-file", text(&pem), "--key-file", text(&pem)];
    succeeded(oras.run(&format!("pull HOST/app:v1 --output {}", text(&pulled)), &node));
    let read = |path: PathBuf| fs::read(path).expect("read file");
    assert!(read(pulled.join("counter-cli.wasm")) == read(guest("counter-cli.wasm")));
    assert_fails(oras.push("app:v1", "hello-http.wasm", &node), "denied");
    assert_fails(oras.run("manifest delete --force HOST/app:v1", &node), "denied");

    // An OCI layout keeps its digest when it is pushed.
    let layout = cluster.data().join("layout");
    succeeded(oras.run(&format!("push --oci-layout {}:v1 counter-cli.wasm:application/wasm", text(&layout)), &[]));
    let (digest, _) = succeeded(oras.run(&format!("resolve --oci-layout {}:v1", text(&layout)), &[]));
    let (pinned, _) = succeeded(image(&cluster, &["push", text(&layout)]));
    assert_eq!(pinned, format!("registry.coracle.internal/layout@{digest}"));
    succeeded(oras.run(&format!("manifest delete --force HOST/layout@{digest}"), &password));
    assert_eq!(succeeded(oras.run("repo ls HOST", &password)).0, "app\ndefault/app");
}
