//! Reload requests. On SIGHUP a role restarts with the current binary and configuration, and keeps its listeners open.

use std::{fs::File, io, process::Stdio, time::Duration};

use cli_base::CliError;
use net_utils::inherited;
use tokio::{
    process::Command,
    signal::unix::{Signal, SignalKind, signal},
    time::{sleep, timeout},
};

use super::{exec, systemd};

/// The time that a client that has just connected gets to send its request, before idle connections are closed.
const FIRST_REQUEST_DELAY: Duration = Duration::from_millis(100);
/// Allows for paging in a new binary from an SD card.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The source of reload requests.
pub struct Requests {
    hangups: Signal,
    had_terminal: bool,
}

impl Requests {
    /// Installs the signal handler, and adopts the listeners from before a reload. Call this before starting a child
    /// process.
    ///
    /// # Errors
    /// Fails if the handler cannot be installed.
    pub fn listen(is_trial: bool) -> Result<Self, CliError> {
        exec::adopt_listeners(is_trial);

        let hangups = signal(SignalKind::hangup())
            .map_err(|source| CliError::System { action: "install signal handlers", source })?;
        Ok(Self { hangups, had_terminal: io::IsTerminal::is_terminal(&io::stderr()) && has_terminal() })
    }

    /// Waits for a SIGHUP that the installed binary and configuration can serve. That of a terminal that was closed
    /// becomes a shutdown instead.
    pub async fn next(&mut self) {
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
    check(exec::successor()?).await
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

/// Leaves new connections in the listeners' backlogs, for the next process.
pub async fn stop_accepting() {
    tracing::warn!("reloading");
    systemd::reloading();
    inherited::hand_over();
    virtual_ip::keep_until_exec();
    sleep(FIRST_REQUEST_DELAY).await;
}
