//! Locates this executable, and finds and stops the process that has locked a PID file.

use std::{
    fs, io,
    os::{fd::OwnedFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
    time::Duration,
};

use fs_utils::pid_file::PidFile;
use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};
use tokio::io::unix::AsyncFd;

use crate::CliError;

/// How long a process may take to exit after SIGTERM. This is also systemd's default.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the path of this executable.
pub fn current_executable() -> Result<PathBuf, CliError> {
    std::env::current_exe().map_err(|source| CliError::System { action: "locate the coracle executable", source })
}

/// The process that has locked a PID file.
#[derive(Debug)]
pub struct LockHolder {
    /// The process ID.
    pub pid: Pid,
    pidfd: OwnedFd,
}

impl LockHolder {
    /// Returns `None` if `pid_file` is not locked.
    ///
    /// # Errors
    /// Fails if the PID in the file is not that of the holder, which happens if it runs in another PID namespace.
    pub fn find(pid_file: &Path) -> io::Result<Option<Self>> {
        if !PidFile::is_locked(pid_file) {
            return Ok(None);
        }

        let pid = fs::read_to_string(pid_file)?.trim().parse().ok().filter(|pid| *pid > 0).and_then(Pid::from_raw);
        let holder = match pid.map(|pid| (pid, pidfd_open(pid, PidfdFlags::empty()))) {
            None | Some((_, Err(Errno::SRCH))) => None,
            Some((pid, pidfd)) => may_have_open(pid, pid_file).then_some(Self { pid, pidfd: pidfd? }),
        };

        // The holder may have exited in the meantime.
        if holder.is_none() && PidFile::is_locked(pid_file) {
            let path = pid_file.display();
            return Err(io::Error::other(format!("{path} is locked by an unknown process; stop that process first")));
        }
        Ok(holder)
    }
}

/// The descriptors of a process that is not dumpable are hidden even from its own user, and so are the targets of
/// those in another user namespace. Those of a process that is exiting disappear before its locks are released.
fn may_have_open(pid: Pid, file: &Path) -> bool {
    let inode = |path: &Path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()));
    let Ok(wanted) = inode(file) else { return false };
    let may_match = |descriptor: fs::DirEntry| match inode(&descriptor.path()) {
        Ok(target) => target == wanted,
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    };
    let descriptors = || fs::read_dir(format!("/proc/{}/fd", pid.as_raw_nonzero())).map(Iterator::flatten);

    descriptors().is_ok_and(|mut all| all.any(may_match))
        || match descriptors() {
            Ok(mut all) => all.next().is_none(),
            Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
        }
}

/// Sends SIGTERM to the process that has locked `pid_file`, then SIGKILL after a timeout, and waits for it to exit.
/// Returns whether there was one.
///
/// # Errors
/// Fails if the process cannot be identified or signalled.
pub async fn terminate(pid_file: &Path) -> io::Result<bool> {
    let Some(holder) = LockHolder::find(pid_file)? else { return Ok(false) };
    // SAFETY: the `OwnedFd` keeps its descriptor open until it is dropped, and nothing replaces it.
    let process = unsafe { AsyncFd::register(holder.pidfd) }?;

    for signal in [Signal::TERM, Signal::KILL] {
        match pidfd_send_signal(process.get_ref(), signal) {
            Err(Errno::SRCH) => return Ok(true),
            sent => sent?,
        }
        if let Ok(exit) = tokio::time::timeout(STOP_TIMEOUT, process.readable()).await {
            return exit.map(|_| true);
        }
    }
    Err(io::Error::other(format!("process {} did not exit after SIGKILL", holder.pid.as_raw_nonzero())))
}

#[cfg(test)]
mod tests {
    use rustix::process::{WaitId, WaitIdOptions, waitid};

    use super::*;

    #[test]
    fn process_that_does_not_hold_the_lock_is_not_reported() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("pid");
        let lock = PidFile::acquire(&path).expect("lock file");
        assert_eq!(
            LockHolder::find(&path).expect("find holder").map(|holder| holder.pid),
            Some(rustix::process::getpid())
        );

        // A holder in another PID namespace writes a PID that means nothing here.
        fs::write(&path, std::os::unix::process::parent_id().to_string()).expect("write PID");
        assert!(LockHolder::find(&path).expect_err("wrong PID").to_string().contains("unknown process"));

        drop(lock);
        assert!(LockHolder::find(&path).expect("read unlocked file").is_none());
    }

    #[test]
    fn exiting_process_is_still_the_holder() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("pid");
        let _lock = PidFile::acquire(&path).expect("lock file");
        let mut zombie = std::process::Command::new("true").spawn().expect("run true");
        let pid = Pid::from_child(&zombie);
        waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).expect("wait for exit");

        fs::write(&path, zombie.id().to_string()).expect("write PID");
        assert_eq!(LockHolder::find(&path).expect("find holder").map(|holder| holder.pid), Some(pid));
        zombie.wait().expect("reap process");
    }
}
