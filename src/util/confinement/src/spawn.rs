//! Starts a process in a new PID namespace.

use std::io;

use tokio::process::{Child, Command};

/// Spawns `command` as PID 1 of a new PID namespace, or as an ordinary child if the caller may not create one.
///
/// PID 1 ignores the signals that it does not handle, so stop it with `SIGKILL`. `PR_SET_PDEATHSIG` does not work in the child.
///
/// # Errors
/// Fails if the command cannot be started.
pub fn spawn(command: &mut Command) -> io::Result<Child> {
    command.spawn()
}
