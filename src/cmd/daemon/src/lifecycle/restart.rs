//! Restarts a role in place, so that every listener, certificate and rule uses the host's new address, or to reopen a
//! store that ran out of space.
//!
//! The process executes itself again. It keeps its PID, so it needs no service manager, and it adopts the runtime, so Pods
//! keep running.

use std::{
    ffi::OsStr,
    os::unix::{ffi::OsStrExt, process::CommandExt},
    process::Command,
    time::Duration,
};

use client::{CliError, process::current_executable, shutdown::Shutdown};
use futures::FutureExt;
use nix::sys::signal::{SigHandler, Signal, signal};

use crate::{lifecycle::reload::FDS_VARIABLE, upgrade::launcher};

/// Connections from an address that is gone never finish draining.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Awaits `stop` and restarts. Returns `Ok` only if shutdown was requested meanwhile.
///
/// # Errors
/// Fails if the binary cannot be executed.
pub async fn after(stop: impl Future<Output = ()>, shutdown: Shutdown) -> Result<(), CliError> {
    if tokio::time::timeout(STOP_TIMEOUT, stop).await.is_err() {
        tracing::info!("restarting before all connections have closed");
    }
    shutdown.now_or_never().ok_or_else(now)
}

/// Restarts at once. Returns only if the binary cannot be executed.
pub fn now() -> CliError {
    with_fds("")
}

/// Like [`now`], with this value of [`FDS_VARIABLE`].
pub fn with_fds(fds: &str) -> CliError {
    let mut successor = match successor() {
        Ok(successor) => successor,
        Err(error) => return error,
    };

    ignore_hangups();
    let source = successor.args(std::env::args_os().skip(1)).env(FDS_VARIABLE, fds).exec();
    CliError::System { action: "restart in place", source }
}

/// Keeps a SIGHUP from killing the next binary before it has installed its handler.
pub fn ignore_hangups() {
    // SAFETY: this installs no handler.
    let _ = unsafe { signal(Signal::SIGHUP, SigHandler::SigIgn) };
}

/// Returns a command for the path from which this process was started, where a package may have put another binary since.
///
/// # Errors
/// Fails if `/proc` is not mounted.
pub fn successor() -> Result<Command, CliError> {
    if let Some(path) = launcher::path() {
        let mut command = Command::new(path);
        command.env_remove(launcher::VARIABLE);
        return Ok(command);
    }

    let executable = current_executable()?;
    let path = executable.as_os_str().as_bytes();
    // The kernel adds this suffix once the file has been replaced.
    Ok(Command::new(OsStr::from_bytes(path.strip_suffix(b" (deleted)").unwrap_or(path))))
}
