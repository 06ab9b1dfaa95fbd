//! Replaces the process with the installed binary, and reads what the previous process has handed over.

use std::{
    ffi::OsStr,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd},
        unix::{ffi::OsStrExt, process::CommandExt},
    },
    process::Command,
    time::Duration,
};

use cli_base::{CliError, process::current_executable};
use net_utils::inherited;
use nix::sys::signal::{SigHandler, Signal, signal};
use rustix::io::{FdFlags, fcntl_getfd, fcntl_setfd};

use crate::upgrade::{fallback, launcher};

/// The environment variable with the inherited descriptors, as `FD=NAME FD=NAME`.
const FDS_VARIABLE: &str = "CORACLE_INHERITED_FDS";
/// Keeps the variable within the kernel's limit of 128 KiB. Further listeners are bound again.
const FDS_MAX: usize = 2000;
/// The time after which a listener that the new configuration does not use is closed.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(15);
/// The environment variable with the number of consecutive restarts after a panic.
const PANIC_RESTARTS_VARIABLE: &str = "CORACLE_PANIC_RESTARTS";

/// The state that the next process receives.
#[derive(Debug, Clone, Copy)]
pub enum Handover {
    Nothing,
    Listeners,
    PanicRestarts(u32),
}

/// Executes the [`successor`] with this process's arguments. Returns only if that fails.
pub fn replace_process(handover: Handover) -> CliError {
    let mut successor = match successor() {
        Ok(successor) => successor,
        Err(error) => return error,
    };
    successor.args(std::env::args_os().skip(1)).env(FDS_VARIABLE, "").env_remove(PANIC_RESTARTS_VARIABLE);

    // The descriptors must stay open until the `exec`.
    let fds;
    match handover {
        Handover::Nothing => {}
        Handover::Listeners => {
            fds = inherited::take_for_successor();
            let passed = fds.iter().take(FDS_MAX).filter(|(_, fd)| fcntl_setfd(fd, FdFlags::empty()).is_ok());
            let entries: Vec<_> = passed.map(|(name, fd)| format!("{}={name}", fd.as_fd().as_raw_fd())).collect();
            successor.env(FDS_VARIABLE, entries.join(" "));
        }
        Handover::PanicRestarts(count) => {
            successor.env(PANIC_RESTARTS_VARIABLE, count.to_string());
        }
    }

    ignore_hangups();
    CliError::System { action: "restart in place", source: successor.exec() }
}

/// Returns the count of [`Handover::PanicRestarts`], or 0 after any other start.
pub fn panic_restarts() -> u32 {
    std::env::var(PANIC_RESTARTS_VARIABLE).ok().and_then(|count| count.parse().ok()).unwrap_or(0)
}

/// Receives the descriptors of [`Handover::Listeners`].
pub fn adopt_listeners(is_trial: bool) {
    let Ok(list) = std::env::var(FDS_VARIABLE) else { return };
    for (number, name) in list.split(' ').filter_map(|entry| entry.split_once('=')) {
        let Some(number) = number.parse::<RawFd>().ok().filter(|number| *number > 2) else { continue };
        // SAFETY: `fcntl` fails for a descriptor that is not open.
        let fd = unsafe { BorrowedFd::borrow_raw(number) };
        if fcntl_getfd(fd) == Ok(FdFlags::empty()) && fcntl_setfd(fd, FdFlags::CLOEXEC).is_ok() {
            // SAFETY: every descriptor that has an owner in this process is close-on-exec, and this one was not.
            inherited::receive(name.to_owned(), unsafe { OwnedFd::from_raw_fd(number) });
        }
    }

    // During a trial the launcher has copies, so a component that starts late could not bind the port again.
    if !is_trial {
        tokio::spawn(async {
            tokio::time::sleep(CLAIM_TIMEOUT).await;
            inherited::close_unclaimed();
        });
    }
}

/// Keeps a SIGHUP from killing the next binary before it has installed its handler.
pub fn ignore_hangups() {
    // SAFETY: this installs no handler.
    let _ = unsafe { signal(Signal::SIGHUP, SigHandler::SigIgn) };
}

/// Returns a command for the path from which this process was started, where a package may have put another binary
/// since.
///
/// # Errors
/// Fails if `/proc` is not mounted.
pub fn successor() -> Result<Command, CliError> {
    if let Some(path) = launcher::path() {
        let mut command = Command::new(path);
        command.env_remove(launcher::VARIABLE).env_remove(fallback::VARIABLE);
        return Ok(command);
    }

    let executable = current_executable()?;
    let path = executable.as_os_str().as_bytes();
    // The kernel adds this suffix once the file has been replaced.
    Ok(Command::new(OsStr::from_bytes(path.strip_suffix(b" (deleted)").unwrap_or(path))))
}
