//! The failures that any subcommand can have.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use api_client::RequestError;
use tower::BoxError;

/// The reason a subcommand failed. Messages name the fix where there is one.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum CliError {
    /// A configuration file of this host is invalid.
    #[error(transparent)]
    HostConfig(BoxError),
    /// The local cluster of `coracle run` is unusable.
    #[error(transparent)]
    LocalCluster(#[from] crate::local_cluster::LocalClusterError),
    /// The cluster, server or node to act on was not found.
    #[error(transparent)]
    Locate(#[from] crate::cluster::LocateError),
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
    /// A kubeconfig is missing or invalid.
    #[error("kubeconfig {path}: {reason}")]
    Kubeconfig { path: PathBuf, reason: String },
    /// An API request failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The API server did not respond in time.
    #[error("no response within {} s", .0.as_secs())]
    Timeout(Duration),
    /// A syscall failed.
    #[error("failed to {action}: {source}")]
    System { action: &'static str, source: io::Error },
    /// The arguments are invalid or contradict each other in a way that clap cannot check.
    #[error("{0}")]
    Usage(String),
}

impl From<kube::Error> for CliError {
    fn from(error: kube::Error) -> Self {
        Self::Request(error.into())
    }
}

impl CliError {
    /// Returns a `map_err` closure for an I/O error on `path`.
    pub fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { path, source }
    }
}
