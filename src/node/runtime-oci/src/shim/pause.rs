//! The pause process: PID 1 of a Pod with `shareProcessNamespace`.
//!
//! Containers find its PID namespace through a symlink in the Pod's directory. It reaps orphans. It dies with the shim,
//! and the containers die with it. Containers can see it, and one with `CAP_SYS_PTRACE` can inspect it, so it has no
//! privileges, no file system and no open descriptors.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::symlink,
    },
};

use nix::{
    libc,
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns, unshare},
    sys::{
        prctl,
        signal::{SigHandler, Signal, signal},
        wait::waitpid,
    },
    unistd::{ForkResult, Gid, Uid, chdir, dup2_stdin, fork, pause, pivot_root, setgroups, setresgid, setresuid},
};
use rustix::process::{Pid, PidfdFlags, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid};

use super::namespaces;
use crate::{
    kernel::close_range,
    message::{PID_NAMESPACE_LINK, Settings},
};

/// The mount point for the empty root. `/proc` exists on every host and is accessible to every user.
const EMPTY_ROOT: &str = "/proc";
/// The UID and GID of the unprivileged user `nobody`.
const NOBODY: u32 = 65534;

/// The pause process. Dropping this kills it.
pub struct PauseProcess {
    pub pid: i32,
    pidfd: OwnedFd,
}

impl PauseProcess {
    /// Starts the Pod's pause process. The calling process must be single-threaded.
    ///
    /// # Errors
    /// Fails if a syscall fails.
    pub fn spawn(settings: &Settings) -> io::Result<Self> {
        let host_pid_namespace = File::open("/proc/self/ns/pid")?;
        let (mut ready_reader, ready) = io::pipe()?;
        let child = if settings.users.is_some() {
            fork_in_user_namespace(&ready)?
        } else {
            unshare(CloneFlags::CLONE_NEWPID)?;
            // SAFETY: this process is single-threaded.
            let child = match unsafe { fork() }? {
                ForkResult::Child => run_pause(&ready),
                ForkResult::Parent { child } => child.as_raw(),
            };
            // The shim's later children must not be in the Pod's PID namespace.
            setns(&host_pid_namespace, CloneFlags::CLONE_NEWPID)?;
            child
        };

        drop(ready);
        let process = Pid::from_raw(child).ok_or(io::ErrorKind::NotFound)?;
        let pause = Self { pid: child, pidfd: pidfd_open(process, PidfdFlags::empty())? };
        ready_reader.read_exact(&mut [0])?;
        let link = settings.dir.join(PID_NAMESPACE_LINK);
        // An earlier shim may have left the link.
        let _ = fs::remove_file(&link);
        symlink(format!("/proc/{child}/ns/pid"), link)?;
        Ok(pause)
    }
}

impl Drop for PauseProcess {
    fn drop(&mut self) {
        // The process may have exited and been reaped already.
        let _ = pidfd_send_signal(&self.pidfd, rustix::process::Signal::KILL);
        let _ = waitid(WaitId::PidFd(self.pidfd.as_fd()), WaitIdOptions::EXITED);
    }
}

/// Creates the PID namespace as root of the Pod's user namespace, so that the user namespace owns it. Returns the PID
/// of the pause process, which is a child of this process.
fn fork_in_user_namespace(ready: &io::PipeWriter) -> io::Result<i32> {
    let users = namespaces::user_namespace()?;
    let (mut pid_reader, mut pid_writer) = io::pipe()?;

    // SAFETY: this process is single-threaded.
    let intermediate = match unsafe { fork() }? {
        ForkResult::Parent { child } => child,
        ForkResult::Child => {
            let entered = namespaces::become_root_of(&users).and_then(|()| Ok(unshare(CloneFlags::CLONE_NEWPID)?));
            if entered.is_ok() {
                let flags = libc::CLONE_PARENT | libc::SIGCHLD;
                // SAFETY: this process is single-threaded.
                let pause_pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) };
                if pause_pid == 0 {
                    drop(pid_writer);
                    run_pause(ready);
                }
                // If nothing is written, the parent reads EOF and reports a failure.
                let _ = i32::try_from(pause_pid).map(|pause_pid| pid_writer.write_all(&pause_pid.to_ne_bytes()));
            }

            // SAFETY: `_exit` skips the cleanup of state inherited from the parent.
            unsafe { libc::_exit(0) }
        }
    };

    drop(pid_writer);
    let mut pause_pid = [0; 4];
    let received = pid_reader.read_exact(&mut pause_pid);
    waitpid(intermediate, None)?;
    received.map(|()| i32::from_ne_bytes(pause_pid))
}

fn run_pause(ready: &io::PipeWriter) -> ! {
    if isolate(ready).is_err() {
        // SAFETY: `_exit` skips the cleanup of state inherited from the parent.
        unsafe { libc::_exit(1) }
    }
    loop {
        pause();
    }
}

/// Drops all access to the host, then signals readiness on `ready`.
fn isolate(ready: &io::PipeWriter) -> io::Result<()> {
    let none = None::<&str>;
    // With SIGCHLD ignored, the kernel reaps children automatically.
    // SAFETY: no handler is installed.
    unsafe { signal(Signal::SIGCHLD, SigHandler::SigIgn) }?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    mount(Some("tmpfs"), EMPTY_ROOT, Some("tmpfs"), MsFlags::MS_RDONLY, none)?;
    chdir(EMPTY_ROOT)?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    setgroups(&[])?;

    let user = Uid::from_raw(NOBODY);
    let group = Gid::from_raw(NOBODY);
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    prctl::set_no_new_privs()?;

    // Changing the UID clears the parent-death signal, so set it afterwards.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    prctl::set_name(c"pause")?;
    dup2_stdin(ready)?;

    // SAFETY: no inherited descriptor is used again, except descriptor 0, which is closed last.
    unsafe {
        close_range(1, 0)?;
        let written = libc::write(0, [0u8].as_ptr().cast(), 1);
        libc::close(0);
        if written == 1 { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }
}
