//! Errors of compilation and composition.

use std::{
    io,
    path::{Path, PathBuf},
    process::ExitStatus,
};

use wasm_binary::backend::BackendError;

use super::child::{CPU_SECONDS_MAX, STALL_TIMEOUT};

/// A compilation failure.
#[derive(Debug, thiserror::Error)]
pub enum CompileError {
    /// The input is not valid WebAssembly. The diagnostic is text, because the child reports it on stderr.
    #[error("{0}")]
    Invalid(String),
    /// The code generator does not support the target.
    #[error(transparent)]
    Backend(BackendError),
    /// New code does not have the checksum that the binary's digest and the engine key require.
    #[error(
        "the code does not belong to this binary and engine; if the binary is corrupt, remove the image and pull it again"
    )]
    Mismatch,
    /// The compiler cannot be started, or cannot access its input or output.
    #[error("failed to {action} {path}: {source}")]
    Io {
        /// The operation, as a verb.
        action: &'static str,
        /// The path that was operated on.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The child cannot confine itself.
    #[error(transparent)]
    Confinement(#[from] confinement::Error),
    /// The child's exit status or output cannot be read.
    #[error("failed to wait for the compiler: {0}")]
    Wait(#[source] io::Error),
    /// The child exceeded its `RLIMIT_CPU`.
    #[error("the compiler exceeded its limit of {} s of CPU time", CPU_SECONDS_MAX)]
    CpuLimit,
    /// The child hangs.
    #[error("the compiler made no progress for {} s", STALL_TIMEOUT.as_secs())]
    Stalled,
    /// The child failed for another reason than invalid input.
    #[error("the compiler exited with code {code}: {stderr}")]
    Exited {
        /// The exit code.
        code: i32,
        /// The start of its error output.
        stderr: String,
    },
    /// The child was killed by a signal, for example by the OOM killer or after a crash.
    #[error("the compiler was killed ({status}): {stderr}")]
    Killed {
        /// The status, which names the signal.
        status: ExitStatus,
        /// The start of its error output.
        stderr: String,
    },
    /// The in-process compiler panicked or was cancelled.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl From<BackendError> for CompileError {
    fn from(error: BackendError) -> Self {
        match error {
            BackendError::Invalid(problem) => Self::Invalid(problem),
            error => Self::Backend(error),
        }
    }
}

impl CompileError {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}
