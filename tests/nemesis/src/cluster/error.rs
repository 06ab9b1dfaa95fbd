//! The error type of operations on a cluster.

use std::{io, path::PathBuf, time::Duration};

use http::Method;
use kube::config::KubeconfigError;

use super::{Host, Member};
use crate::{dial::CertificateError, process::ProcessError};

/// The member list that a server last returned, or the error of that request.
pub type LastMembers = Box<Result<Vec<Member>, ClusterError>>;

/// A failed operation on a cluster.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum ClusterError {
    #[error("failed to {action}: {source}")]
    Io { action: &'static str, source: io::Error },
    #[error("failed to {action} {host}: {source}")]
    HostIo { action: &'static str, host: Host, source: io::Error },
    #[error("{path}: {source}")]
    Kubeconfig { path: PathBuf, source: Box<KubeconfigError> },
    #[error("{0} is not valid UTF-8")]
    NotUtf8(PathBuf),
    #[error(transparent)]
    Certificate(#[from] CertificateError),

    #[error("{0} was not started")]
    NotStarted(Host),
    #[error("{0} has no state and would bootstrap a new cluster without a join token")]
    WouldBootstrap(Host),
    #[error("{host}: {source}")]
    Process { host: Host, source: ProcessError },

    #[error("{host}: {method} {path}: {source}")]
    Request { host: Host, method: Method, path: String, source: Box<kube::Error> },
    #[error("{host}: {method} {path} timed out")]
    RequestTimeout { host: Host, method: Method, path: String },

    #[error("{stderr}")]
    CommandFailed { stderr: String },
    #[error("timed out after {} s", .0.as_secs())]
    CommandTimeout(Duration),
    #[error("coracle {arguments:?}: {source}")]
    Subcommand { arguments: Vec<String>, source: Box<ClusterError> },
    #[error("no server to {action}")]
    NoServer { action: &'static str },

    #[error(transparent)]
    Members(Box<kube::Error>),
    #[error("request timed out")]
    MembersTimeout,
    #[error("failed to join {host}: {source}")]
    Join { host: Host, source: Box<ClusterError> },
    #[error("expected {count} voters and a leader, but {through} reports {}", describe(.members))]
    Voters { count: usize, through: Host, members: LastMembers },
    #[error("{host} joined but is not a voter according to {through}: {}", describe(.members))]
    NotPromoted { host: Host, through: Host, members: LastMembers },
    #[error("failed to remove {host} through {through}: {}", describe(.members))]
    NotRemoved { host: Host, through: Host, members: LastMembers },
}

impl ClusterError {
    pub(super) fn io(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, source }
    }
}

/// A failed operation ends a run like a failed check, as one of its findings.
impl From<ClusterError> for String {
    fn from(error: ClusterError) -> Self {
        error.to_string()
    }
}

fn describe(members: &Result<Vec<Member>, ClusterError>) -> String {
    format!("{:?}", members.as_ref().map_err(ToString::to_string))
}
