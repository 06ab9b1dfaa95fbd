//! A single-node Kubernetes cluster: the control plane of [`Kubernetes`] with its scheduler and controllers, and a kubelet with
//! containerd and kube-proxy. It has no DNS server, ingress controller or metrics server, which Coracle includes.
//!
//! With `--runwasi`, its Pods run the guest from an image with a Wasm layer, which the shim compiles once. Otherwise they run busybox's
//! `httpd` under runc, about the smallest native server.
//!
//! Client rate limits are lifted, kube-proxy applies changes without delay, and the kubelet creates no Pod cgroups and evicts nothing.
//! The Pod network is CNI's `ptp`, since a bridge has only 1,023 ports.
//!
//! The node runs in PID and mount namespaces of its own, which end its containers and mounts with it. The host-wide sysctls that the
//! kubelet sets are covered by ordinary files.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

use super::{Daemon, Kubernetes, kubernetes::CLIENT_QPS, processes};
use crate::{
    Arguments,
    containers::images::{Registry, WEB_PORT},
    deadline::with_timeout,
    error::BenchError,
    processes::Processes,
    report::progress,
    testbed::{NODE_IP, with_testbed},
};

const NODE_NAME: &str = "node";
const POD_CIDR: &str = "10.244.0.0/16";
const MAX_PODS: u32 = 20_000;
const CGROUPS: &str = "/sys/fs/cgroup";
/// The namespace of CRI's containers, and the parent of their cgroups.
const CONTAINERD_NAMESPACE: &str = "k8s.io";
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A full node has thousands of processes and namespaces.
const EXIT_TIMEOUT: Duration = Duration::from_secs(300);

/// The init process of the node's namespaces. It runs in the directory of the configuration files, and reaps orphaned shims.
const INIT: &str = r#"
echo 1 >/proc/sys/net/ipv4/ip_forward
for dir in /run /var/lib /var/log; do mount -t tmpfs tmpfs $dir; done
for name in kernel/panic kernel/panic_on_oops kernel/keys/root_maxbytes kernel/keys/root_maxkeys vm/overcommit_memory vm/panic_on_oom; do
    copy=$(mktemp -p /run)
    cat /proc/sys/$name >"$copy"
    mount --bind "$copy" /proc/sys/$name
done
containerd --config containerd.toml &
kube-proxy --config kube-proxy.json &
kubelet --config kubelet.json --kubeconfig "$KUBECONFIG" --root-dir "$PWD/kubelet" --hostname-override "$NODE_NAME" --node-ip "$NODE_IP"
exit
"#;

/// A running cluster, killed on drop.
pub struct KubernetesNode {
    /// The cluster's name in figures, such as `Kubernetes v1.34.3 with runwasi`.
    pub name: String,
    /// The image of an HTTP server.
    pub image: String,
    /// The kubelet, containerd, kube-proxy and the Pods.
    pub node_processes: Processes,
    daemon: Daemon,
    /// Its cluster's processes include the node's.
    pub control_plane: Kubernetes,
    dir: TempDir,
}

/// Runs `work` against a new cluster. It does nothing if Coracle's cluster is an existing one, or has the userspace datapath.
pub fn with_kubernetes_node(
    arguments: &Arguments,
    work: impl AsyncFnOnce(&KubernetesNode) -> Result<(), BenchError> + Send,
) -> Result<(), BenchError> {
    if arguments.use_existing_cluster || !arguments.has_kernel_datapath() {
        progress("skipping the Kubernetes node: it is compared only with a new cluster that has the kernel datapath");
        return Ok(());
    }

    with_testbed(arguments, async |_| {
        let node = KubernetesNode::start(arguments).await?;
        let cluster = &node.control_plane.cluster;
        let result = cluster.explained(work(&node).await).await.map_err(|error| node.daemon.log().explain(error));
        result.and(node.stop().await)
    })
}

impl KubernetesNode {
    async fn start(arguments: &Arguments) -> Result<Self, BenchError> {
        if arguments.port != WEB_PORT {
            return Err(BenchError::Other(format!("failed to start Kubernetes: its Pods need --port {WEB_PORT}")));
        }

        let mut control_plane = Kubernetes::start(arguments).await?;
        control_plane.start_scheduler(arguments)?;
        control_plane.start_controllers(arguments)?;
        let kubeconfig = absolute(&control_plane.kubeconfig())?;

        let component = fs::read(&arguments.guest).map_err(BenchError::file(&arguments.guest))?;
        let registry = Registry::start_with_servers(component).await?;
        let temp_dir = arguments.temp_dir()?;
        let dir = absolute(temp_dir.path())?;
        write_configuration(arguments, &dir, &kubeconfig, &registry)?;

        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command.args(["sh", "-ec", INIT]).current_dir(&dir).env("PATH", search_path(arguments)?);
        command.env("KUBECONFIG", kubeconfig).env("NODE_NAME", NODE_NAME).env("NODE_IP", NODE_IP.to_string());
        let mut daemon = Daemon::spawn(arguments, &dir, "kubelet", &mut command)?;
        daemon.wait_until(control_plane.cluster.wait_for_node(NODE_NAME)).await?;
        control_plane.cluster.processes = processes(control_plane.daemons().chain([&daemon]));

        let (runtime, image) = match arguments.runwasi {
            Some(_) => ("runwasi", registry.component()),
            None => ("runc", registry.httpd()),
        };
        let name = format!("Kubernetes {} with {runtime}", control_plane.version);
        Ok(Self { name, image, node_processes: processes([&daemon]), daemon, control_plane, dir: temp_dir })
    }

    /// Kills the cluster, waits until its containers have exited, and removes their cgroups.
    async fn stop(self) -> Result<(), BenchError> {
        let Self { daemon, control_plane, dir, .. } = self;
        drop(daemon);
        drop(control_plane);

        let tasks = dir.path().join("containerd/io.containerd.runtime.v2.task").join(CONTAINERD_NAMESPACE);
        let removed = async {
            while remove_cgroups(&tasks).is_err() {
                tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            }
            Ok(())
        };
        with_timeout(EXIT_TIMEOUT, "the containers to exit", removed).await
    }
}

/// Removes the cgroups of the containers that have a directory in `tasks`. It fails while one of them has a process.
fn remove_cgroups(tasks: &Path) -> io::Result<()> {
    // With cgroup v1, each subdirectory is a hierarchy.
    let mut hierarchies = vec![PathBuf::from(CGROUPS)];
    hierarchies.extend(fs::read_dir(CGROUPS)?.flatten().map(|entry| entry.path()));

    for task in fs::read_dir(tasks).into_iter().flatten().flatten() {
        let cgroups = hierarchies.iter().map(|hierarchy| hierarchy.join(CONTAINERD_NAMESPACE).join(task.file_name()));
        cgroups.filter(|cgroup| cgroup.exists()).try_for_each(fs::remove_dir)?;
    }
    Ok(())
}

fn absolute(path: &Path) -> Result<PathBuf, BenchError> {
    fs::canonicalize(path).map_err(BenchError::file(path))
}

/// Puts the peer's programs before those of the host.
fn search_path(arguments: &Arguments) -> Result<String, BenchError> {
    let host = env::var("PATH").unwrap_or_default();
    Ok(format!("{}:{host}", absolute(&arguments.kubernetes_dir)?.display()))
}

fn write_configuration(
    arguments: &Arguments,
    dir: &Path,
    kubeconfig: &Path,
    registry: &Registry,
) -> Result<(), BenchError> {
    let files = [
        ("containerd.toml", containerd_config(arguments, dir, registry)?),
        ("cni/pods.conflist", network_config().to_string()),
        ("kubelet.json", kubelet_config(dir).to_string()),
        ("kube-proxy.json", kube_proxy_config(kubeconfig).to_string()),
    ];
    fs::create_dir(dir.join("cni")).map_err(BenchError::file(dir))?;
    for (name, text) in files {
        fs::write(dir.join(name), text).map_err(BenchError::file(dir.join(name)))?;
    }
    Ok(())
}

fn containerd_config(arguments: &Arguments, dir: &Path, registry: &Registry) -> Result<String, BenchError> {
    let runtime = match &arguments.runwasi {
        Some(shim) => format!("runtime_type = \"io.containerd.wasmtime.v1\"\nruntime_path = {:?}", absolute(shim)?),
        None => "runtime_type = \"io.containerd.runc.v2\"".to_owned(),
    };
    Ok(format!(
        r#"version = 2
        root = {root:?}
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = {pause:?}
        restrict_oom_score_adj = true
        disable_apparmor = true
        cni = {{ bin_dir = {plugins:?}, conf_dir = {networks:?} }}
        containerd.default_runtime_name = "peer"
        [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.peer]
        {runtime}"#,
        root = dir.join("containerd"),
        pause = registry.busybox(),
        plugins = absolute(&arguments.kubernetes_dir.join("../lib/cni"))?,
        networks = dir.join("cni"),
    ))
}

fn network_config() -> Value {
    let ipam = json!({"type": "host-local", "subnet": POD_CIDR, "routes": [{"dst": "0.0.0.0/0"}]});
    json!({"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": ipam}]})
}

fn kubelet_config(dir: &Path) -> Value {
    json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"webhook": {"enabled": false}},
            "authorization": {"mode": "AlwaysAllow"},
            "maxPods": MAX_PODS,
            "kubeAPIQPS": CLIENT_QPS,
            "kubeAPIBurst": CLIENT_QPS,
            "podLogsDir": dir.join("logs"),
            "resolvConf": "",
            "failSwapOn": false,
            "makeIPTablesUtilChains": false,
            "cgroupsPerQOS": false,
            "enforceNodeAllocatable": [],
            "evictionHard": {"memory.available": "0%"},
            "imageGCHighThresholdPercent": 100,
            "volumePluginDir": dir.join("flex-volumes"),
    })
}

fn kube_proxy_config(kubeconfig: &Path) -> Value {
    json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "clientConnection": {"kubeconfig": kubeconfig},
        "hostnameOverride": NODE_NAME,
        "clusterCIDR": POD_CIDR,
        "mode": "nftables",
        // Zero would select the default of one second.
        "nftables": {"minSyncPeriod": "1ms"},
        // The limit of tracked connections belongs to the host.
        "conntrack": {"maxPerCore": 0},
    })
}
