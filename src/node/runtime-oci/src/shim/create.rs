//! Creates a container's init process with libcontainer.
//!
//! libcontainer changes the calling process's name, OOM score and dumpable flag. It therefore runs in a short-lived
//! child, which also keeps the shim's memory small.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};

use component_base::errors::error_chain;
use libcontainer::{
    container::builder::ContainerBuilder,
    error::LibcontainerError,
    oci_spec::{
        OciSpecError,
        runtime::{LinuxNamespaceType, Spec},
    },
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

use super::{
    BoxError, error_capture,
    exec::{self, ExecError},
    executor::ContainerExecutor,
    namespaces,
    report::{Report, ReportError, Reporter},
    stdio::{Stdio, StdioError},
};
use crate::{
    cgroup::{Cgroup, CgroupError, devices},
    mount_fixups::{self, MountFixups},
    staged_mounts::StagedMounts,
};

/// libcontainer's state directory within the container's directory. It is needed only until the container has started.
const STATE: &str = "state";

/// A failure to create or start a container.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    #[error(transparent)]
    Spec(#[from] OciSpecError),
    #[error("{name}: {source}")]
    BundleFile { name: &'static str, source: serde_json::Error },
    #[error("the container has no process")]
    NoProcess,
    #[error("failed to open the Pod's user namespace: {0}")]
    UserNamespace(#[source] io::Error),
    #[error("failed to open the Pod's {kind} namespace: {source}")]
    JoinNamespace { kind: LinuxNamespaceType, source: io::Error },
    #[error("cannot target another container: this one uses the host PID namespace")]
    TargetWithHostPid,
    #[error(transparent)]
    Rlimits(ExecError),
    #[error("failed to create {path}: {source}")]
    StateDir { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error("failed to mount a volume: {0}")]
    Volume(#[source] io::Error),
    #[error(transparent)]
    Stdio(#[from] StdioError),
    /// The message includes the causes, because libcontainer's outer errors are generic.
    #[error("{}", error_chain(.0))]
    Libcontainer(#[from] LibcontainerError),
    #[error("failed to restrict the container's devices: {0}")]
    Devices(#[source] BoxError),
    /// The report pipe of the mount fixup process cannot be created.
    #[error(transparent)]
    Pipe(io::Error),
    /// The mount fixup process cannot be forked or awaited.
    #[error(transparent)]
    Child(nix::Error),
    #[error(transparent)]
    Fixups(ReportError),
    #[error("the mount fixup process failed: {0:?}")]
    FixupsExited(WaitStatus),
}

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
) -> Result<(), CreateError> {
    error_capture::install(reporter);
    let root = users.as_ref().map_or(0, |users| users.start);
    let users = users.map(|_| namespaces::user_namespace()).transpose().map_err(CreateError::UserNamespace)?;

    let mut spec = Spec::load(dir.join("config.json"))?;
    // These descriptors must stay open until the container is created.
    let joined = join_namespaces(&mut spec, users.as_ref(), pid_namespace)?;
    let fixups = read::<MountFixups>(dir, mount_fixups::FILE)?;
    let has_bidirectional = fixups.as_ref().is_some_and(MountFixups::has_bidirectional);
    if has_bidirectional && let Some(linux) = spec.linux_mut() {
        linux.set_rootfs_propagation(Some("slave".to_owned()));
    }
    if !joined.is_empty() || has_bidirectional {
        spec.save(dir.join("config.json"))?;
    }

    let process = spec.process().as_ref().ok_or(CreateError::NoProcess)?;
    if users.is_some() {
        // A process in the user namespace cannot raise its own rlimits.
        exec::set_rlimits(process).map_err(CreateError::Rlimits)?;
    }

    let state = dir.join(STATE);
    let _ = fs::remove_dir_all(&state);
    fs::create_dir(&state).map_err(|source| CreateError::StateDir { path: state.clone(), source })?;
    // On a v2-only host libcontainer creates the cgroup and enables its controllers, but only if it does not exist yet.
    if !cgroup.is_unified() {
        cgroup.create()?;
    }

    if let Some(staged) = read::<StagedMounts>(dir, StagedMounts::FILE)? {
        staged.bind(dir, users.as_ref().map(AsFd::as_fd)).map_err(CreateError::Volume)?;
    }

    let ([stdin, stdout, stderr], console) = stdio.split(root + process.user().uid())?;
    let mut container = ContainerBuilder::new(name.to_owned(), SyscallType::default())
        .with_executor(ContainerExecutor { reporter, console })
        .with_root_path(&state)?
        .with_stdin(stdin)
        .with_stdout(stdout)
        .with_stderr(stderr)
        .as_init(dir)
        .with_systemd(false)
        .with_detach(true)
        .build()?;
    let process = container.pid().map(|process| process.as_raw()).ok_or(CreateError::NoProcess)?;
    reporter.process(process);

    let started =
        finish(dir, process, cgroup, fixups).and_then(|()| container.start().map_err(CreateError::Libcontainer));
    if started.is_err() {
        // The init process is waiting for a start that will never come.
        let _ = kill(Pid::from_raw(process), Signal::SIGKILL);
    }

    let _ = fs::remove_dir_all(&state);
    started
}

/// Sets the paths of the user and PID namespaces to join in the OCI spec. Returns the descriptors that the paths refer
/// to.
fn join_namespaces(
    spec: &mut Spec,
    users: Option<&OwnedFd>,
    pid_namespace: Option<File>,
) -> Result<Vec<File>, CreateError> {
    let namespace_specs = spec.linux_mut().as_mut().and_then(|linux| linux.namespaces_mut().as_mut());
    let mut namespace_specs: Vec<_> = namespace_specs.into_iter().flatten().collect();
    let mut joined = Vec::new();
    let mut open_for = |kind: LinuxNamespaceType, open: &dyn Fn(Option<&Path>) -> io::Result<Option<File>>| {
        let Some(namespace_spec) = namespace_specs.iter_mut().find(|namespace_spec| namespace_spec.typ() == kind)
        else {
            return Ok(false);
        };
        let opened =
            open(namespace_spec.path().as_deref()).map_err(|source| CreateError::JoinNamespace { kind, source })?;
        if let Some(file) = opened {
            // libcontainer opens the path in a child, which inherits the descriptor.
            namespace_spec.set_path(Some(format!("/proc/self/fd/{}", file.as_raw_fd()).into()));
            joined.push(file);
        }
        Ok::<_, CreateError>(true)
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
        return Err(CreateError::TargetWithHostPid);
    }
    Ok(joined)
}

/// Completes the setup that libcontainer omits: cgroup membership, device rules and mount fixups.
fn finish(dir: &Path, process: i32, cgroup: &Cgroup, fixups: Option<MountFixups>) -> Result<(), CreateError> {
    if !cgroup.is_unified() {
        // libcontainer skips hierarchies without controllers, which systemd uses to track processes.
        cgroup.enter(process)?;
    } else if let Some(group) = cgroup.unified_dir() {
        restrict_devices(dir, &group).map_err(CreateError::Devices)?;
    }

    match fixups {
        Some(fixups) => apply_in_child(&fixups, process),
        None => Ok(()),
    }
}

/// Reads a JSON file from the container's directory, if it exists.
fn read<T: DeserializeOwned>(dir: &Path, name: &'static str) -> Result<Option<T>, CreateError> {
    let Ok(text) = fs::read(dir.join(name)) else { return Ok(None) };
    serde_json::from_slice(&text).map(Some).map_err(|source| CreateError::BundleFile { name, source })
}

/// Applies the device rules of the bundle in `dir` to the v2 cgroup directory `cgroup`.
fn restrict_devices(dir: &Path, cgroup: &Path) -> Result<(), BoxError> {
    let spec = Spec::load(dir.join("config.json"))?;
    let resources = spec.linux().as_ref().and_then(|linux| linux.resources().as_ref());
    let rules = resources.and_then(|resources| resources.devices().as_deref()).unwrap_or_default();
    Ok(devices::restrict(cgroup, rules)?)
}

/// Applies `fixups` in a child process, because that enters the container's mount namespace irreversibly.
fn apply_in_child(fixups: &MountFixups, init: i32) -> Result<(), CreateError> {
    let shim = getppid().as_raw();
    let (mut report, end) = Report::new().map_err(CreateError::Pipe)?;
    // SAFETY: this process is single-threaded.
    match unsafe { fork() }.map_err(CreateError::Child)? {
        ForkResult::Child => super::child(Reporter::new(end), |_| fixups.apply(init, shim)),
        ForkResult::Parent { child } => {
            drop(end);
            let exit_status = waitpid(child, None).map_err(CreateError::Child)?;
            report.read();
            match (report.failed, exit_status) {
                (Some(message), _) => Err(CreateError::Fixups(ReportError::Reported(message))),
                (None, WaitStatus::Exited(_, 0)) => Ok(()),
                (None, exit_status) => Err(CreateError::FixupsExited(exit_status)),
            }
        }
    }
}
