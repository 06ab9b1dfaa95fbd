//! Shared by all subcommands: the error type, output and the async runtime.

use std::{
    future::Future,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use component_base::errors::error_chain;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::host_cluster::ACCESS_COMMAND;

/// The reason a subcommand failed. Messages name the fix where there is one.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// `--log` is invalid.
    #[error(transparent)]
    Logs(#[from] component_base::logs::InvalidFilter),
    /// The configuration file is invalid.
    #[error(transparent)]
    Config(#[from] crate::config::ConfigError),
    /// The server failed.
    #[error(transparent)]
    Server(#[from] ::server::ServerError),
    /// `coracle member reset` failed.
    #[error(transparent)]
    Reset(#[from] ::server::ResetError),
    /// `coracle snapshot` failed.
    #[error(transparent)]
    Snapshot(#[from] ::server::snapshot::SnapshotError),
    /// A restore into a running cluster failed.
    #[error(transparent)]
    Restore(#[from] crate::snapshot::RestoreError),
    /// The agent failed.
    #[error(transparent)]
    Agent(#[from] ::agent::AgentError),
    /// `coracle network reset` failed.
    #[error(transparent)]
    NodeNetwork(#[from] node_network::Error),
    /// The container runtime failed.
    #[error(transparent)]
    Runtime(#[from] ::runtime::Error),
    /// `coracle uninstall` failed.
    #[error(transparent)]
    Uninstall(#[from] crate::uninstall::UninstallError),
    /// `coracle upgrade` failed, or `--upgrade-key-file` is invalid.
    #[error(transparent)]
    Upgrade(#[from] crate::upgrade::UpgradeError),
    /// The Wasm instance pool does not fit.
    #[error(transparent)]
    PoolSize(#[from] ::runtime::PoolSizeError),
    /// An image operation failed.
    #[error(transparent)]
    Images(#[from] ::images::ImageError),
    /// A command on this host's image store failed.
    #[error(transparent)]
    NodeImage(#[from] crate::image::NodeImageError),
    /// The dashboard failed to start.
    #[error(transparent)]
    Dashboard(#[from] ::dashboard::Error),
    /// A project failed to build.
    #[error(transparent)]
    Build(#[from] crate::run::BuildError),
    /// `coracle run` failed.
    #[error(transparent)]
    Run(#[from] crate::run::RunError),
    /// A command on an app failed.
    #[error(transparent)]
    App(#[from] crate::apps::AppError),
    /// The local cluster of `coracle run` is unusable.
    #[error(transparent)]
    LocalCluster(#[from] crate::local_cluster::LocalClusterError),
    /// The cluster, server or node to act on was not found.
    #[error(transparent)]
    Locate(#[from] crate::cluster::LocateError),
    /// The node's options are valid, but what they refer to is not.
    #[error(transparent)]
    NodeConfig(#[from] crate::agent::NodeConfigError),
    /// The network options conflict with the cluster or the host.
    #[error(transparent)]
    Network(#[from] ::server::NetworkError),
    /// `coracle kv` failed.
    #[error(transparent)]
    Kv(#[from] crate::kv::KvError),
    /// `coracle sql` failed.
    #[error(transparent)]
    Sql(#[from] crate::sql::SqlError),
    /// `coracle token` failed.
    #[error(transparent)]
    Token(#[from] crate::token::TokenError),
    /// An API request could not be built.
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    /// The process exits with this code. The cause has been printed, or needs no message.
    #[error("exit code {0}")]
    Exit(u8),
    /// A file could not be read or written.
    #[error("{path}: {source}")]
    File {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file that an option names could not be read.
    #[error("{flag} {path}: {source}")]
    OptionFile { flag: &'static str, path: PathBuf, source: io::Error },
    /// The path that an option names could not be made absolute.
    #[error("{flag}: {source}")]
    OptionPath { flag: &'static str, source: io::Error },
    /// `coracle config show` could not print an option.
    #[error("failed to serialize {key}: {source}")]
    SerializeOption { key: String, source: serde_yaml_ng::Error },
    /// `coracle new` would overwrite files.
    #[error("failed to create a project in {0}: the directory is not empty")]
    ProjectDirNotEmpty(PathBuf),
    /// `coracle snapshot save` would overwrite a file.
    #[error("{0} already exists; choose another name, or a directory")]
    SnapshotExists(PathBuf),
    /// `coracle snapshot list --verify` found damaged snapshots.
    #[error("{failed} of {total} failed verification")]
    SnapshotVerification { failed: usize, total: usize },
    /// `coracle member add` was given the name of a member.
    #[error(
        "server {name:?} already exists, with ID {id} at {address}; choose another name, or run \
         `coracle member remove {id}` first if that server is permanently lost"
    )]
    MemberExists { name: String, id: u64, address: String },
    /// `coracle encryption rotate` stopped waiting, with the last status that it received.
    #[error("timed out waiting for the rotation, which the servers continue:\n{}", crate::encryption::describe(.0))]
    RotationTimeout(Box<::server::EncryptionStatus>),
    /// The cluster registry returned an error response.
    #[error("failed to {action}: {message}")]
    Registry { action: String, message: String },
    /// A kubeconfig is missing or invalid.
    #[error("kubeconfig {path}: {reason}")]
    Kubeconfig {
        /// The kubeconfig's path.
        path: PathBuf,
        /// The problem with it.
        reason: String,
    },
    /// `coracle kubeconfig --for-user` failed.
    #[error(transparent)]
    ForUser(#[from] crate::kubeconfig::UserError),
    /// `coracle up` failed beside a cluster that listens at this address.
    #[error(
        "failed to start: {0} is already in use by a Coracle cluster on this host; to use that cluster, run \
         `{ACCESS_COMMAND}`; for a second one, choose other addresses with --listen and --kubelet-listen"
    )]
    HostClusterRunning(std::net::SocketAddr),
    /// The API server did not accept the kubeconfig's credentials.
    #[error(
        "the API server rejected the request: {0}; if the credentials have expired, renew them with `{ACCESS_COMMAND}` \
         on a server, or select another cluster with --context or --local"
    )]
    Unauthorized(String),
    /// The API server returned an error status.
    #[error("the API server rejected the request: {0}")]
    Rejected(String),
    /// No server is reachable.
    #[error("failed to reach any server (is the cluster running?)")]
    Unreachable(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The API server did not respond in time.
    #[error("no response within {} s", .0.as_secs())]
    Timeout(Duration),
    /// Any other API client error.
    #[error("API request failed: {0}")]
    Cluster(#[source] kube::Error),
    /// A syscall failed.
    #[error("failed to {action}: {source}")]
    System {
        /// The operation that failed, as a verb phrase.
        action: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// The arguments are invalid or contradict each other in a way that clap cannot check.
    #[error("{0}")]
    Usage(String),
}

impl From<kube::Error> for CliError {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) if status.code == 401 => Self::Unauthorized(status.message),
            kube::Error::Api(status) => Self::Rejected(status.message),
            kube::Error::Service(error) => Self::Unreachable(error),
            kube::Error::HyperError(_) => Self::Unreachable("the connection was closed".into()),
            other => Self::Cluster(other),
        }
    }
}

impl CliError {
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { path, source }
    }
}

/// Prints a line to stdout. Errors are ignored, because a closed pipe only means that the reader is done.
pub fn print_line(line: &str) {
    let _ = writeln!(io::stdout().lock(), "{line}");
}

/// Prints a hint for the operator to stderr, which keeps stdout machine-readable.
pub fn print_hint(line: &str) {
    let _ = writeln!(io::stderr().lock(), "{line}");
}

/// Replaces control characters, so that text from a module or an API object cannot drive the terminal.
pub fn printable(line: &str) -> String {
    line.replace(char::is_control, "\u{fffd}")
}

/// Prints an error and its causes to stderr.
pub fn print_error(error: &(dyn std::error::Error + 'static)) {
    let _ = writeln!(io::stderr().lock(), "error: {}", error_chain(error));
}

/// Runs a subcommand's future on a new tokio runtime.
pub fn block_on<T>(future: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    // rustls needs a default provider when more than one is compiled in.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let runtime = start_runtime(&mut Builder::new_multi_thread())?;

    // This thread is no worker, so it has no park hook. It purges instead, or the pages that it used at startup would stay resident.
    let result = runtime.block_on(async {
        tokio::select! {
            result = Box::pin(future) => result,
            never = crate::allocator::purge_periodically() => match never {},
        }
    });
    // Do not wait for blocking tasks, such as a pending read.
    runtime.shutdown_background();
    result
}

/// Returns the runtime that is reserved for Raft, which lasts as long as the process.
pub fn raft_runtime() -> Result<Handle, CliError> {
    static RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);

    let mut slot = RUNTIME.lock().unwrap_or_else(PoisonError::into_inner);
    let runtime = match slot.take() {
        Some(runtime) => runtime,
        // One thread can send heartbeats while the other encodes a large entry.
        None => start_runtime(Builder::new_multi_thread().worker_threads(2).thread_name("raft"))?,
    };
    Ok(slot.insert(runtime).handle().clone())
}

fn start_runtime(builder: &mut Builder) -> Result<Runtime, CliError> {
    let runtime = builder.enable_all().on_thread_park(crate::allocator::collect_thread).build();
    runtime.map_err(|source| CliError::System { action: "start the async runtime", source })
}

/// Returns the path of this executable, which the agent runs again as the runtime.
pub fn current_executable() -> Result<PathBuf, CliError> {
    std::env::current_exe().map_err(|source| CliError::System { action: "locate the coracle executable", source })
}
