//! The Pod's IPC and UTS namespaces and its sysctls.
//!
//! A namespace is owned by the user namespace of its creator. In a Pod with a user namespace, the Pod's root must
//! create them, or it could not modify them. A child therefore becomes the Pod's root and creates them, and the shim
//! joins them while remaining host root.

use std::{
    fs,
    io::{self, Read, Write},
    os::fd::OwnedFd,
    path::Path,
};

use cni::Namespace;
use nix::{
    libc,
    sched::{CloneFlags, setns, unshare},
    sys::{
        prctl,
        signal::{Signal, kill},
        wait::waitpid,
    },
    unistd::{ForkResult, Gid, Uid, fork, getpid, setresgid, setresuid},
};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::message::Settings;

/// Opens the Pod's user namespace, which owns the network namespace that this process is in.
///
/// # Errors
/// Fails if a syscall fails.
pub fn user_namespace() -> io::Result<OwnedFd> {
    Namespace::of_process(getpid().as_raw())?.user_namespace()
}

/// Makes this process root of the user namespace `users`. The process must be single-threaded.
///
/// # Errors
/// Fails if a syscall fails.
pub fn become_root_of(users: &OwnedFd) -> io::Result<()> {
    setns(users, CloneFlags::CLONE_NEWUSER)?;
    let (user, group) = (Uid::from_raw(0), Gid::from_raw(0));
    setresgid(group, group, group)?;
    Ok(setresuid(user, user, user)?)
}

/// Creates the Pod's shared namespaces and moves this process into them. The process must be single-threaded.
///
/// # Errors
/// Fails if a syscall fails or a sysctl cannot be set.
pub fn enter(settings: &Settings) -> io::Result<()> {
    let mut flags = CloneFlags::empty();
    flags.set(CloneFlags::CLONE_NEWIPC, !settings.host_ipc);
    flags.set(CloneFlags::CLONE_NEWUTS, settings.host_name.is_some());

    let create = || {
        unshare(flags)?;
        settings.sysctls.iter().try_for_each(|(name, value)| {
            let path = Path::new("/proc/sys").join(name.replace('.', "/"));
            fs::write(path, value)
                .map_err(|error| io::Error::new(error.kind(), format!("failed to set {name}: {error}")))
        })
    };

    if settings.users.is_some() {
        join_child(flags, create)?
    } else {
        create()?
    }

    match &settings.host_name {
        Some(name) => fs::write("/proc/sys/kernel/hostname", name),
        None => Ok(()),
    }
}

/// Runs `create` in a child that is the Pod's root, then joins the child's `namespaces`.
fn join_child(namespaces: CloneFlags, create: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let users = user_namespace()?;
    let (mut reader, mut writer) = io::pipe()?;

    // SAFETY: this process is single-threaded.
    let child = match unsafe { fork() }? {
        ForkResult::Parent { child } => child,
        ForkResult::Child => {
            drop(reader);
            let created = become_root_of(&users).and_then(|()| create());
            let _ = match created.and_then(|()| Ok(prctl::set_pdeathsig(Signal::SIGKILL)?)) {
                Ok(()) => writer.write_all(&[0]),
                Err(error) => writer.write_all(error.to_string().as_bytes()),
            };
            drop(writer);

            // SAFETY: the child waits to be killed. `_exit` skips the cleanup of state inherited from the parent.
            unsafe {
                libc::pause();
                libc::_exit(0)
            }
        }
    };

    drop(writer);
    let mut reply = Vec::new();
    let received = reader.read_to_end(&mut reply);
    let joined = received.and_then(|_| match reply[..] {
        [0] => {
            let process = Pid::from_raw(child.as_raw()).ok_or(io::ErrorKind::NotFound)?;
            Ok(setns(pidfd_open(process, PidfdFlags::empty())?, namespaces)?)
        }
        _ => Err(io::Error::other(String::from_utf8_lossy(&reply).into_owned())),
    });

    kill(child, Signal::SIGKILL)?;
    waitpid(child, None)?;
    joined
}
