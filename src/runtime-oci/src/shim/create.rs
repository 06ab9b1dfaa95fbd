//! Creates a container's init process with libcontainer.
//!
//! libcontainer changes the calling process's name, OOM score and dumpable flag. It therefore runs in a short-lived
//! child, which also keeps the shim's memory small.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    path::Path,
};

use component_base::errors::error_chain;
use libcontainer::{
    container::builder::ContainerBuilder,
    oci_spec::runtime::{LinuxDeviceCgroup, LinuxNamespaceType, Spec},
    syscall::syscall::SyscallType,
};
use nix::{
    sys::{
        signal::{Signal, kill},
        wait::{WaitStatus, waitpid},
    },
    unistd::{ForkResult, Pid, fork, getppid},
};
use serde::de::DeserializeOwned;

use super::{error_capture, exec, executor::ContainerExecutor, namespaces, report::Reporter, stdio::Stdio};
use crate::{
    cgroup::{Cgroup, devices},
    mount_fixups::{self, MountFixups},
    staged_mounts::StagedMounts,
};

/// libcontainer's state directory within the container's directory. It is needed only until the container has started.
const STATE: &str = "state";

/// Creates and starts the container `name` from the bundle in `dir`. It joins the PID namespace `pid_namespace` if
/// given, and the Pod's user namespace if `users` is set.
///
/// # Errors
/// Returns the failure. The reporter may already have sent a more specific cause.
pub fn create(
    dir: &Path,
    name: &str,
    (users, pid_namespace): (Option<Range<u32>>, Option<File>),
    cgroup: &Cgroup,
    stdio: Stdio,
    reporter: Reporter,
) -> Result<(), String> {
    error_capture::install(reporter);
    let root = users.as_ref().map_or(0, |users| users.start);
    let users = users.map(|_| namespaces::user_namespace()).transpose();
    let users = users.map_err(|error| format!("failed to open the Pod's user namespace: {error}"))?;
    let mut spec = Spec::load(dir.join("config.json")).map_err(|error| error.to_string())?;
    // These descriptors must stay open until the container is created.
    let joined = join_namespaces(&mut spec, users.as_ref(), pid_namespace)?;
    let fixups = read::<MountFixups>(dir, mount_fixups::FILE)?;
    let has_bidirectional = fixups.as_ref().is_some_and(MountFixups::has_bidirectional);
    if has_bidirectional && let Some(linux) = spec.linux_mut() {
        linux.set_rootfs_propagation(Some("slave".to_owned()));
    }
    if !joined.is_empty() || has_bidirectional {
        spec.save(dir.join("config.json")).map_err(|error| error.to_string())?;
    }

    let process = spec.process().as_ref().ok_or("the container has no process")?;
    if users.is_some() {
        // A process in the user namespace cannot raise its own rlimits.
        exec::set_rlimits(process)?;
    }

    let state = dir.join(STATE);
    let _ = fs::remove_dir_all(&state);
    fs::create_dir(&state).map_err(|error| format!("failed to create {}: {error}", state.display()))?;
    // On a v2-only host libcontainer creates the cgroup and enables its controllers, but only if it does not exist yet.
    if !cgroup.is_unified() {
        cgroup.create().map_err(|error| error.to_string())?;
    }

    if let Some(staged) = read::<StagedMounts>(dir, StagedMounts::FILE)? {
        let bound = staged.bind(dir, users.as_ref().map(AsFd::as_fd));
        bound.map_err(|error| format!("failed to mount a volume: {error}"))?;
    }

    let ([stdin, stdout, stderr], console) = stdio.split(root + process.user().uid())?;
    let mut container = ContainerBuilder::new(name.to_owned(), SyscallType::default())
        .with_executor(ContainerExecutor { reporter, console })
        .with_root_path(&state)
        .map_err(|error| error_chain(&error))?
        .with_stdin(stdin)
        .with_stdout(stdout)
        .with_stderr(stderr)
        .as_init(dir)
        .with_systemd(false)
        .with_detach(true)
        .build()
        .map_err(|error| error_chain(&error))?;
    let process = container.pid().map(|process| process.as_raw()).ok_or("the container has no process")?;
    reporter.process(process);

    let started =
        finish(dir, process, cgroup, fixups).and_then(|()| container.start().map_err(|error| error_chain(&error)));
    if started.is_err() {
        // The init process is waiting for a start that will never come.
        let _ = kill(Pid::from_raw(process), Signal::SIGKILL);
    }

    let _ = fs::remove_dir_all(&state);
    started
}

/// Sets the paths of the user and PID namespaces to join in the OCI spec. Returns the descriptors that the paths refer
/// to.
fn join_namespaces(spec: &mut Spec, users: Option<&OwnedFd>, pid_namespace: Option<File>) -> Result<Vec<File>, String> {
    let namespace_specs = spec.linux_mut().as_mut().and_then(|linux| linux.namespaces_mut().as_mut());
    let mut namespace_specs: Vec<_> = namespace_specs.into_iter().flatten().collect();
    let mut joined = Vec::new();
    let mut open_for = |kind: LinuxNamespaceType, open: &dyn Fn(Option<&Path>) -> io::Result<Option<File>>| {
        let Some(namespace_spec) = namespace_specs.iter_mut().find(|namespace_spec| namespace_spec.typ() == kind)
        else {
            return Ok(false);
        };
        let opened = open(namespace_spec.path().as_deref())
            .map_err(|error| format!("failed to open the Pod's {kind} namespace: {error}"))?;
        if let Some(file) = opened {
            // libcontainer opens the path in a child, which inherits the descriptor.
            namespace_spec.set_path(Some(format!("/proc/self/fd/{}", file.as_raw_fd()).into()));
            joined.push(file);
        }
        Ok::<_, String>(true)
    };
    if let Some(users) = users {
        open_for(LinuxNamespaceType::User, &|_| users.try_clone().map(|users| Some(users.into())))?;
    }

    let has_own = open_for(LinuxNamespaceType::Pid, &|path| match (&pid_namespace, path) {
        (Some(pid_namespace), _) => pid_namespace.try_clone().map(Some),
        // The user namespace's root cannot open this path.
        (None, Some(path)) if users.is_some() => File::open(path).map(Some),
        _ => Ok(None),
    })?;
    if pid_namespace.is_some() && !has_own {
        return Err("cannot target another container: this one uses the host PID namespace".to_owned());
    }
    Ok(joined)
}

/// Completes the setup that libcontainer omits: cgroup membership, device rules and mount fixups.
fn finish(dir: &Path, process: i32, cgroup: &Cgroup, fixups: Option<MountFixups>) -> Result<(), String> {
    if !cgroup.is_unified() {
        // libcontainer skips hierarchies without controllers, which systemd uses to track processes.
        cgroup.enter(process).map_err(|error| error.to_string())?;
    } else if let Some(group) = cgroup.unified_dir() {
        let context = |error: &dyn std::fmt::Display| format!("failed to restrict the container's devices: {error}");
        devices::restrict(&group, &rules(dir).map_err(|error| context(&error))?).map_err(|error| context(&error))?;
    }

    let shim = getppid().as_raw();
    match fixups {
        Some(fixups) => in_child(|| fixups.apply(process, shim)),
        None => Ok(()),
    }
}

/// Reads a JSON file from the container's directory, if it exists.
fn read<T: DeserializeOwned>(dir: &Path, name: &str) -> Result<Option<T>, String> {
    let Ok(text) = fs::read(dir.join(name)) else { return Ok(None) };
    serde_json::from_slice(&text).map(Some).map_err(|error| format!("{name}: {error}"))
}

fn rules(dir: &Path) -> Result<Vec<LinuxDeviceCgroup>, String> {
    let spec = Spec::load(dir.join("config.json")).map_err(|error| error.to_string())?;
    let resources = spec.linux().as_ref().and_then(|linux| linux.resources().clone());
    Ok(resources.and_then(|resources| resources.devices().clone()).unwrap_or_default())
}

/// Runs `work` in a child process and waits for it, so that it can enter namespaces irreversibly.
fn in_child(work: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    let (mut report, end) = super::report::Report::new().map_err(|error| error.to_string())?;
    // SAFETY: this process is single-threaded.
    match unsafe { fork() }.map_err(|errno| errno.to_string())? {
        ForkResult::Child => super::child(Reporter::new(end), |_| work()),
        ForkResult::Parent { child } => {
            drop(end);
            let exit_status = waitpid(child, None).map_err(|errno| errno.to_string())?;
            report.read();
            match (report.failed, exit_status) {
                (Some(message), _) => Err(message),
                (None, WaitStatus::Exited(_, 0)) => Ok(()),
                (None, exit_status) => Err(format!("the mount fixup process failed: {exit_status:?}")),
            }
        }
    }
}
