//! A child process with its readiness, exit status and log.

use std::{
    fmt,
    fs::File,
    io,
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    sync::watch,
    time::timeout,
};

/// The number of log lines included in an error.
const LOG_TAIL_LINES: usize = 25;

/// A process that did not start or stop as expected. `log` is the tail of its log.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum ProcessError {
    #[error("process exited ({exit}):\n{log}")]
    Exited { exit: Exit, log: String },
    #[error("process is not ready after {deadline:?}:\n{log}")]
    NotReady { deadline: Duration, log: String },
    #[error("process did not exit cleanly on SIGTERM ({exit}):\n{log}")]
    UncleanExit { exit: Exit, log: String },
    #[error("process did not exit cleanly on SIGTERM (still running after {deadline:?}):\n{log}")]
    StillRunning { deadline: Duration, log: String },
}

/// The outcome of waiting for a process.
#[derive(Debug, Clone)]
pub enum Exit {
    /// The process exited or was killed.
    Status(ExitStatus),
    /// Waiting failed.
    Unknown(Arc<io::Error>),
}

impl fmt::Display for Exit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => status.fmt(formatter),
            Self::Unknown(error) => error.fmt(formatter),
        }
    }
}

/// A handle to a spawned process.
#[derive(Debug)]
pub struct Process {
    pid: Pid,
    started: Instant,
    log: PathBuf,
    ready: watch::Receiver<bool>,
    exited: watch::Receiver<Option<Exit>>,
    exit_allowed: Arc<AtomicBool>,
}

impl Process {
    /// Spawns `command` and appends its stderr to `log`. The process is ready once a line of its stdout starts with
    /// `ready`.
    ///
    /// # Errors
    /// Fails if the log cannot be opened or the process cannot be spawned.
    pub fn start(command: std::process::Command, log: &Path, ready: &'static str) -> io::Result<Self> {
        let started = Instant::now();
        let file = File::options().create(true).append(true).open(log)?;
        let mut command = tokio::process::Command::from(command);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(file).spawn()?;
        let pid =
            child.id().and_then(|id| i32::try_from(id).ok()).ok_or_else(|| io::Error::other("the child has no PID"))?;
        let (ready_sender, ready_receiver) = watch::channel(false);
        let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                if line.starts_with(ready) {
                    ready_sender.send_replace(true);
                }
            }
        });

        let (exit_sender, exited) = watch::channel(None);
        tokio::spawn(async move {
            let exit = child.wait().await.map_or_else(|error| Exit::Unknown(Arc::new(error)), Exit::Status);
            exit_sender.send_replace(Some(exit));
        });
        let exit_allowed = Arc::new(AtomicBool::new(false));
        Ok(Self { pid: Pid::from_raw(pid), started, log: log.to_owned(), ready: ready_receiver, exited, exit_allowed })
    }

    /// The process ID.
    pub fn id(&self) -> u32 {
        self.pid.as_raw().unsigned_abs()
    }

    /// Sends a signal, unless the process has exited.
    pub fn signal(&self, signal: Signal) {
        if self.is_running() {
            // It may have exited since the check.
            let _ = kill(self.pid, signal);
        }
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub async fn kill(&self) {
        self.allow_exit();
        self.signal(Signal::SIGKILL);
        self.wait().await;
    }

    /// Sends SIGTERM and waits for the process to exit.
    ///
    /// # Errors
    /// Returns the tail of the log unless it exits cleanly within `deadline`.
    pub async fn terminate_within(&self, deadline: Duration) -> Result<(), ProcessError> {
        self.allow_exit();
        self.signal(Signal::SIGTERM);
        let Ok(exit) = timeout(deadline, self.wait()).await else {
            return Err(ProcessError::StillRunning { deadline, log: self.log_end() });
        };

        match exit {
            // A process that has just started has no SIGTERM handler yet and dies of the signal.
            Exit::Status(status) if status.success() || status.signal() == Some(Signal::SIGTERM as i32) => Ok(()),
            exit => Err(ProcessError::UncleanExit { exit, log: self.log_end() }),
        }
    }

    /// Sends SIGHUP and waits for the process to print its ready line again.
    ///
    /// # Errors
    /// Returns the tail of the log if the process closes its stdout first or `deadline` passes.
    pub async fn reload_within(&self, deadline: Duration) -> Result<(), ProcessError> {
        let mut ready = self.ready.clone();
        ready.mark_unchanged();
        self.signal(Signal::SIGHUP);
        match timeout(deadline, ready.changed()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(ProcessError::NotReady { deadline, log: self.log_end() }),
        }
    }

    /// Waits for the process to exit.
    async fn wait(&self) -> Exit {
        let mut exited = self.exited.clone();
        // The sender is dropped without a status only if the Tokio runtime shuts down.
        let exit = exited.wait_for(Option::is_some).await.ok().and_then(|exit| exit.clone());
        exit.unwrap_or_else(|| Exit::Unknown(Arc::new(io::ErrorKind::Interrupted.into())))
    }

    /// Treats an exit as expected from now on.
    pub fn allow_exit(&self) {
        self.exit_allowed.store(true, Ordering::SeqCst);
    }

    /// Treats an exit as a crash from now on.
    pub fn forbid_exit(&self) {
        self.exit_allowed.store(false, Ordering::SeqCst);
    }

    /// Whether the process has not exited yet.
    pub fn is_running(&self) -> bool {
        self.exited.borrow().is_none()
    }

    /// When the process was spawned.
    pub fn started(&self) -> Instant {
        self.started
    }

    /// Whether the process has printed its ready line.
    pub fn was_ready(&self) -> bool {
        *self.ready.borrow()
    }

    /// Whether the process has exited with status 1, as opposed to a panic or a signal.
    pub fn exited_with_error(&self) -> bool {
        matches!(*self.exited.borrow(), Some(Exit::Status(status)) if status.code() == Some(1))
    }

    /// The exit status, if the process has exited and was not allowed to.
    pub fn unexpected_exit(&self) -> Option<Exit> {
        if self.exit_allowed.load(Ordering::SeqCst) { None } else { self.exited.borrow().clone() }
    }

    /// Waits for the ready line.
    ///
    /// # Errors
    /// Returns the tail of the log if the process exits first or `deadline` passes.
    pub async fn ready_within(&self, deadline: Duration) -> Result<(), ProcessError> {
        let mut ready = self.ready.clone();
        let outcome = timeout(deadline, async {
            tokio::select! {
                biased;
                // If stdout closes instead, the process is about to exit.
                true = async { ready.wait_for(|ready| *ready).await.is_ok() } => Ok(()),
                exit = self.wait() => Err(exit),
            }
        });

        match outcome.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(exit)) => Err(ProcessError::Exited { exit, log: self.log_end() }),
            Err(_) => Err(ProcessError::NotReady { deadline, log: self.log_end() }),
        }
    }

    /// The last lines of the log.
    pub fn log_end(&self) -> String {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_secs(60);

    fn shell(dir: &Path, script: &str) -> Process {
        let mut command = std::process::Command::new("sh");
        command.args(["-c", script]);
        Process::start(command, &dir.join("log"), "ready").expect("sh starts")
    }

    #[tokio::test]
    async fn exit_before_the_ready_line_reports_status_and_log() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let process = shell(dir.path(), "echo broken >&2; exit 1");

        let error = process.ready_within(DEADLINE).await.expect_err("it exits");
        assert_eq!(error.to_string(), "process exited (exit status: 1):\nbroken");
        assert!(process.exited_with_error());
    }

    #[tokio::test]
    async fn death_by_sigterm_is_a_clean_exit() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let process = shell(dir.path(), "echo ready; exec sleep 600");

        process.ready_within(DEADLINE).await.expect("it prints the ready line");
        process.terminate_within(DEADLINE).await.expect("it dies of the signal");
    }
}
