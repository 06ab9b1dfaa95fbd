//! kube-apiserver with etcd, and optionally kube-scheduler and kube-controller-manager.
//!
//! kube-apiserver reaches etcd without TLS, and has the Node and RBAC authorizers and `NodeRestriction`. Like Coracle, it syncs a write to
//! the disk under test before it acknowledges it.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::json;
use sha2::{Digest, Sha256};
use tempfile::TempDir;
use tokio::process::Command;

use super::{Daemon, processes};
use crate::{
    Arguments,
    certificates::Certificates,
    cluster::{self, Cluster},
    error::BenchError,
    load,
    report::progress,
    testbed::free_address,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// High enough that a component's API client never waits. The defaults are at most 50.
pub const CLIENT_QPS: u32 = 100_000;

/// A running control plane, killed on drop.
pub struct Kubernetes {
    pub cluster: Cluster,
    /// kube-apiserver's version, such as `v1.34.3`.
    pub version: String,
    daemons: Vec<Daemon>,
    dir: TempDir,
}

impl Kubernetes {
    pub async fn start(arguments: &Arguments) -> Result<Self, BenchError> {
        let dir = arguments.temp_dir()?;
        let (etcd, etcd_address) = start_etcd(arguments, dir.path()).await?;

        let address = free_address()?;
        write_credentials(dir.path(), address)?;
        let mut command = apiserver_command(arguments, dir.path(), address, etcd_address);
        let mut apiserver = Daemon::spawn(arguments, dir.path(), "kube-apiserver", &mut command)?;
        let kubeconfig = dir.path().join("kubeconfig");
        let client = cluster::connect(&kubeconfig).await?;
        let ready = async {
            while cluster::send(&client, http::Method::GET, "/readyz", None).await.is_err() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(client.apiserver_version().await?.git_version)
        };
        let version = apiserver.wait_until(ready).await?;

        let daemons = vec![apiserver, etcd];
        let cluster = Cluster::connect(Some(kubeconfig), processes(&daemons)).await?;
        progress(&format!("started Kubernetes {version}: {}", cluster.processes));
        Ok(Self { cluster, version, daemons, dir })
    }

    /// Starts kube-scheduler with its default profile, and without leader election and client rate limit.
    pub fn start_scheduler(&mut self, arguments: &Arguments) -> Result<(), BenchError> {
        let config = json!({
            "apiVersion": "kubescheduler.config.k8s.io/v1",
            "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": self.cluster.kubeconfig, "qps": CLIENT_QPS, "burst": CLIENT_QPS},
            "leaderElection": {"leaderElect": false},
        });
        let path = self.dir.path().join("scheduler.json");
        fs::write(&path, config.to_string()).map_err(BenchError::file(&path))?;

        let mut command = Command::new(arguments.kubernetes_dir.join("kube-scheduler"));
        command.args(["--secure-port=0", "--config"]).arg(path);
        self.spawn(arguments, "kube-scheduler", &mut command)
    }

    /// Starts kube-controller-manager with its default controllers, and without leader election and client rate limit.
    pub fn start_controllers(&mut self, arguments: &Arguments) -> Result<(), BenchError> {
        let mut command = Command::new(arguments.kubernetes_dir.join("kube-controller-manager"));
        command.args(["--secure-port=0", "--leader-elect=false"]);
        command.args(["--kube-api-qps", "--kube-api-burst"].map(|flag| format!("{flag}={CLIENT_QPS}")));
        for (flag, file) in [
            ("--kubeconfig", "kubeconfig"),
            ("--root-ca-file", "ca"),
            ("--service-account-private-key-file", "key"),
            ("--flex-volume-plugin-dir", "flex-volumes"),
        ] {
            command.arg(flag).arg(self.dir.path().join(file));
        }
        self.spawn(arguments, "kube-controller-manager", &mut command)
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.path().join("kubeconfig")
    }

    pub fn daemons(&self) -> impl Iterator<Item = &Daemon> {
        self.daemons.iter()
    }

    fn spawn(&mut self, arguments: &Arguments, name: &'static str, command: &mut Command) -> Result<(), BenchError> {
        self.daemons.push(Daemon::spawn(arguments, self.dir.path(), name, command)?);
        self.cluster.processes = processes(&self.daemons);
        Ok(())
    }
}

/// etcd serves plain HTTP, which spares Kubernetes the cost of TLS to its store.
async fn start_etcd(arguments: &Arguments, dir: &Path) -> Result<(Daemon, SocketAddr), BenchError> {
    let address = free_address()?;
    let peer_url = format!("http://{}", free_address()?);
    let mut command = Command::new(arguments.kubernetes_dir.join("etcd"));
    command.arg("--data-dir").arg(dir.join("etcd"));
    command.args(["--listen-client-urls", "--advertise-client-urls"].map(|flag| format!("{flag}=http://{address}")));
    command.args(["--listen-peer-urls", "--initial-advertise-peer-urls"].map(|flag| format!("{flag}={peer_url}")));
    command.arg(format!("--initial-cluster=default={peer_url}"));

    let mut etcd = Daemon::spawn(arguments, dir, "etcd", &mut command)?;
    etcd.wait_until(load::until_ok_every(POLL_INTERVAL, address, "/health")).await?;
    Ok((etcd, address))
}

/// Writes the server's certificate, an admin token, and a kubeconfig with that token.
fn write_credentials(dir: &Path, address: SocketAddr) -> Result<(), BenchError> {
    Certificates::new()?.write(dir)?;
    let key = fs::read(dir.join("key")).map_err(BenchError::file(dir.join("key")))?;
    let token = hex::encode(Sha256::digest(key));
    let kubeconfig = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "peer", "cluster": {"server": format!("https://{address}"), "certificate-authority": dir.join("ca")}}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "peer", "context": {"cluster": "peer", "user": "admin"}}],
        "current-context": "peer",
    });

    for (name, text) in
        [("tokens", format!("{token},admin,admin,system:masters\n")), ("kubeconfig", kubeconfig.to_string())]
    {
        fs::write(dir.join(name), text).map_err(BenchError::file(dir.join(name)))?;
    }
    Ok(())
}

fn apiserver_command(arguments: &Arguments, dir: &Path, address: SocketAddr, etcd: SocketAddr) -> Command {
    let mut command = Command::new(arguments.kubernetes_dir.join("kube-apiserver"));
    command.args([format!("--secure-port={}", address.port()), format!("--etcd-servers=http://{etcd}")]);
    command.args([
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
        "--service-cluster-ip-range=10.96.0.0/16",
        "--service-account-issuer=https://kubernetes.default.svc",
        "--authorization-mode=Node,RBAC",
        "--enable-admission-plugins=NodeRestriction",
        // No controller would remove the not-ready taint from new Nodes.
        "--disable-admission-plugins=TaintNodesByCondition",
    ]);
    for (flag, file) in [
        ("--tls-cert-file", "cert"),
        ("--tls-private-key-file", "key"),
        ("--service-account-key-file", "cert"),
        ("--service-account-signing-key-file", "key"),
        ("--token-auth-file", "tokens"),
    ] {
        command.arg(flag).arg(dir.join(file));
    }
    command
}
