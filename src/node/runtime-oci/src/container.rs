//! The runtime's handle to a Linux container.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use cri::{log::rotation::Limits, v1};
use jiff::Timestamp;
use tokio::sync::watch;

use crate::{
    cgroup::{Cgroup, Counters, Usage},
    connection::{CallError, Connection},
    error::{InvalidRequest, LinuxError, StartError, syscall_error},
    message::{ExitStatus, Request, StdioConfig},
    pod::Pod,
    spec::user::User,
};

/// The exit code of a process killed by SIGKILL.
const EXIT_KILLED: i32 = 137;
/// The Kubernetes reason for a container whose exit was not observed.
const REASON_UNKNOWN: &str = "ContainerStatusUnknown";
/// Starting takes tens of milliseconds. The timeout keeps a hung disk from blocking the Pod worker forever.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// A killed process exits within milliseconds, unless it is blocked on disk I/O.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The termination status of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// The exit code, or 128 plus the signal number.
    pub code: i32,
    /// `Completed`, `Error`, `OOMKilled` or `ContainerStatusUnknown`.
    pub reason: &'static str,
    /// A human-readable explanation. Usually empty.
    pub message: String,
    /// When the container exited.
    pub at: Timestamp,
}

impl From<ExitStatus> for Exit {
    fn from(exit_status: ExitStatus) -> Self {
        let reason = match exit_status {
            ExitStatus { out_of_memory: true, .. } => "OOMKilled",
            ExitStatus { code: 0, .. } => "Completed",
            _ => "Error",
        };
        let at = Timestamp::from_nanosecond(exit_status.at.into()).unwrap_or_default();
        Self { code: exit_status.code, reason, message: String::new(), at }
    }
}

/// A handle to a container. Dropping it has no effect, because the shim owns the container.
#[derive(Debug)]
pub struct Container {
    pod: Arc<Pod>,
    id: String,
    cgroup: Cgroup,
    log_path: Option<PathBuf>,
    log_limits: Option<Limits>,
    stop_signal: i32,
    pub(crate) stdio_config: StdioConfig,
    pid_target: Option<String>,
    user: Option<v1::LinuxContainerUser>,
    exit: Arc<watch::Sender<Option<Exit>>>,
}

impl Container {
    pub(crate) fn new(
        pod: Arc<Pod>,
        id: &str,
        cgroup: Cgroup,
        log_path: Option<PathBuf>,
        stop_signal: i32,
        stdio_config: StdioConfig,
    ) -> Self {
        let id = id.to_owned();
        let pid_target = None;
        let exit = Arc::new(watch::Sender::new(None));
        Self { pod, id, cgroup, log_path, log_limits: None, stop_signal, stdio_config, pid_target, user: None, exit }
    }

    /// Makes the container join the PID namespace of the target `container`, as ephemeral containers do.
    pub(crate) fn with_pid_target(self, container: Option<String>) -> Self {
        Self { pid_target: container, ..self }
    }

    /// Makes the shim rotate the container's log.
    pub(crate) fn with_log_limits(self, log_limits: Option<Limits>) -> Self {
        Self { log_limits, ..self }
    }

    pub(crate) fn with_user(self, user: &User) -> Self {
        let mut supplemental_groups: Vec<_> = user.groups.iter().copied().map(i64::from).collect();
        // containerd reports them in this order too.
        supplemental_groups.sort_unstable();
        let user = v1::LinuxContainerUser { uid: user.uid.into(), gid: user.gid.into(), supplemental_groups };
        Self { user: Some(user), ..self }
    }

    /// Returns the identity with which the container's first process starts. It is unknown for an adopted container.
    pub fn user(&self) -> Option<&v1::LinuxContainerUser> {
        self.user.as_ref()
    }

    /// Returns the container's cgroup, as it appears in `/proc/PID/cgroup` on the host.
    pub fn cgroup_path(&self) -> &Path {
        self.cgroup.name()
    }

    /// Starts the container. Resolves once its command has been executed.
    ///
    /// # Errors
    /// Fails if the container cannot be created or its command cannot be executed.
    pub async fn start(&self) -> Result<(), LinuxError> {
        match self.start_with_shim(self.pod.ensure_shim().await?).await {
            // The shim died, which is not the container's fault. Retry once with a new shim.
            Err(LinuxError::ShimExited) => self.start_with_shim(self.pod.ensure_shim().await?).await,
            outcome => outcome,
        }
    }

    async fn start_with_shim(&self, shim: Arc<Connection>) -> Result<(), LinuxError> {
        let container = self.id.clone();
        let log = self.log_path.clone();
        let (sender, exit_status) = watch::channel(None);
        shim.watch(&self.id, sender);

        let request = Request::Start {
            container,
            pid_target: self.pid_target.clone(),
            stdio_config: self.stdio_config,
            log,
            log_limits: self.log_limits.map(Into::into),
            stop_signal: self.stop_signal,
        };

        let error = match tokio::time::timeout(START_TIMEOUT, shim.call(request)).await {
            Ok(Ok(())) => {
                self.watch_exit(exit_status, shim);
                return Ok(());
            }
            Ok(Err(CallError::Closed)) => LinuxError::ShimExited,
            Ok(Err(error)) => StartError::Shim(error).into(),
            Err(_late) => {
                // The shim is still setting the container up, and would otherwise start it unobserved.
                self.send_stop(true).await;
                StartError::Timeout(START_TIMEOUT).into()
            }
        };

        shim.unwatch(&self.id);
        if matches!(error, LinuxError::ShimExited) {
            // Kill the dead shim's children, which may still be creating the container.
            self.pod.clean_up_dead_shim(&shim).await;
        }
        self.clean_up().await;
        Err(error)
    }

    /// Attaches this handle to a container that is already running under `shim`.
    pub(crate) fn adopt(&self, shim: Arc<Connection>) {
        let (sender, exit_status) = watch::channel(None);
        shim.watch(&self.id, sender);
        self.watch_exit(exit_status, shim);
    }

    /// Spawns a task that waits for the container to exit and publishes its status.
    fn watch_exit(&self, mut exit_status: watch::Receiver<Option<ExitStatus>>, shim: Arc<Connection>) {
        let exit = self.exit.clone();
        let pod = self.pod.clone();
        let id = self.id.clone();
        let cgroup = self.cgroup.clone();
        tokio::spawn(async move {
            let observed = exit_status.wait_for(Option::is_some).await.ok().and_then(|exit_status| *exit_status);
            let is_detached = pod.shared.is_detached.load(std::sync::atomic::Ordering::Acquire);
            if observed.is_none() && (is_detached || !shim.is_closed()) {
                // The runtime is shutting down, and the container keeps running.
                return;
            }

            let cleanup = tokio::task::spawn_blocking(move || {
                // The shim may have written the exit status before it died. Without a shim, nothing drains the
                // container's output or reaps it, so remaining processes are killed.
                let observed = observed.or_else(|| pod.exit_status(&id));
                if let Err(error) = cgroup.remove() {
                    tracing::warn!(%error, container = id, "failed to remove cgroup");
                }
                observed.map_or_else(|| unknown_exit(pod.shared.config.clock.now()), Exit::from)
            });
            if let Ok(status) = cleanup.await {
                exit.send_replace(Some(status));
            }
        });
    }

    /// Removes the cgroup that a failed start may have left.
    async fn clean_up(&self) {
        let cgroup = self.cgroup.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || cgroup.remove()).await {
            tracing::warn!(%error, container = self.id, "failed to remove cgroup");
        }
    }

    /// Returns a receiver that yields the termination status once the container has exited.
    pub fn exited(&self) -> watch::Receiver<Option<Exit>> {
        self.exit.subscribe()
    }

    /// Sends the stop signal, then SIGKILL after `grace`. Resolves once the container has exited.
    ///
    /// # Errors
    /// Fails if the container does not exit even after SIGKILL.
    pub async fn stop(&self, grace: Duration) -> Result<(), LinuxError> {
        let mut exit = self.exited();
        if !grace.is_zero() {
            self.send_stop(false).await;
            if tokio::time::timeout(grace, exit.wait_for(Option::is_some)).await.is_ok() {
                return Ok(());
            }
        }

        self.send_stop(true).await;
        match tokio::time::timeout(KILL_TIMEOUT, exit.wait_for(Option::is_some)).await {
            Ok(_exited) => Ok(()),
            Err(_late) => Err(StartError::Unkillable(self.id.clone()).into()),
        }
    }

    async fn send_stop(&self, kill: bool) {
        let container = self.id.clone();
        // Errors are ignored: a container without a shim is killed anyway, one that is not running has exited, and an
        // unresponsive shim is killed with its Pod.
        if let Some(shim) = self.shim().await
            && let Ok(Err(CallError::Failed(error))) =
                tokio::time::timeout(KILL_TIMEOUT, shim.call(Request::Stop { container, kill })).await
        {
            tracing::debug!(%error, container = self.id, "failed to signal container");
        }
    }

    /// Reopens the container's log file after rotation.
    ///
    /// # Errors
    /// Fails if the container is not running or the file cannot be opened.
    pub async fn reopen_log(&self) -> Result<(), LinuxError> {
        self.call(Request::ReopenLog { container: self.id.clone() }).await
    }

    async fn call(&self, request: Request) -> Result<(), LinuxError> {
        let shim = self.shim().await.ok_or(LinuxError::NotRunning)?;
        shim.call(request).await.map_err(LinuxError::from_call)
    }

    /// Reads the container's resource usage from its cgroup.
    pub fn usage(&self) -> Usage {
        self.cgroup.usage()
    }

    /// Reads the other counters of the container's cgroup.
    pub fn counters(&self) -> Counters {
        self.cgroup.counters()
    }

    /// Updates the container's limits. Zero fields are left unchanged. Blocks on cgroup writes.
    ///
    /// # Errors
    /// Fails if the kernel rejects a limit.
    pub fn update(&self, resources: &v1::LinuxContainerResources) -> Result<(), LinuxError> {
        self.cgroup.limit(resources).map_err(|error| InvalidRequest::Limit(error).into())
    }

    /// Returns the connection to the container's shim, if the shim is alive.
    pub(crate) async fn shim(&self) -> Option<Arc<Connection>> {
        self.pod.live_shim().await
    }

    pub(crate) fn id(&self) -> &str {
        &self.id
    }
}

fn unknown_exit(at: Timestamp) -> Exit {
    let message = "the Pod's shim exited while the container was running".to_owned();
    Exit { code: EXIT_KILLED, reason: REASON_UNKNOWN, message, at }
}

/// Creates a pipe whose read end is registered with the reactor.
pub(crate) fn pipe() -> Result<(tokio::net::unix::pipe::Receiver, std::os::fd::OwnedFd), LinuxError> {
    let (ours, theirs) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC).map_err(syscall_error("create a pipe"))?;
    let ours = tokio::net::unix::pipe::Receiver::from_owned_fd(ours).map_err(syscall_error("register a pipe"))?;
    Ok((ours, theirs))
}
