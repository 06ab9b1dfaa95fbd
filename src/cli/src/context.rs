//! Shared by all subcommands: the error type, output and the async runtime.

use std::{
    future::Future,
    io::{self, Write},
    path::{Path, PathBuf},
};

use component_base::errors::error_chain;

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
    /// The Wasm instance pool does not fit.
    #[error(transparent)]
    PoolSize(#[from] ::runtime::PoolSizeError),
    /// An image operation failed.
    #[error(transparent)]
    Images(#[from] ::images::ImageError),
    /// The dashboard failed to start.
    #[error(transparent)]
    Dashboard(#[from] ::dashboard::Error),
    /// A project failed to build.
    #[error(transparent)]
    Build(#[from] crate::run::BuildError),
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
    /// A kubeconfig is missing or invalid.
    #[error("kubeconfig {path}: {reason}")]
    Kubeconfig {
        /// The kubeconfig's path.
        path: PathBuf,
        /// The problem with it.
        reason: String,
    },
    /// The API server returned an error status.
    #[error("the API server rejected the request: {0}")]
    Rejected(String),
    /// No server is reachable.
    #[error("failed to reach any server (is the cluster running?)")]
    Unreachable(#[source] Box<dyn std::error::Error + Send + Sync>),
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
    /// An error that the user can fix, with its complete message.
    #[error("{0}")]
    Usage(String),
}

impl From<kube::Error> for CliError {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) => Self::Rejected(status.message),
            kube::Error::Service(error) => Self::Unreachable(error),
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

/// Prints an error and its causes to stderr.
pub fn print_error(error: &(dyn std::error::Error + 'static)) {
    let _ = writeln!(io::stderr().lock(), "error: {}", error_chain(error));
}

/// Runs a subcommand's future on a new tokio runtime.
pub fn block_on<T>(future: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    // rustls needs a default provider when more than one is compiled in.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .on_thread_park(crate::allocator::collect_thread)
        .build()
        .map_err(|source| CliError::System { action: "start the async runtime", source })?;
    runtime.spawn(crate::allocator::purge_periodically());

    let result = runtime.block_on(future);
    // Do not wait for blocking tasks, such as a pending read.
    runtime.shutdown_background();
    result
}

/// Returns the path of this executable, which the agent runs again as the runtime.
pub fn current_executable() -> Result<PathBuf, CliError> {
    std::env::current_exe().map_err(|source| CliError::System { action: "locate the coracle executable", source })
}
