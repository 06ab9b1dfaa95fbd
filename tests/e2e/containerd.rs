//! Coracle's kubelet on another container runtime: containerd, with runc, in a folder of its own.
//!
//! What other groups of tests show of Linux containers has to be seen there too, so the same tests run again: while a
//! [`Containerd`] is [in use](Containerd::used_for), clusters of the thread have their pods run by it. It is one for all of
//! them, and knows nothing of which cluster asks.

use std::{
    cell::RefCell,
    fs,
    io::Write,
    os::unix::net::UnixStream,
    path::PathBuf,
    process::{Child, Command},
    time::Instant,
};

use serde_json::json;
use tempfile::TempDir;

use crate::{
    cluster::{Cluster, DEADLINE},
    cri_client, linux,
    pods::until_told,
    registry::{Registry, digest},
    streams,
};

/// Where the plug-ins have the pods' addresses from: those that a cluster gives its first node.
const POD_CIDR: &str = "10.212.0.0/18";
const CLUSTER_CIDR: &str = "10.212.0.0/16";
const SERVICE_CIDR: &str = "10.213.0.0/16";
const BRIDGE: &str = "coracle-e2e";

thread_local! {
    static IN_USE: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
}

/// What clusters of this thread are told so that another runtime than their own runs their pods; mostly nothing.
pub fn arguments() -> Vec<String> {
    let socket = IN_USE.with_borrow(Clone::clone);
    let arguments = socket.map(|socket| {
        let socket = format!("unix://{}", socket.display());
        ["--container-runtime-endpoint", &socket, "--cluster-cidr", CLUSTER_CIDR, "--service-cidr", SERVICE_CIDR]
            .map(str::to_owned)
    });
    arguments.into_iter().flatten().collect()
}

/// How many containers the runtime in use has, pods counted too; `None` where clusters use their own.
pub fn containers_left() -> Option<usize> {
    let socket = IN_USE.with_borrow(Clone::clone)?;
    let output = Command::new("ctr")
        .arg("--address")
        .arg(socket)
        .args(["--namespace", "k8s.io", "containers", "list", "--quiet"])
        .output()
        .expect("ctr runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Some(output.stdout.split(|byte| *byte == b'\n').filter(|id| !id.is_empty()).count())
}

struct Containerd {
    folder: TempDir,
    process: Child,
    /// It has the image of which each pod runs one container that does nothing.
    registry: Registry,
}

impl Containerd {
    fn start() -> Self {
        let (folder, registry) = (tempfile::tempdir().expect("a folder"), Registry::start());
        let path = |name: &str| folder.path().join(name);
        let config = format!(
            r#"
version = 2
root = {root:?}
state = {state:?}
disabled_plugins = ["io.containerd.internal.v1.opt"]
[grpc]
address = {socket:?}
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{host}/busybox:pause"
restrict_oom_score_adj = true
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = {networks:?}
"#,
            root = path("root"),
            state = path("state"),
            socket = path("containerd.sock"),
            host = registry.host(),
            networks = path("net.d"),
        );
        let network = json!({
            "cniVersion": "1.0.0", "name": "pods",
            "plugins": [{
                "type": "bridge", "bridge": BRIDGE, "isGateway": true,
                "ipam": {
                    "type": "host-local", "dataDir": path("addresses"),
                    "ranges": [[{"subnet": POD_CIDR}]], "routes": [{"dst": "0.0.0.0/0"}],
                },
            }],
        });
        fs::create_dir(path("net.d")).expect("a folder");
        fs::write(path("net.d/pods.conflist"), network.to_string()).expect("a file");
        fs::write(path("config.toml"), config).expect("a file");
        let log = fs::File::create(path("log")).expect("a file");
        let process = Command::new("containerd")
            .arg("--config")
            .arg(path("config.toml"))
            .stderr(log)
            .spawn()
            .expect("containerd runs: `scripts/setup.sh test` installs it");
        let containerd = Self { folder, process, registry };
        let begun = Instant::now();
        while UnixStream::connect(containerd.socket()).is_err() {
            assert!(begun.elapsed() < DEADLINE, "it never listened");
            std::thread::yield_now();
        }
        containerd
    }

    fn socket(&self) -> PathBuf {
        self.folder.path().join("containerd.sock")
    }

    /// Runs tests whose clusters have their pods run here.
    fn used_for(&self, tests: impl FnOnce()) {
        IN_USE.set(Some(self.socket()));
        tests();
        IN_USE.set(None);
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.folder.path().join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(40)..].join("\n");
            let _ = writeln!(std::io::stderr(), "--- containerd\n{last}");
        }
        // Containers would go on without it.
        if let Err(why) = cri_client::run("clear.py", &self.socket(), &[]) {
            let _ = writeln!(std::io::stderr(), "containerd's pods are left: {why}");
        }
        // Errors mean that it has ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
        for link in [["link", "delete", BRIDGE].as_slice(), &["route", "delete", "local", SERVICE_CIDR, "dev", "lo"]] {
            let _ = Command::new("ip").args(link).output();
        }
    }
}

#[test]
fn what_linux_containers_do_on_our_runtime_they_do_on_containerd() {
    test_support::require_root!();
    let containerd = Containerd::start();
    // What our own runtime is held against is right.
    cri_client::live(&containerd.socket(), "linux", &containerd.registry.image(), &[]);
    containerd.used_for(|| {
        linux::a_deployment_and_a_job_of_a_linux_image_run_as_any_other_and_leave_nothing();
        linux::how_a_container_ended_is_told();
        streams::a_command_in_a_container_has_its_own_streams_and_exit_code();
        streams::a_terminal_has_the_clients_size();
        streams::files_are_copied_both_ways();
        streams::a_containers_own_program_is_spoken_to();
        streams::pythons_client_runs_commands();
        pods_live_as_anywhere(&wasm_image(&containerd.registry));
    });
}

/// The name of an image whose program, an empty one, is for WebAssembly.
fn wasm_image(registry: &Registry) -> String {
    let add = |kind: &str, content: &[u8]| {
        let digest = digest(content);
        registry.put(format!("/v2/wasm/blobs/{digest}"), "application/octet-stream", content.to_vec());
        json!({"mediaType": kind, "digest": digest, "size": content.len()})
    };
    let layer = add("application/wasm", b"\0asm\x01\0\0\0");
    let config = json!({"architecture": "wasm", "os": "wasip1", "layerDigests": [layer["digest"]]});
    let config = add("application/vnd.wasm.config.v0+json", config.to_string().as_bytes());
    let kind = "application/vnd.oci.image.manifest.v1+json";
    let manifest = json!({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": [layer]});
    let manifest = manifest.to_string().into_bytes();
    for reference in ["v1", &digest(&manifest)] {
        registry.put(format!("/v2/wasm/manifests/{reference}"), kind, manifest.clone());
    }
    format!("{}/wasm:v1", registry.host())
}

/// Volumes, probes, names and ports, what a restart of the agent leaves alone, and what cannot be run.
fn pods_live_as_anywhere(wasm: &str) {
    let (mut cluster, image) = linux::cluster();
    cluster.apply(&format!(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: words}}\ndata: {{index.html: hello}}\n\
         ---\napiVersion: v1\nkind: Service\nmetadata: {{name: web}}\nspec:\n  selector: {{app: web}}\n  \
         ports: [{{port: 80, targetPort: http}}]\n\
         ---\napiVersion: v1\nkind: Pod\nmetadata: {{name: web, labels: {{app: web}}}}\nspec:\n  \
         terminationGracePeriodSeconds: 1\n  \
         volumes: [{{name: words, configMap: {{name: words}}}}, {{name: shared, emptyDir: {{}}}}]\n  \
         initContainers:\n  - name: copy\n    image: {image}\n    command: [cp, /words/index.html, /shared]\n    \
         volumeMounts: [{{name: words, mountPath: /words}}, {{name: shared, mountPath: /shared, subPath: www}}]\n  \
         containers:\n  - name: c\n    image: {image}\n    command: [httpd, -f, -h, /shared, -p, '8080']\n    \
         ports: [{{name: http, containerPort: 8080}}]\n    \
         volumeMounts: [{{name: shared, mountPath: /shared, subPath: www}}]\n    \
         readinessProbe: {{httpGet: {{path: /, port: http}}, periodSeconds: 1}}\n    \
         livenessProbe: {{exec: {{command: [test, -e, /shared/index.html]}}, periodSeconds: 1, timeoutSeconds: 30, \
         failureThreshold: 1}}\n"
    ));
    cluster.wait_for("condition=Ready", "pod/web");
    let script = "until wget -q -O - http://web/; do sleep 0.1; done";
    cluster.apply(&linux::pod("client", &image, "Never", script, ""));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/client");
    assert_eq!(cluster.kubectl(&["logs", "client"]), "hello");

    let id = |cluster: &Cluster| cluster.field("pod/web", ".status.containerStatuses[0].containerID");
    let before = id(&cluster);
    assert!(before.starts_with("containerd://"), "{before}");
    cluster.kill();
    cluster.start();
    // The new kubelet serves before it has heard of its pods.
    let begun = Instant::now();
    while !cluster.try_kubectl(&["exec", "web", "--", "true"]).status.success() {
        assert!(begun.elapsed() < DEADLINE, "the pod was never known again{}", cluster.last_logs());
    }
    assert_eq!(id(&cluster), before, "it goes on");
    // Unhealthy once, and well again where the file is back.
    cluster.kubectl(&["exec", "web", "--", "rm", "/shared/index.html"]);
    cluster.wait_for("jsonpath={.status.containerStatuses[0].restartCount}=1", "pod/web");

    cluster.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: wasm}}\nspec:\n  containers: [{{name: c, image: '{wasm}'}}]\n"
    ));
    let why = "the image is a WebAssembly module, which this node's container runtime cannot run";
    // containerd keeps what it could not unpack, and tries to run it the next time.
    cluster.wait_for("jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerError", "pod/wasm");
    let told = cluster.field("pod/wasm", ".status.containerStatuses[0].state.waiting.message");
    assert!(told.starts_with(why), "{told}");
    until_told(&cluster, &[&format!("Failed to pull image \"{wasm}\": {why}"), &format!("Error: {why}")]);
}
