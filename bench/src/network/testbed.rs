//! A one-node cluster and an outside client, in two network namespaces that a veth pair connects.

use std::{net::Ipv4Addr, path::Path, process::Stdio};

use kube::config::Kubeconfig;
use nemesis::machines::namespaces::{self, Network};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::{
    Arguments,
    cluster::{Cluster, client, with_deadline},
    containers::images::Registry,
    error::BenchError,
    start::{spawn_server, terminate},
};

pub const NODE_IP: Ipv4Addr = Ipv4Addr::new(192, 168, 10, 1);
const CLIENT_IP: Ipv4Addr = Ipv4Addr::new(192, 168, 10, 100);

pub struct Testbed {
    pub cluster: Cluster,
    /// The namespace of the outside client.
    pub client: Network,
    /// A Linux image whose entrypoint sleeps.
    pub linux_image: String,
    server: Child,
    dir: TempDir,
}

/// Creates both namespaces, moves the calling thread into the node's, and returns the client's. Processes that the thread spawns
/// then start on the node.
pub fn enter_node_namespace() -> Result<Network, BenchError> {
    if !namespaces::is_root() {
        return Err(BenchError::Other("failed to create network namespaces: run `bench network` as root".to_owned()));
    }
    let create = || Network::new().map_err(BenchError::file("a new network namespace"));
    let (node, client) = (create()?, create()?);

    let up = |ip| format!("ip link set lo up; ip address add {ip}/24 dev eth0; ip link set eth0 up");
    let link = format!("ip link add eth0 type veth peer name eth0 netns {}", client.path());
    run(node.command("sh").args(["-ec", &format!("{link}; {}; ip route add default via {CLIENT_IP}", up(NODE_IP))]))?;
    run(client.command("sh").args(["-ec", &up(CLIENT_IP)]))?;

    node.enter().map_err(BenchError::file("the node's network namespace"))?;
    Ok(client)
}

/// Runs a short command and fails with its stderr.
pub fn run(command: &mut std::process::Command) -> Result<(), BenchError> {
    let output = command.stdin(Stdio::null()).output().map_err(BenchError::file(command.get_program()))?;
    if output.status.success() {
        return Ok(());
    }
    Err(BenchError::Other(format!("failed to run {command:?}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

impl Testbed {
    /// Starts the cluster, and imports `--guest` as `--image`. The thread must be in the node's namespace.
    pub async fn start(arguments: &Arguments, client: Network) -> Result<Self, BenchError> {
        let dir = tempfile::tempdir().map_err(BenchError::file("temporary directory"))?;
        let data = dir.path().join("data");
        let registry = Registry::start().await?;
        let mut command = Command::new(&arguments.coracle);
        command.args(["up", "--node-name", "node", "--listen", &format!("{NODE_IP}:6443"), "--data-dir"]).arg(&data);
        command
            .args(["--datapath", "kernel"])
            .args(["--insecure-registry", &registry.host])
            .env("CORACLE_CONFIG", "/dev/null");
        let mut server = with_deadline("the cluster to start", spawn_server(command, &arguments.coracle)).await?;

        match connect(arguments, &data).await {
            Ok(cluster) => Ok(Self { cluster, client, linux_image: registry.busybox(), server, dir }),
            Err(error) => terminate(&mut server).await.and(Err(error)),
        }
    }

    /// A directory for the benchmarks' files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Stops the cluster and its Pods. The kernel then frees the namespaces.
    pub async fn stop(mut self) -> Result<(), BenchError> {
        with_deadline("the cluster to stop", terminate(&mut self.server)).await
    }
}

async fn connect(arguments: &Arguments, data: &Path) -> Result<Cluster, BenchError> {
    let mut import = std::process::Command::new(&arguments.coracle);
    run(import
        .args(["image", "import"])
        .arg(&arguments.guest)
        .args(["--name", &arguments.image, "--data-dir"])
        .arg(data))?;
    Cluster::prepare(client(Kubeconfig::read_from(data.join("admin.kubeconfig"))).await?, NODE_IP.into()).await
}
