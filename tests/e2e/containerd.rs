//! Coracle's kubelet on containerd and runc, with a temporary state directory.
//!
//! Reruns Linux container tests from other modules: inside [`Containerd::run_tests`], clusters started on the current
//! thread use containerd as their runtime. They all share one instance, which does not distinguish between them.

use std::{cell::RefCell, fs, io::Write, os::unix::net::UnixStream, path::PathBuf, process::Command};

use nemesis::machines::namespaces::Network;
use serde_json::json;
use tempfile::TempDir;
use test_support::{Process, tool};

use crate::{
    cluster::Cluster,
    cri_client, linux,
    manifest::Pod,
    poll::{TIMEOUT, poll},
    process::log_tail,
    registry::{Registry, digest},
    streams,
};

/// The CIDR for CNI IPAM. It equals the Pod CIDR that a cluster assigns to its first node.
const POD_CIDR: &str = "10.212.0.0/24";
const CLUSTER_CIDR: &str = "10.212.0.0/16";
const SERVICE_CIDR: &str = "10.213.0.0/16";
const BRIDGE: &str = "coracle-e2e";

thread_local! {
    static ACTIVE_SOCKET: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
}

/// Returns the flags that point this thread's clusters at containerd; empty outside [`Containerd::run_tests`].
pub fn arguments() -> Vec<String> {
    let socket = ACTIVE_SOCKET.with_borrow(Clone::clone);
    let arguments = socket.map(|socket| {
        let socket = format!("unix://{}", socket.display());
        let network = ["--datapath", "kernel", "--cluster-cidr", CLUSTER_CIDR, "--service-cidr", SERVICE_CIDR];
        ["--container-runtime-endpoint", &socket].into_iter().chain(network).map(str::to_owned).collect::<Vec<_>>()
    });
    arguments.into_iter().flatten().collect()
}

/// Counts containerd's containers, including sandboxes. Returns `None` if this thread uses the built-in runtime.
pub fn container_count() -> Option<usize> {
    let socket = ACTIVE_SOCKET.with_borrow(Clone::clone)?;
    let output = Command::new(tool("ctr"))
        .arg("--address")
        .arg(socket)
        .args(["--namespace", "k8s.io", "containers", "list", "--quiet"])
        .output()
        .expect("run ctr");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Some(output.stdout.split(|byte| *byte == b'\n').filter(|id| !id.is_empty()).count())
}

struct Containerd {
    _process: Process,
    dir: TempDir,
    /// Serves the pause image.
    registry: Registry,
}

impl Containerd {
    fn start() -> Self {
        let dir = tempfile::tempdir().expect("create directory");
        let registry = Registry::start();
        let path = |name: &str| dir.path().join(name);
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
bin_dir = {plugins:?}
conf_dir = {networks:?}
"#,
            root = path("root"),
            state = path("state"),
            socket = path("containerd.sock"),
            host = registry.host(),
            plugins = tool("cni"),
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

        fs::create_dir(path("net.d")).expect("create directory");
        fs::write(path("net.d/pods.conflist"), network.to_string()).expect("access file");
        fs::write(path("config.toml"), config).expect("access file");

        let log = fs::File::create(path("log")).expect("access file");
        let process =
            Process::spawn(Command::new(tool("containerd")).arg("--config").arg(path("config.toml")).stderr(log));
        let containerd = Self { _process: process, dir, registry };
        poll(TIMEOUT, || UnixStream::connect(containerd.socket())).expect("connect to containerd");
        containerd
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("containerd.sock")
    }

    /// Runs `tests` with this instance as their container runtime.
    fn run_tests(&self, tests: impl FnOnce()) {
        ACTIVE_SOCKET.set(Some(self.socket()));
        tests();
        ACTIVE_SOCKET.set(None);
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _ = writeln!(std::io::stderr(), "{}", log_tail(&self.dir.path().join("log")));
        }

        // Containers would outlive containerd.
        if let Err(message) = cri_client::run("remove_pods.py", &self.socket(), &[]) {
            let _ = writeln!(std::io::stderr(), "failed to remove containerd's Pods: {message}");
        }
    }
}

#[test]
fn linux_container_tests_pass_on_containerd() {
    test_support::require_root!();
    // The CNI bridge and the kernel datapath get a namespace of their own. This thread's children inherit it.
    Network::new().and_then(|network| network.enter()).expect("enter a new network namespace");
    assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().expect("run ip").success());

    let containerd = Containerd::start();
    // Validate the CRI test suite itself against containerd.
    cri_client::run_lifecycle(&containerd.socket(), "linux", &containerd.registry.image(), &[]);

    containerd.run_tests(|| {
        linux::deployment_and_job_run_and_leak_nothing();
        linux::container_termination_state_is_reported();
        streams::exec_returns_separate_streams_and_exit_code();
        streams::exec_tty_has_the_client_terminal_size();
        streams::kubectl_cp_copies_both_ways_and_contains_hostile_archives();
        streams::attach_connects_to_the_main_process();
        streams::python_client_can_exec_forward_and_stream_logs();
        check_pod_lifecycle(&wasm_image(&containerd.registry));
    });
}

/// Pushes an image that holds an empty Wasm module and returns its reference.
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

/// Covers volumes, probes, DNS, named ports, a kubelet restart and an unsupported Wasm image.
fn check_pod_lifecycle(wasm: &str) {
    let (mut cluster, image) = linux::cluster();
    cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: words}, data: {index.html: hello}}");
    cluster.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: web}, \
         spec: {selector: {app: web}, ports: [{port: 80, targetPort: http}]}}",
    );
    let shared = "name: shared, mountPath: /shared, subPath: www";
    let web = Pod::command("web", &image, "Always", &["httpd", "-f", "-h", "/shared", "-p", "8080"])
        .metadata("labels: {app: web}")
        .volume("words", "configMap: {name: words}")
        .volume("shared", "emptyDir: {}")
        .spec(format!(
            "initContainers: [{{name: copy, image: '{image}', command: [cp, /words/index.html, /shared], \
             volumeMounts: [{{name: words, mountPath: /words}}, {{{shared}}}]}}]"
        ))
        .mount(shared)
        .container("ports: [{name: http, containerPort: 8080}]")
        .container("readinessProbe: {httpGet: {path: /, port: http}, periodSeconds: 1}")
        .container(
            "livenessProbe: {exec: {command: [test, -e, /shared/index.html]}, periodSeconds: 1, timeoutSeconds: 30, \
             failureThreshold: 1}",
        );
    cluster.apply(&web);

    cluster.wait_for("condition=Ready", "pod/web");
    let script = "until wget -q -O - http://web/; do sleep 0.1; done";
    cluster.apply(&Pod::shell("client", &image, "Never", script));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/client");
    assert_eq!(cluster.kubectl(&["logs", "client"]), "hello");

    let id = |cluster: &Cluster| cluster.field("pod/web", ".status.containerStatuses[0].containerID");
    let before = id(&cluster);
    assert!(before.starts_with("containerd://"), "{before}");
    cluster.kill();
    cluster.start();

    // The restarted kubelet serves requests before it has synced its Pods.
    cluster.poll(|| {
        let output = cluster.try_kubectl(&["exec", "web", "--", "true"]);
        if output.status.success() { Ok(()) } else { Err(format!("failed to exec in the Pod: {output:?}")) }
    });
    assert_eq!(id(&cluster), before, "the container must survive the restart");

    // Fail the liveness probe to force a restart.
    cluster.kubectl(&["exec", "web", "--", "rm", "/shared/index.html"]);
    cluster.wait_for("jsonpath={.status.containerStatuses[0].restartCount}=1", "pod/web");

    cluster.apply(&Pod::new("wasm", wasm));
    let cause = "the image is a WebAssembly module, which this node's container runtime cannot run";

    // containerd keeps the image that it failed to unpack, and tries to run it on the next attempt.
    cluster.wait_for("jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerError", "pod/wasm");
    let message = cluster.field("pod/wasm", ".status.containerStatuses[0].state.waiting.message");
    assert!(message.starts_with(cause), "{message}");
    cluster.wait_for_events(&[&format!("Failed to pull image \"{wasm}\": {cause}"), &format!("Error: {cause}")]);
}
