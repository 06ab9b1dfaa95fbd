//! The shim's handlers for the runtime's requests.

use std::{
    fmt::Display,
    fs::File,
    io,
    os::fd::OwnedFd,
    path::PathBuf,
    time::{Duration, Instant},
};

use cri::log::{CriLog, rotation::Limits};
use nix::{
    errno::Errno,
    unistd::{ForkResult, fork},
};
use rustix::process::{Pid, Signal};

use super::{EventLoop, PendingStart};
use crate::{
    message::{Request, RequestEnvelope, ShimFailure, StdioConfig},
    shim::{
        self,
        container::Container,
        create::create,
        exec::exec_in_container,
        report::{Report, Reporter},
        stdio::{Stdio, StdioError},
    },
};

/// A killed container exits within milliseconds, unless it is blocked on disk I/O.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A request that failed in the shim itself. The runtime receives only the message.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("container {0} is not running")]
    NotRunning(String),
    #[error("container {0} is already running, or the Pod is shutting down")]
    CannotStart(String),
    #[error("failed to open the PID namespace of {container}: {source}")]
    PidNamespace { container: String, source: io::Error },
    #[error("failed to open log {path}: {source}")]
    OpenLog { path: PathBuf, source: io::Error },
    #[error(transparent)]
    ReopenLog(io::Error),
    #[error("failed to create the container's stdio: {0}")]
    CreateStdio(#[source] io::Error),
    #[error(transparent)]
    ExecStdio(#[from] StdioError),
    #[error("expected three file descriptors")]
    AttachDescriptors,
    #[error(transparent)]
    ReportPipe(io::Error),
    #[error("failed to fork: {}", .0.desc())]
    Fork(Errno),
    #[error("failed to send signal {signal}: {}", errno.desc())]
    Signal { signal: i32, errno: Errno },
}

/// The state of a request when its handler returns.
enum Progress {
    Done,
    /// A child is setting up the process. The response follows once the command has been executed.
    Pending,
}

impl EventLoop {
    /// Handles a request, and responds unless it has become a [`PendingStart`].
    pub(super) fn handle_request(&mut self, RequestEnvelope { id, request }: RequestEnvelope, fds: Vec<OwnedFd>) {
        match self.dispatch(id, request, fds) {
            Ok(Progress::Pending) => {}
            Ok(Progress::Done) => self.respond(id, Ok(())),
            Err(error) => self.respond(id, Err(ShimFailure::new(error))),
        }
    }

    fn dispatch(&mut self, id: u64, request: Request, fds: Vec<OwnedFd>) -> Result<Progress, RequestError> {
        match request {
            Request::Start { container, pid_target, stdio_config, log, log_limits, stop_signal } => {
                let pid_namespace = pid_target.map(|pid_target| self.pid_namespace_of(&pid_target)).transpose()?;
                let log = CriLog::open(log.as_deref(), log_limits.map(Limits::from), self.clock.clone())
                    .map_err(|source| RequestError::OpenLog { path: log.unwrap_or_default(), source })?;
                self.start(id, container, pid_namespace, stdio_config, log, stop_signal)?;
                return Ok(Progress::Pending);
            }
            Request::Exec { container, command } => {
                self.exec(id, &container, command, fds)?;
                return Ok(Progress::Pending);
            }
            Request::Attach { container } => {
                let container = self.find_mut(&container)?;
                container.attach(fds.try_into().map_err(|_| RequestError::AttachDescriptors)?);
            }
            Request::StdinClosed { container } => self.find_mut(&container)?.close_stdin(),
            Request::Stop { container, kill } => self.stop(&container, kill)?,
            Request::KillExec { exec } => self.kill_exec(exec),
            Request::ReopenLog { container } => self.find(&container)?.reopen_log().map_err(RequestError::ReopenLog)?,
            Request::Shutdown => self.shut_down(),
        }
        Ok(Progress::Done)
    }

    /// Kills all containers. The event loop continues until it has reported their exits or the deadline has passed.
    pub(super) fn shut_down(&mut self) {
        self.shutdown_deadline = Some(Instant::now() + SHUTDOWN_TIMEOUT);
        self.pending_starts.iter().filter_map(|start| start.child).for_each(kill);
        for container in &mut self.containers {
            container.release_output();
            container.cgroup.kill();
        }
    }

    fn find(&self, name: &str) -> Result<&Container, RequestError> {
        let found = self.containers.iter().find(|container| container.name == name);
        found.ok_or_else(|| RequestError::NotRunning(name.to_owned()))
    }

    fn find_mut(&mut self, name: &str) -> Result<&mut Container, RequestError> {
        let found = self.containers.iter_mut().find(|container| container.name == name && container.started);
        found.ok_or_else(|| RequestError::NotRunning(name.to_owned()))
    }

    /// Opens a container's PID namespace.
    fn pid_namespace_of(&self, name: &str) -> Result<File, RequestError> {
        let init_pid = self.find(name)?.process.ok_or_else(|| RequestError::NotRunning(name.to_owned()))?;
        // The process is an unreaped child, so its PID cannot have been reused.
        File::open(format!("/proc/{init_pid}/ns/pid"))
            .map_err(|source| RequestError::PidNamespace { container: name.to_owned(), source })
    }

    fn start(
        &mut self,
        id: u64,
        name: String,
        pid_namespace: Option<File>,
        stdio_config: StdioConfig,
        log: CriLog,
        stop_signal: i32,
    ) -> Result<(), RequestError> {
        if self.shutdown_deadline.is_some() || self.find(&name).is_ok() {
            return Err(RequestError::CannotStart(name));
        }

        let cgroup = self.cgroup.child(&name);
        let created = Container::new(name.clone(), &self.dir, cgroup, stdio_config, log);
        let (mut container, stdio) = created.map_err(RequestError::CreateStdio)?;
        container.stop_signal = stop_signal;

        let dir = container.dir.clone();
        let cgroup = container.cgroup.clone();
        let users = self.users.clone();
        self.spawn_child(id, Some(name.clone()), |reporter| {
            create(&dir, &name, (users, pid_namespace), &cgroup, stdio, reporter)
        })?;
        self.containers.push(container);
        Ok(())
    }

    fn exec(&mut self, id: u64, name: &str, command: Vec<String>, fds: Vec<OwnedFd>) -> Result<(), RequestError> {
        let container = self.find(name)?;
        let Some(init_pid) = container.process.filter(|_| container.started) else {
            return Err(RequestError::NotRunning(name.to_owned()));
        };
        let stdio = Stdio::from_fds(fds)?;

        let dir = container.dir.clone();
        let cgroup = container.cgroup.clone();
        let root = self.users.as_ref().map_or(0, |users| users.start);
        self.spawn_child(id, None, |reporter| {
            exec_in_container(&dir, (init_pid, root), &cgroup, command, stdio, reporter)
        })
    }

    /// Forks a child that runs `work`, and tracks it until its report is complete.
    fn spawn_child<E: Display>(
        &mut self,
        id: u64,
        container: Option<String>,
        work: impl FnOnce(Reporter) -> Result<(), E>,
    ) -> Result<(), RequestError> {
        let (report, end) = Report::new().map_err(RequestError::ReportPipe)?;
        // SAFETY: this process is single-threaded.
        match unsafe { fork() }.map_err(RequestError::Fork)? {
            ForkResult::Child => {
                // Close inherited descriptors: the child must not hold other containers' pipes, and the runtime must
                // see EOF when the shim dies.
                self.containers.clear();
                self.pending_starts.clear();
                self.runtime = None;
                shim::child(Reporter::new(end), work)
            }
            ForkResult::Parent { child } => {
                let child = Some(child.as_raw());
                self.pending_starts.push(PendingStart { id: Some(id), child, report, container, early_exit: None });
                Ok(())
            }
        }
    }

    fn stop(&mut self, name: &str, force: bool) -> Result<(), RequestError> {
        self.containers.iter_mut().filter(|container| container.name == name).for_each(Container::release_output);

        let container = self.find(name)?;
        if force {
            let preparing = self.pending_starts.iter().filter(|start| start.container.as_deref() == Some(name));
            preparing.filter_map(|start| start.child).for_each(kill);
            container.cgroup.kill();
        } else if let Some(init_pid) = container.process {
            // SAFETY: `kill` takes no pointers. The process is an unreaped child, so its PID cannot have been reused.
            let sent = unsafe { nix::libc::kill(init_pid, container.stop_signal) };
            Errno::result(sent).map_err(|errno| RequestError::Signal { signal: container.stop_signal, errno })?;
        }
        Ok(())
    }

    /// Kills the exec with request ID `id`, whether it is running or still being set up.
    pub(super) fn kill_exec(&self, id: u64) {
        let matches_id = |start: &&PendingStart| start.id == Some(id) && start.container.is_none();
        for start in self.pending_starts.iter().filter(matches_id) {
            let process = start.report.process.filter(|_| start.early_exit.is_none());
            start.child.into_iter().chain(process).for_each(kill);
        }
        for command in self.execs.iter().filter(|command| command.id == id) {
            // The command leads a process group, which contains its children unless they left it.
            let group = Pid::from_raw(command.process);
            let _ = group.map(|group| rustix::process::kill_process_group(group, Signal::KILL));
        }
    }
}

fn kill(process: i32) {
    // The process may have exited, but it is not reaped while it is tracked, so the PID is still valid.
    let _ = Pid::from_raw(process).map(|process| rustix::process::kill_process(process, Signal::KILL));
}
