//! A child process with its readiness, exit status and log.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    process::Stdio,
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

/// A handle to a spawned process.
#[derive(Debug)]
pub struct Process {
    pid: Pid,
    started: Instant,
    log: PathBuf,
    ready: watch::Receiver<bool>,
    exited: watch::Receiver<Option<String>>,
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
            let exit = child.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string());
            exit_sender.send_replace(Some(exit));
        });
        let exit_allowed = Arc::new(AtomicBool::new(false));
        Ok(Self { pid: Pid::from_raw(pid), started, log: log.to_owned(), ready: ready_receiver, exited, exit_allowed })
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
        let mut exited = self.exited.clone();
        // The sender is dropped only after it has sent the exit status.
        let _ = exited.wait_for(Option::is_some).await;
    }

    /// Sends SIGTERM and waits for the process to exit.
    ///
    /// # Errors
    /// Returns the tail of the log unless it exits cleanly within `deadline`.
    pub async fn terminate_within(&self, deadline: Duration) -> Result<(), String> {
        self.allow_exit();
        self.signal(Signal::SIGTERM);
        let mut exited = self.exited.clone();
        let status = match timeout(deadline, exited.wait_for(Option::is_some)).await {
            // The sender is dropped only after it has sent the exit status.
            Ok(status) => status.ok().and_then(|status| status.clone()).unwrap_or_default(),
            Err(_) => format!("still running after {deadline:?}"),
        };

        // A process that has just started has no SIGTERM handler yet and dies of the signal.
        if status == "exit status: 0" || status.starts_with("signal: 15") {
            return Ok(());
        }
        Err(format!("process did not exit cleanly on SIGTERM ({status}):\n{}", self.log_end()))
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
        self.exited.borrow().as_deref() == Some("exit status: 1")
    }

    /// The exit status, if the process has exited and was not allowed to.
    pub fn unexpected_exit(&self) -> Option<String> {
        if self.exit_allowed.load(Ordering::SeqCst) { None } else { self.exited.borrow().clone() }
    }

    /// Waits for the ready line.
    ///
    /// # Errors
    /// Returns the tail of the log if the process exits first or `deadline` passes.
    pub async fn ready_within(&self, deadline: Duration) -> Result<(), String> {
        let (mut ready, mut exited) = (self.ready.clone(), self.exited.clone());
        let outcome = timeout(deadline, async {
            tokio::select! {
                biased;
                changed = ready.wait_for(|ready| *ready) => if changed.is_ok() { return Ok(()) },
                status = exited.wait_for(Option::is_some) => {
                    return Err(status.ok().and_then(|status| status.clone()).unwrap_or_default());
                }
            }
            // Its stdout is closed, so it is about to exit.
            Err(exited.wait_for(Option::is_some).await.ok().and_then(|status| status.clone()).unwrap_or_default())
        });

        match outcome.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(status)) => Err(format!("process exited ({status}):\n{}", self.log_end())),
            Err(_) => Err(format!("process is not ready after {deadline:?}:\n{}", self.log_end())),
        }
    }

    /// The last lines of the log.
    pub fn log_end(&self) -> String {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}
