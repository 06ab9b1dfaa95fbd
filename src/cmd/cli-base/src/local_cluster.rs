//! The per-user cluster that `coracle run` starts in the background when no other is configured, and `coracle down`,
//! which stops it.

use std::{
    fs::{self, File},
    io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use api_client::{Reflector, pool::DEFAULT_PORT};
use fs_utils::{data_dir, pid_file::PidFile};
use futures::{StreamExt, future::ready};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, runtime::watcher};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
};

use crate::{
    CliError,
    host_cluster::{HostCluster, KUBELET_PORT},
    output::print_hint,
};

/// The start of the line on stdout with which `coracle up` reports a completed start-up.
pub const READY_MESSAGE: &str = "Coracle is up";
/// The start of the line that `coracle up` prints if it runs its node without its server. The cause follows.
pub const SERVER_FAILED_MESSAGE: &str = "Coracle runs without its server: ";
const NODE_READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason that the local cluster is unusable.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum LocalClusterError {
    /// Neither `XDG_DATA_HOME` nor `HOME` is an absolute path.
    #[error("failed to locate the local cluster: set HOME")]
    NoHome,
    /// `coracle up` or its server exited during start-up, with the error `cause`.
    #[error(
        "failed to start a local cluster: {cause}\n\
         Its log is {log}. It takes the options of `coracle up` from the environment, such as CORACLE_LISTEN. To use \
         another cluster, pass --context or --kubeconfig."
    )]
    Exited { cause: String, log: PathBuf },
    /// The node did not become schedulable in time.
    #[error("the local cluster's node is not ready; see `coracle doctor`")]
    NodeNotReady,
}

/// A `coracle up` whose data directory is `$XDG_DATA_HOME/coracle`.
pub struct LocalCluster {
    dir: PathBuf,
}

impl LocalCluster {
    /// Locates the data directory, which need not exist.
    ///
    /// # Errors
    /// Fails if neither `XDG_DATA_HOME` nor `HOME` is an absolute path.
    pub fn locate() -> Result<Self, CliError> {
        let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let base = absolute("XDG_DATA_HOME").or_else(|| Some(absolute("HOME")?.join(".local/share")));
        let base = base.ok_or(LocalClusterError::NoHome)?;
        Ok(Self { dir: base.join("coracle") })
    }

    /// The `--data-dir` of the cluster.
    pub fn data_dir(&self) -> &Path {
        &self.dir
    }

    /// The path of the admin kubeconfig, which exists once the cluster has run.
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join(data_dir::ADMIN_KUBECONFIG)
    }

    /// Returns another cluster that runs on this host and has the ports of this one.
    pub fn conflicting_cluster(&self) -> Option<HostCluster> {
        if self.is_running() {
            return None;
        }

        // An existing cluster may have run on loopback, beside one that listens only on the node IP.
        let exists = self.kubeconfig().exists();
        let address = |variable: &str, port: u16| {
            let configured = std::env::var(variable).ok().and_then(|text| text.parse().ok());
            configured.or(exists.then_some(SocketAddr::from((Ipv4Addr::LOCALHOST, port))))
        };
        let api = address("CORACLE_LISTEN", DEFAULT_PORT);
        let kubelet = address("CORACLE_KUBELET_LISTEN", KUBELET_PORT);
        // A concurrent `coracle run` may have started this cluster in the meantime.
        HostCluster::find(api, kubelet).filter(|_| !self.is_running())
    }

    /// Whether the cluster's server is running or starting.
    pub fn is_running(&self) -> bool {
        data_dir::is_server_running(&self.dir)
    }

    /// Starts the cluster unless it is running. Returns whether it was started.
    ///
    /// # Errors
    /// Fails with the end of the cluster's log if it exits during start-up.
    pub async fn start(&self) -> Result<bool, CliError> {
        let _lock = self.lock().await?;
        if PidFile::is_locked(&self.dir.join(data_dir::AGENT).join(data_dir::AGENT_LOCK)) {
            return Ok(false);
        }

        let log = self.dir.join(data_dir::LOCAL_CLUSTER_LOG);
        let failed = |source| CliError::System { action: "start a local cluster", source };
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        // The host's configuration file belongs to a system-wide installation.
        command.args(["up", "--config", "/dev/null", "--data-dir"]).arg(&self.dir).current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(File::create(&log).map_err(CliError::file(&log))?);
        // SAFETY: `setsid` is async-signal-safe. The new session keeps Ctrl-C and SIGHUP away from the cluster.
        #[cfg(target_os = "linux")]
        unsafe {
            command.pre_exec(|| Ok(rustix::process::setsid().map(drop)?))
        };
        let mut child = command.spawn().map_err(failed)?;

        let mut lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
        let ready = async {
            while let Ok(Some(line)) = lines.next_line().await {
                if line.starts_with(READY_MESSAGE) {
                    return Some(Ok(()));
                }
                if let Some(cause) = line.strip_prefix(SERVER_FAILED_MESSAGE) {
                    return Some(Err(cause.to_owned()));
                }
            }
            None
        };
        tokio::select! {
            Some(started) = ready => started.map_err(|cause| LocalClusterError::Exited { cause, log: log.clone() })?,
            _ = child.wait() => return Err(start_failure(&log)),
        }

        print_hint("No cluster is configured, so a local one now runs in the background");
        print_hint(&format!("  use it with kubectl:  export KUBECONFIG={}", self.kubeconfig().display()));
        print_hint("  stop it:              coracle down");
        Ok(true)
    }

    /// Stops the cluster and waits for its processes to exit. Its state stays on disk.
    ///
    /// # Errors
    /// Fails if a process cannot be signalled.
    #[cfg(target_os = "linux")]
    pub async fn stop(&self) -> Result<(), CliError> {
        let mut was_running = false;
        for file in data_dir::node_locks(&self.dir.join(data_dir::AGENT)) {
            was_running |= crate::process::terminate(&file)
                .await
                .map_err(|source| CliError::System { action: "stop the local cluster", source })?;
        }

        if was_running {
            print_hint(&format!("Stopped the local cluster. Its state stays in {}", self.dir.display()));
        } else {
            print_hint("The local cluster is not running");
        }
        Ok(())
    }

    /// Serializes concurrent starts.
    async fn lock(&self) -> Result<File, CliError> {
        fs::create_dir_all(&self.dir).map_err(CliError::file(&self.dir))?;
        let path = self.dir.join(data_dir::LOCAL_CLUSTER_LOCK);
        let file = File::create(&path).map_err(CliError::file(&path))?;
        let locked = tokio::task::spawn_blocking(move || file.lock().map(|()| file)).await;
        locked.map_err(io::Error::from).flatten().map_err(CliError::file(&path))
    }
}

/// Waits until Pods can be scheduled, which is shortly after a new cluster's API starts serving.
///
/// # Errors
/// Fails if no node is schedulable within a minute.
pub async fn wait_for_node(client: &Client) -> Result<(), CliError> {
    let nodes = Reflector::objects(Api::<Node>::all(client.clone()), watcher::Config::default());
    let schedulable = nodes.into_applied().any(|node| ready(is_schedulable(&node)));
    match tokio::time::timeout(NODE_READY_TIMEOUT, schedulable).await {
        Ok(true) => Ok(()),
        _ => Err(LocalClusterError::NodeNotReady.into()),
    }
}

fn is_schedulable(node: &Node) -> bool {
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let is_transient = |key: &str| matches!(key, "node.kubernetes.io/not-ready" | "node.kubernetes.io/unreachable");
    conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
        && !taints.iter().any(|taint| is_transient(&taint.key))
}

fn start_failure(log: &Path) -> CliError {
    let text = fs::read_to_string(log).unwrap_or_default();
    let cause = text.lines().last().unwrap_or("it exited without a message").trim_start_matches("error: ");
    LocalClusterError::Exited { cause: cause.to_owned(), log: log.to_owned() }.into()
}
