//! The error of a subcommand.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use tower::BoxError;

use crate::host_cluster::ACCESS_COMMAND;

/// The reason a subcommand failed. Messages name the fix where there is one.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum CliError {
    /// The configuration file of this host is invalid.
    #[error(transparent)]
    HostConfig(BoxError),
    /// An image operation failed.
    #[error(transparent)]
    Images(#[from] ::images::ImageError),
    /// The dashboard failed to start.
    #[error(transparent)]
    Dashboard(#[from] ::dashboard::Error),
    /// A project failed to build.
    #[error(transparent)]
    Build(#[from] crate::run::BuildError),
    /// A project's files cannot be shipped.
    #[error(transparent)]
    Filter(#[from] build_context::Error),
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
    /// `coracle secret` failed, or an app's secrets prevent its deployment.
    #[error(transparent)]
    Secret(#[from] crate::secret::SecretError),
    /// `coracle kv` failed.
    #[error(transparent)]
    Kv(#[from] crate::kv::KvError),
    /// `coracle dead-letters` failed.
    #[error(transparent)]
    DeadLetters(#[from] crate::dead_letters::DeadLetterError),
    /// Migrations are invalid, or `coracle migrations` failed.
    #[error(transparent)]
    Migrations(#[from] crate::migrations::MigrationsError),
    /// `coracle sql` failed.
    #[error(transparent)]
    Sql(#[from] crate::sql::SqlError),
    /// `coracle token` failed.
    #[error(transparent)]
    Token(#[from] crate::token::TokenError),
    /// A channel was not changed, or its sites have failed.
    #[error(transparent)]
    Channel(#[from] crate::channel::ChannelError),
    /// The local CA is missing or unusable.
    #[error("failed to export the local CA: {0}")]
    LocalCa(String),
    /// An API request could not be built.
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    /// The process exits with this code. The cause has been printed, or needs no message.
    #[error("exit code {0}")]
    Exit(u8),
    /// A file could not be read or written.
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    /// The file that an option names could not be read.
    #[error("{flag} {path}: {source}")]
    OptionFile { flag: &'static str, path: PathBuf, source: io::Error },
    /// The path that an option names could not be made absolute.
    #[error("{flag}: {source}")]
    OptionPath { flag: &'static str, source: io::Error },
    /// `coracle new` would overwrite files.
    #[error("failed to create a project in {0}: the directory is not empty")]
    ProjectDirNotEmpty(PathBuf),
    /// A `coracle.toml` is invalid.
    #[error("{path}:{line}: {reason}")]
    ProjectFile { path: PathBuf, line: usize, reason: String },
    /// The cluster registry returned an error response.
    #[error("failed to {action}: {message}")]
    Registry { action: String, message: String },
    /// A kubeconfig is missing or invalid.
    #[error("kubeconfig {path}: {reason}")]
    Kubeconfig { path: PathBuf, reason: String },
    /// The API server did not accept the kubeconfig's credentials.
    #[error(
        "the API server rejected the request: {0}; if the credentials have expired, renew them with `{ACCESS_COMMAND}` \
         on a server (for a laptop, with --user), or select another cluster with --context or --local"
    )]
    Unauthorized(String),
    /// The API server returned an error status.
    #[error("the API server rejected the request: {0}")]
    Rejected(String),
    /// No server is reachable.
    #[error("failed to reach any server (is the cluster running?)")]
    Unreachable(#[source] BoxError),
    /// The API server did not respond in time.
    #[error("no response within {} s", .0.as_secs())]
    Timeout(Duration),
    /// Any other API client error.
    #[error("API request failed: {0}")]
    Cluster(#[source] kube::Error),
    /// A syscall failed.
    #[error("failed to {action}: {source}")]
    System { action: &'static str, source: io::Error },
    /// The client binary lacks this subcommand.
    #[error(
        "`coracle {0}` needs the full binary on a Linux host, and this is the client; run it on a host of the cluster"
    )]
    NeedsHost(&'static str),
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
    /// Returns a `map_err` closure for an I/O error on `path`.
    pub fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { path, source }
    }
}
