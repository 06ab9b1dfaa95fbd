//! Non-interactive exec (CRI `ExecSync`), used for probes and lifecycle hooks.

use std::{fs::File, os::fd::AsFd, pin::pin, sync::Arc, time::Duration};

use tokio::{io::AsyncReadExt, net::unix::pipe::Receiver};

use crate::{
    connection::{Connection, ShimClosed},
    container::{Container, pipe},
    message::Request,
    service::{LinuxError, syscall_error},
};

/// Maximum captured bytes per stream. The rest is read and discarded so that the command does not block.
const OUTPUT_BYTES_MAX: usize = 16 << 20;
/// How long to keep reading after a command exits, in case a background process holds its streams open.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The captured output and exit code of a command.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Output {
    /// Standard output.
    pub stdout: Vec<u8>,
    /// Standard error.
    pub stderr: Vec<u8>,
    /// The exit code, or 128 plus the signal number.
    pub code: i32,
}

impl Container {
    /// Runs a command until it exits or `limit` expires. Dropping the future kills the command.
    ///
    /// # Errors
    /// Fails if the container is not running, or the command cannot be executed or times out.
    pub async fn exec(&self, command: Vec<String>, limit: Option<Duration>) -> Result<Output, LinuxError> {
        if command.is_empty() {
            return Err(LinuxError::Invalid("the command is empty".to_owned()));
        }
        if self.exited().borrow().is_some() {
            return Err(LinuxError::NotRunning);
        }

        let shim = self.shim().await.ok_or(LinuxError::NotRunning)?;
        let mut running = ExecGuard { id: shim.next_id(), shim, skip_kill: false };
        let exit_status = running.shim.watch_exec(running.id);
        let dev_null = File::open("/dev/null").map_err(syscall_error("open /dev/null"))?;
        let ((stdout, their_stdout), (stderr, their_stderr)) = (pipe()?, pipe()?);
        let request = Request::Exec { container: self.id().to_owned(), command };
        let run = async {
            let fds = [dev_null.as_fd(), their_stdout.as_fd(), their_stderr.as_fd()];
            let response = running.shim.call_with_fds(running.id, request, &fds).await;
            response.map_err(|ShimClosed| LinuxError::NotRunning)?.map_err(LinuxError::Start)?;
            // Close our copies of the write ends, so that the streams reach EOF when the command exits.
            drop((their_stdout, their_stderr));
            collect(stdout, stderr, exit_status).await
        };

        let outcome = match limit {
            Some(limit) => {
                tokio::time::timeout(limit, run).await.unwrap_or(Err(LinuxError::Timeout { seconds: limit.as_secs() }))
            }
            None => run.await,
        };
        running.skip_kill = !matches!(outcome, Err(LinuxError::Timeout { .. }));
        outcome
    }
}

async fn collect(
    stdout: Receiver,
    stderr: Receiver,
    exit_status: tokio::sync::oneshot::Receiver<i32>,
) -> Result<Output, LinuxError> {
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let code = {
        let mut reading = pin!(async { tokio::join!(read(stdout, &mut out), read(stderr, &mut err)) });
        let mut exit_status = pin!(exit_status);
        tokio::select! {
            code = &mut exit_status => {
                // A background process may hold the streams open forever.
                let _ = tokio::time::timeout(DRAIN_TIMEOUT, reading).await;
                code
            }
            _ = &mut reading => exit_status.await,
        }
    };
    Ok(Output { stdout: out, stderr: err, code: code.map_err(|_| LinuxError::NotRunning)? })
}

async fn read(mut stream: Receiver, captured: &mut Vec<u8>) {
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(length) = stream.read(&mut buffer).await
        && length > 0
    {
        let capacity = OUTPUT_BYTES_MAX - captured.len();
        captured.extend_from_slice(&buffer[..length.min(capacity)]);
    }
}

/// A running exec. Dropping it kills the command unless `skip_kill` is set.
pub(crate) struct ExecGuard {
    pub shim: Arc<Connection>,
    /// The ID of the request that started it.
    pub id: u64,
    /// Whether to leave the command alone on drop.
    pub skip_kill: bool,
}

impl Drop for ExecGuard {
    fn drop(&mut self) {
        self.shim.unwatch_exec(self.id);
        if let Ok(runtime) = tokio::runtime::Handle::try_current()
            && !self.skip_kill
        {
            let (shim, exec) = (self.shim.clone(), self.id);
            runtime.spawn(async move { shim.call(Request::KillExec { exec }).await });
        }
    }
}
