//! The crate's error type.

use std::os::fd::RawFd;

use std::{
    io,
    path::{Path, PathBuf},
};

/// A failure to confine a process or to change its mounts.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A syscall failed.
    #[error("failed to {action}: {source}")]
    Syscall {
        /// The operation, as a verb and its object.
        action: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// An operation on a path failed.
    #[error("failed to {action} {path}: {source}")]
    Path {
        /// The operation, as a verb.
        action: &'static str,
        /// The path on the host.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Capabilities and Landlock would apply to only one of the threads.
    #[error("failed to confine the process: it has already started threads")]
    Threads,
    /// `..` would lead from the directory to the host's root.
    #[error("failed to confine the process: its descriptor {0} is a directory")]
    OpenDirectory(RawFd),
    /// The Landlock ruleset was rejected.
    #[error("failed to apply the Landlock rules: {0}")]
    Landlock(#[from] landlock::RulesetError),
    /// The seccomp filter was rejected.
    #[error("failed to install the seccomp filter: {0}")]
    Seccomp(#[from] seccompiler::Error),
}

impl Error {
    pub(crate) fn syscall<E: Into<io::Error>>(action: &'static str) -> impl FnOnce(E) -> Self {
        move |source| Self::Syscall { action, source: source.into() }
    }

    pub(crate) fn path(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Path { action, path: path.to_owned(), source }
    }
}
