//! The exit status of a container, modelled on that of a process.

use jiff::Timestamp;
use wasmtime::Trap;

use crate::memory::is_out_of_memory;

/// 128 + SIGINT.
pub(crate) const INTERRUPTED: i32 = 130;
/// 128 + SIGABRT.
const ABORTED: i32 = 134;
/// 128 + SIGKILL.
pub(crate) const KILLED: i32 = 137;
/// 128 + SIGPIPE.
pub(crate) const BROKEN_PIPE: i32 = 141;
/// 128 + SIGTERM.
pub(crate) const TERMINATED: i32 = 143;
/// The message ends up in the Pod's status.
const MESSAGE_BYTES_MAX: usize = 1024;

/// The exit of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// How the container exited.
    pub status: ExitStatus,
    /// When it exited.
    pub at: Timestamp,
}

/// How a guest exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExitStatus {
    /// The exit code.
    pub code: i32,
    /// `Completed`, `Error` or `OOMKilled`.
    pub reason: &'static str,
    /// The cause, unless the guest exited by itself.
    pub message: String,
}

impl ExitStatus {
    pub(crate) fn new(code: i32, message: &str) -> Self {
        let reason = if code == 0 { "Completed" } else { "Error" };
        Self { code, reason, message: message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned() }
    }

    /// Classifies an error that terminated the guest.
    pub(crate) fn from_error(error: &wasmtime::Error) -> Self {
        let message = error.downcast_ref::<Trap>().map_or_else(|| error.root_cause().to_string(), Trap::to_string);
        if is_out_of_memory(error) {
            return Self { reason: "OOMKilled", ..Self::new(KILLED, &message) };
        }
        Self::new(ABORTED, &message)
    }
}
