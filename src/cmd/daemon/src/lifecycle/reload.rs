//! Reloads a role on SIGHUP: it [restarts in place](crate::restart), with the current binary and configuration, and keeps its
//! listeners open.

use std::{
    fs::File,
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd},
    process::Stdio,
    time::Duration,
};

use client::{CliError, shutdown::Shutdown};
use net_utils::inherited;
use rustix::io::{FdFlags, fcntl_getfd, fcntl_setfd};
use tokio::{
    process::Command,
    signal::unix::{Signal, SignalKind, signal},
    time::{sleep, timeout},
};

use crate::{
    lifecycle::{restart, systemd},
    upgrade::trial,
};

/// The environment variable with the inherited descriptors, as `FD=NAME FD=NAME`.
pub const FDS_VARIABLE: &str = "CORACLE_INHERITED_FDS";
/// Keeps the variable within the kernel's limit of 128 KiB. Further listeners are bound again.
const FDS_MAX: usize = 2000;
/// The time after which a listener that the new configuration does not use is closed.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(15);
/// The time that a client that has just connected gets to send its request, before idle connections are closed.
const FIRST_REQUEST_DELAY: Duration = Duration::from_millis(100);
/// Allows for paging in a new binary from an SD card.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// New connections wait meanwhile. The ingress proxy takes up to 5 s to drain.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// The cause of a reload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// A SIGHUP, or the start of an upgrade.
    Reload,
    /// The process exits instead of restarting, and its [launcher](trial) passes on the listeners.
    TrialPassed,
}

/// The source of reload requests.
pub struct Requests {
    hangups: Signal,
    had_terminal: bool,
}

impl Requests {
    /// Installs the signal handler, and adopts the listeners from before a reload. Call this before starting a child process.
    ///
    /// # Errors
    /// Fails if the handler cannot be installed.
    pub fn listen() -> Result<Self, CliError> {
        if let Ok(list) = std::env::var(FDS_VARIABLE) {
            adopt(&list);
        }

        let hangups = signal(SignalKind::hangup())
            .map_err(|source| CliError::System { action: "install signal handlers", source })?;
        Ok(Self { hangups, had_terminal: io::IsTerminal::is_terminal(&io::stderr()) && has_terminal() })
    }

    /// Waits for `upgrade` or for a SIGHUP.
    pub async fn next(&mut self, upgrade: impl Future<Output = Reason>) -> Reason {
        tokio::select! {
            reason = upgrade => reason,
            () = self.hangup() => Reason::Reload,
        }
    }

    /// Waits for a SIGHUP that the installed binary and configuration can serve. That of a terminal that was closed becomes a
    /// shutdown instead.
    async fn hangup(&mut self) {
        loop {
            self.hangups.recv().await;
            if self.had_terminal && !has_terminal() {
                // A process may always signal itself.
                let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM);
                return std::future::pending().await;
            }

            match check_successor().await {
                Ok(()) => return,
                Err(error) => tracing::error!(%error, "failed to reload; keeping the running binary and configuration"),
            }
        }
    }
}

/// Has the installed binary parse this process's options, because a failed start after the `exec` cannot be undone.
pub async fn check_successor() -> Result<(), CliError> {
    check(restart::successor()?).await
}

/// Has `binary` parse this process's options.
pub async fn check(binary: std::process::Command) -> Result<(), CliError> {
    let mut command = Command::from(binary);
    command.args(["config", "show"]).args(std::env::args_os().skip(1)).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(CHECK_TIMEOUT, command.output()).await.map_err(io::Error::from).flatten();
    let output = output.map_err(|source| CliError::System { action: "run the installed binary", source })?;

    // An empty file runs as a shell script, and succeeds without output.
    if output.status.success() && !output.stdout.is_empty() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let cause = match stderr.lines().next() {
        Some(line) => line.trim_start_matches("error: ").to_owned(),
        None => format!("the installed binary printed nothing ({})", output.status),
    };
    Err(CliError::System { action: "check the configuration", source: io::Error::other(cause) })
}

fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Stops accepting connections, awaits `stop` and restarts. Returns `Ok` only if shutdown was requested meanwhile.
///
/// # Errors
/// Fails if the binary cannot be executed, and with [`CliError::Exit`] after a trial.
pub async fn after(reason: Reason, stop: impl Future<Output = ()>, shutdown: Shutdown) -> Result<(), CliError> {
    tracing::warn!("reloading");
    systemd::reloading();
    inherited::hand_over();
    sleep(FIRST_REQUEST_DELAY).await;
    if timeout(STOP_TIMEOUT, stop).await.is_err() {
        tracing::info!("reloading before all connections have closed");
    }
    if futures::FutureExt::now_or_never(shutdown).is_some() {
        return Ok(());
    }
    if reason == Reason::TrialPassed {
        return Err(CliError::Exit(trial::PASSED));
    }

    let fds = inherited::take_for_successor();
    let passed = fds.iter().take(FDS_MAX).filter(|(_, fd)| fcntl_setfd(fd, FdFlags::empty()).is_ok());
    let entries: Vec<_> = passed.map(|(name, fd)| format!("{}={name}", fd.as_fd().as_raw_fd())).collect();
    Err(restart::with_fds(&entries.join(" ")))
}

fn adopt(list: &str) {
    for (number, name) in list.split(' ').filter_map(|entry| entry.split_once('=')) {
        let Some(number) = number.parse::<RawFd>().ok().filter(|number| *number > 2) else { continue };
        // SAFETY: `fcntl` fails for a descriptor that is not open.
        let fd = unsafe { BorrowedFd::borrow_raw(number) };
        if fcntl_getfd(fd) == Ok(FdFlags::empty()) && fcntl_setfd(fd, FdFlags::CLOEXEC).is_ok() {
            // SAFETY: every descriptor that has an owner in this process is close-on-exec, and this one was not.
            inherited::receive(name.to_owned(), unsafe { OwnedFd::from_raw_fd(number) });
        }
    }

    // During a trial the launcher has copies, so a component that starts late could not bind the port again.
    if !trial::is_running() {
        tokio::spawn(async {
            sleep(CLAIM_TIMEOUT).await;
            inherited::close_unclaimed();
        });
    }
}
