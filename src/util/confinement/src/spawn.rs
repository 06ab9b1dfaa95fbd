//! Starts a process in a new PID namespace.

use std::{io, panic, thread};

use nix::{
    libc,
    sched::{CloneFlags, unshare},
};
use tokio::{
    process::{Child, Command},
    runtime::Handle,
};

/// Spawns `command` as PID 1 of a new PID namespace, or as an ordinary child if the caller may not create one.
///
/// PID 1 ignores the signals that it does not handle, so stop it with `SIGKILL`. `PR_SET_PDEATHSIG` does not work in the child.
///
/// # Errors
/// Fails if the command cannot be started, or outside a tokio runtime.
pub fn spawn(command: &mut Command) -> io::Result<Child> {
    let runtime = Handle::try_current().map_err(io::Error::other)?;

    // The namespace would also apply to all later children of the thread.
    on_new_thread(|| {
        let _context = runtime.enter();
        unshare_pids()?;
        command.spawn()
    })
}

/// Creates a PID namespace for the children of the calling thread. Returns `false` if that is denied.
pub(crate) fn unshare_pids() -> io::Result<bool> {
    Ok(unless_denied(unshare(CloneFlags::CLONE_NEWPID))?.is_some())
}

/// Returns `None` if the kernel lacks a feature, or a security policy or a sysctl forbids it.
pub(crate) fn unless_denied<T>(result: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    const DENIED: [i32; 5] = [libc::EPERM, libc::EACCES, libc::ENOSYS, libc::EINVAL, libc::ENOSPC];

    match result.map_err(Into::<io::Error>::into) {
        Err(error) if error.raw_os_error().is_some_and(|code| DENIED.contains(&code)) => Ok(None),
        result => result.map(Some),
    }
}

/// Runs `work` on a thread that exits afterwards.
pub(crate) fn on_new_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, work)?.join().unwrap_or_else(|cause| panic::resume_unwind(cause))
    })
}
