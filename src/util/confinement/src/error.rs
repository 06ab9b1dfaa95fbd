//! The crate's error type.

use std::{io, path::PathBuf};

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
}
