//! The errors of operations on Pods and containers. The variants of [`LinuxError`] determine the CRI status code.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use crate::{
    cgroup::CgroupError, connection::CallError, kernel::MissingSyscall, spec::SpecError, validation::UnsupportedField,
};

/// A failed operation on a Linux container or Pod.
#[derive(Debug, thiserror::Error)]
pub enum LinuxError {
    /// The host or the runtime's user cannot run Linux containers.
    #[error("this node cannot run Linux containers: {0}")]
    Unavailable(#[source] Arc<HostError>),
    /// The Pod or container uses an unsupported field.
    #[error(transparent)]
    UnsupportedField(#[from] UnsupportedField),
    /// The request is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidRequest),
    /// A container or command failed to start, or a container failed to stop.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The shim exited during the request.
    #[error("the Pod's shim exited")]
    ShimExited,
    /// The container is not running.
    #[error("the container is not running")]
    NotRunning,
    /// An exec timed out.
    #[error("the command timed out after {seconds} s and was killed")]
    Timeout {
        /// The timeout.
        seconds: u64,
    },
    /// A syscall failed.
    #[error("failed to {action}: {source}")]
    System {
        /// The operation, as a verb phrase.
        action: String,
        /// The underlying error.
        source: io::Error,
    },
}

/// Returns a `map_err` closure for a syscall that failed during `action`.
pub(crate) fn syscall_error<E: Into<io::Error>>(action: impl Into<String>) -> impl FnOnce(E) -> LinuxError {
    let action = action.into();
    move |source| LinuxError::System { action, source: source.into() }
}

impl LinuxError {
    /// Converts a failure to use the host's cgroups.
    pub(crate) fn cgroups_unavailable(error: CgroupError) -> Self {
        Self::Unavailable(Arc::new(error.into()))
    }

    /// Converts the failure of an `Exec` request.
    pub(crate) fn from_exec(error: CallError) -> Self {
        match error {
            CallError::Closed => Self::NotRunning,
            error => StartError::Shim(error).into(),
        }
    }

    /// Converts the failure of a request that starts no process.
    pub(crate) fn from_call(error: CallError) -> Self {
        match error {
            CallError::Closed => Self::NotRunning,
            error => InvalidRequest::Shim(error).into(),
        }
    }
}

/// The reason that a node cannot run Linux containers.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// The runtime runs as this unprivileged UID.
    #[error("the runtime runs as user {0}, but root is required")]
    NotRoot(u32),
    /// The kernel is too old.
    #[error(transparent)]
    Kernel(#[from] MissingSyscall),
    /// Cgroups are missing or cannot be configured.
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    /// The shim's binary cannot be made read-only.
    #[error("failed to prepare {path}: {source}")]
    Executable {
        /// The binary.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// The reason that a request is invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRequest {
    /// The container's config and image do not yield an OCI spec.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The kernel rejected a resource limit.
    #[error(transparent)]
    Limit(CgroupError),
    /// The source of a `Bidirectional` mount, at this host path, cannot propagate mounts.
    #[error(
        "path {0} is not on a shared mount, which mountPropagation: Bidirectional requires; run mount --make-rshared on it"
    )]
    NotShared(String),
    /// The image has a symlink in place of this top-level system directory.
    #[error("/{0} in the image must not be a symlink")]
    SymlinkedSystemDir(&'static str),
    /// An exec has no command.
    #[error("the command is empty")]
    EmptyCommand,
    /// The shim did not accept the request.
    #[error(transparent)]
    Shim(CallError),
}

/// The reason that a container or command did not start, or a container did not stop.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The shim could not start the process.
    #[error(transparent)]
    Shim(CallError),
    /// The shim did not respond within this time.
    #[error("the container did not start within {} s", .0.as_secs())]
    Timeout(Duration),
    /// A command with a TTY did not send its PTY master.
    #[error("the command has no terminal")]
    NoTerminal,
    /// The container with this ID is still running, probably because it is blocked on I/O.
    #[error("container {0} did not exit after SIGKILL")]
    Unkillable(String),
}
