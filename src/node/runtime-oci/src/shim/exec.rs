//! Executes a command in a running container.
//!
//! libcontainer 0.7.0 applies no seccomp filter to exec'd processes, so this module enters the container itself and
//! confines the command exactly like the container's init process. It reuses only libcontainer's final
//! privilege-dropping steps.

use std::{
    fs,
    path::{Path, PathBuf},
};

use libcontainer::{
    apparmor::apply_profile,
    capabilities::{drop_privileges, reset_effective},
    oci_spec::{
        OciSpecError,
        runtime::{LinuxNamespaceType, Process, Spec},
    },
    syscall::{Syscall, syscall::create_syscall},
};
use nix::{
    sched::{CloneFlags, setns},
    sys::{prctl, stat::Mode},
    unistd::{ForkResult, Gid, chdir, dup2_stderr, dup2_stdin, dup2_stdout, fork, getpid, setgroups, setsid},
};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::{
    BoxError,
    executor::{self, CommandError},
    report::Reporter,
    seccomp::Filter,
    stdio::{Stdio, StdioError},
};
use crate::{
    cgroup::{Cgroup, CgroupError},
    kernel::close_range,
    terminal::TERM,
};

/// A failure to execute a command in a container.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    #[error(transparent)]
    Spec(#[from] OciSpecError),
    #[error("the container has no process")]
    NoProcess,
    #[error(transparent)]
    Stdio(#[from] StdioError),
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error("failed to {action}: {}", errno.desc())]
    Syscall { action: &'static str, errno: nix::Error },
    #[error("failed to {action}: {source}")]
    Confine { action: &'static str, source: BoxError },
    #[error("failed to chdir to {path}: {}", errno.desc())]
    Chdir { path: PathBuf, errno: nix::Error },
    #[error("failed to chdir to {0}: it is outside the container")]
    WorkingDirOutside(PathBuf),
    #[error(transparent)]
    Command(CommandError),
}

fn syscall_failed(action: &'static str) -> impl FnOnce(nix::Error) -> ExecError {
    move |errno| ExecError::Syscall { action, errno }
}

fn failed<E: Into<BoxError>>(action: &'static str) -> impl FnOnce(E) -> ExecError {
    move |source| ExecError::Confine { action, source: source.into() }
}

/// Runs `command` with the process settings of the container in `dir`. `init_pid` is the container's init process, and
/// `root` is the host UID of its root user. The calling process enters the container, so it must be a throwaway child.
///
/// # Errors
/// Returns failures that occur before the command's process is forked.
pub fn exec_in_container(
    dir: &Path,
    (init_pid, root): (i32, u32),
    cgroup: &Cgroup,
    command: Vec<String>,
    stdio: Stdio,
    reporter: Reporter,
) -> Result<(), ExecError> {
    let spec = Spec::load(dir.join("config.json"))?;
    let mut process = spec.process().clone().ok_or(ExecError::NoProcess)?;
    process.set_args(Some(command));
    let ([stdin, stdout, stderr], console) = stdio.split(root + process.user().uid())?;
    let environment = process.env().clone().unwrap_or_default();
    if console.is_some() && !environment.iter().any(|pair| pair.starts_with("TERM=")) {
        process.set_env(Some([environment, vec![TERM.to_owned()]].concat()));
    }

    // Keep the container from inspecting this process while it still holds host descriptors.
    prctl::set_dumpable(false).map_err(syscall_failed("clear the dumpable flag"))?;
    if let Some(score) = process.oom_score_adj() {
        fs::write("/proc/self/oom_score_adj", score.to_string()).map_err(failed("set oom_score_adj"))?;
    }

    // This precedes entering the cgroup, so that it does not count against the container's CPU limit.
    let profile = spec.linux().as_ref().and_then(|linux| linux.seccomp().as_ref());
    let filter = profile.map(|profile| Filter::cached(profile, dir)).transpose();
    let filter = filter.map_err(failed("compile the seccomp filter"))?;

    // The shim has not reaped the init process, so its PID cannot have been reused.
    let init_pid = Pid::from_raw(init_pid).ok_or(ExecError::NoProcess)?;
    let container = pidfd_open(init_pid, PidfdFlags::empty()).map_err(failed("open the container's pidfd"))?;
    cgroup.enter(getpid().as_raw())?;

    // A process in the user namespace cannot raise its own rlimits.
    set_rlimits(&process)?;
    setns(&container, namespaces(&spec)).map_err(syscall_failed("enter the container's namespaces"))?;

    // SAFETY: this process is single-threaded.
    match unsafe { fork() }.map_err(syscall_failed("fork"))? {
        ForkResult::Parent { child } => {
            reporter.process(child.as_raw());
            Ok(())
        }
        ForkResult::Child => super::child(reporter, |_| {
            setsid().map_err(syscall_failed("create a session"))?;
            dup2_stdin(&stdin).map_err(syscall_failed("set standard input"))?;
            dup2_stdout(&stdout).map_err(syscall_failed("set standard output"))?;
            dup2_stderr(&stderr).map_err(syscall_failed("set standard error"))?;
            drop((stdin, stdout, stderr, container));
            confine(&process, filter.as_ref())?;
            Err(ExecError::Command(executor::run(&process, console)))
        }),
    }
}

/// Returns the namespaces in the container's spec. This process inherits the others from the shim.
fn namespaces(spec: &Spec) -> CloneFlags {
    let own = spec.linux().as_ref().and_then(|linux| linux.namespaces().clone()).unwrap_or_default();
    own.iter().fold(CloneFlags::empty(), |all, namespace| {
        all | match namespace.typ() {
            LinuxNamespaceType::Mount => CloneFlags::CLONE_NEWNS,
            LinuxNamespaceType::Cgroup => CloneFlags::CLONE_NEWCGROUP,
            LinuxNamespaceType::Uts => CloneFlags::CLONE_NEWUTS,
            LinuxNamespaceType::Ipc => CloneFlags::CLONE_NEWIPC,
            LinuxNamespaceType::User => CloneFlags::CLONE_NEWUSER,
            LinuxNamespaceType::Pid => CloneFlags::CLONE_NEWPID,
            LinuxNamespaceType::Network => CloneFlags::CLONE_NEWNET,
            LinuxNamespaceType::Time => CloneFlags::empty(),
        }
    })
}

/// Applies the container's rlimits to this process and its future children.
pub fn set_rlimits(process: &Process) -> Result<(), ExecError> {
    let syscalls = create_syscall();
    let mut limits = process.rlimits().iter().flatten();
    limits.try_for_each(|limit| syscalls.set_rlimit(limit)).map_err(failed("set rlimits"))
}

/// Applies the container's user, capabilities, AppArmor profile and seccomp filter, in libcontainer's order.
fn confine(process: &Process, filter: Option<&Filter>) -> Result<(), ExecError> {
    let syscalls = create_syscall();
    let syscalls: &dyn Syscall = syscalls.as_ref();
    nix::sys::stat::umask(Mode::from_bits_truncate(0o022));
    chdir(process.cwd()).map_err(|errno| ExecError::Chdir { path: process.cwd().clone(), errno })?;

    // The container may have replaced the directory with a symlink through /proc to a host directory (CVE-2024-21626).
    // Such a directory has no absolute path here.
    if !std::env::current_dir().is_ok_and(|dir| dir.is_absolute()) {
        return Err(ExecError::WorkingDirOutside(process.cwd().clone()));
    }
    if let Some(profile) = process.apparmor_profile() {
        apply_profile(profile).map_err(failed("apply the AppArmor profile"))?;
    }

    let user = process.user();
    let groups: Vec<Gid> = user.additional_gids().iter().flatten().map(|group| Gid::from_raw(*group)).collect();
    setgroups(&groups).map_err(failed("set supplementary groups"))?;
    syscalls.set_id(user.uid().into(), user.gid().into()).map_err(failed("set the user"))?;
    close_on_exec()?;

    let no_new_privileges = process.no_new_privileges() == Some(true);
    let load = || filter.map_or(Ok(()), Filter::load).map_err(syscall_failed("load the seccomp filter"));

    // Without no_new_privs, loading a filter needs CAP_SYS_ADMIN, so it must precede dropping capabilities.
    if !no_new_privileges {
        load()?;
    }

    reset_effective(syscalls).map_err(failed("reset capabilities"))?;
    if let Some(capabilities) = process.capabilities() {
        drop_privileges(capabilities, syscalls).map_err(failed("drop capabilities"))?;
    }

    if no_new_privileges {
        prctl::set_no_new_privs().map_err(failed("set no_new_privs"))?;
        load()?;
    }
    Ok(())
}

/// Marks all inherited descriptors close-on-exec, so that none leaks into the container.
fn close_on_exec() -> Result<(), ExecError> {
    // SAFETY: this only sets a flag. No descriptor is closed before exec.
    unsafe { close_range(3, nix::libc::CLOSE_RANGE_CLOEXEC) }.map_err(syscall_failed("mark descriptors close-on-exec"))
}
