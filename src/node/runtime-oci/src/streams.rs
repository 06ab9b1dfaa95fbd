//! Interactive exec and attach: streams between a client and a container process.

use std::{
    convert::Infallible,
    fs::File,
    future::pending,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::Arc,
};

use cri_streaming::{Output, Streams};
use nix::fcntl::OFlag;
use rustix::{
    fs::{OFlags, fcntl_setfl},
    termios::isatty,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::unix::pipe::{Receiver, Sender},
    sync::{oneshot, watch},
};

use crate::{
    connection::Connection,
    container::{Container, pipe},
    error::{LinuxError, StartError, syscall_error},
    exec::{DRAIN_TIMEOUT, ExecGuard},
    message::Request,
    terminal,
};

/// The size of each read.
const BUFFER_BYTES: usize = 32 * 1024;

impl Container {
    /// Runs a command connected to a client's streams, optionally with a TTY, and returns its exit code. Dropping the
    /// future closes the streams, like closing a terminal, but does not kill the command.
    ///
    /// # Errors
    /// Fails if the container is not running or the command cannot be executed.
    pub async fn exec_streaming(&self, command: Vec<String>, tty: bool, streams: Streams) -> Result<i32, LinuxError> {
        let shim = self.shim().await.ok_or(LinuxError::NotRunning)?;
        // Do not kill the command when this future is dropped.
        let running = ExecGuard { id: shim.next_id(), shim, skip_kill: true };
        let exit_status = running.shim.watch_exec(running.id);
        let request = Request::Exec { container: self.id().to_owned(), command };
        let send_request = async |fds: &[BorrowedFd<'_>]| {
            running.shim.call_with_fds(running.id, request, fds).await.map_err(LinuxError::from_exec)
        };

        let stdio = if tty {
            let (ours, theirs) = terminal::socket_pair().map_err(syscall_error("create a console socket"))?;
            send_request(&[theirs.as_fd()]).await?;
            let terminal = terminal::receive_fd(ours.as_fd());
            ProcessStdio::from_terminal(terminal.ok_or(StartError::NoTerminal)?)?
        } else {
            let (stdin, their_stdin) = match streams.stdin {
                Some(_) => {
                    let (theirs, ours) =
                        nix::unistd::pipe2(OFlag::O_CLOEXEC).map_err(syscall_error("create a pipe"))?;
                    (Some(Sender::from_owned_fd(ours).map_err(syscall_error("register a pipe"))?), theirs)
                }
                None => (None, File::open("/dev/null").map_err(syscall_error("open /dev/null"))?.into()),
            };
            let (stdout, their_stdout) = pipe()?;
            let (stderr, their_stderr) = pipe()?;
            send_request(&[their_stdin.as_fd(), their_stdout.as_fd(), their_stderr.as_fd()]).await?;
            ProcessStdio { stdin, stdout: Some(stdout), stderr: Some(stderr), terminal: None }
        };
        pump(stdio, streams, None, exit_status).await.map_err(|_| LinuxError::NotRunning)
    }

    /// Attaches a client to the container's main process until it exits. As in containerd, the session also ends with the client's
    /// input, unless that closes the container's stdin (`stdinOnce` without a TTY) and more output is to be expected.
    ///
    /// # Errors
    /// Fails if the container is not running.
    pub async fn attach(&self, streams: Streams) -> Result<(), LinuxError> {
        let shim = self.shim().await.ok_or(LinuxError::NotRunning)?;
        let (ours, theirs) = terminal::socket_pair().map_err(syscall_error("create a socket pair"))?;
        let (stdout, their_stdout) = pipe()?;
        let (stderr, their_stderr) = pipe()?;
        let container = self.id().to_owned();
        let fds = [their_stdout.as_fd(), their_stderr.as_fd(), theirs.as_fd()];
        let request = Request::Attach { container: container.clone() };
        shim.call_with_fds(shim.next_id(), request, &fds).await.map_err(LinuxError::from_call)?;
        drop((their_stdout, their_stderr, theirs));

        let input = match terminal::receive_fd(ours.as_fd()) {
            Some(terminal) if isatty(&terminal) => ProcessStdio::from_terminal(terminal)?,
            Some(stdin) => ProcessStdio {
                stdin: Some(Sender::from_owned_fd(stdin).map_err(syscall_error("register a pipe"))?),
                ..ProcessStdio::default()
            },
            None => ProcessStdio::default(),
        };
        let closes_stdin = self.stdio_config.once && input.terminal.is_none();
        let ends_with_input = streams.stdin.is_some() && input.stdin.is_some() && !closes_stdin;
        let (on_drop, input_ended) = oneshot::channel();
        let stdin_guard = streams.stdin.is_some().then(|| StdinGuard { shim, container, _on_drop: on_drop });

        // TTY output also arrives through the stdout pipe, because the shim reads it for the log.
        let stdio = ProcessStdio { stdout: Some(stdout), stderr: Some(stderr), ..input };
        let mut exited = self.exited();
        let session = pump(stdio, streams, stdin_guard, async { drop(exited.wait_for(Option::is_some).await) });
        tokio::select! {
            () = session => {}
            _ = input_ended, if ends_with_input => {}
        }
        Ok(())
    }
}

/// The runtime's ends of a process's standard streams.
#[derive(Debug, Default)]
struct ProcessStdio {
    stdin: Option<Sender>,
    stdout: Option<Receiver>,
    stderr: Option<Receiver>,
    /// The PTY master, if the process has a TTY.
    terminal: Option<OwnedFd>,
}

impl ProcessStdio {
    fn from_terminal(terminal: OwnedFd) -> Result<Self, LinuxError> {
        fcntl_setfl(&terminal, OFlags::RDWR | OFlags::NONBLOCK).map_err(syscall_error("register a terminal"))?;
        let duplicate = || terminal.try_clone().map_err(syscall_error("register a terminal"));
        let stdin = Sender::from_owned_fd_unchecked(duplicate()?).map_err(syscall_error("register a terminal"))?;
        let stdout = Receiver::from_owned_fd_unchecked(duplicate()?).map_err(syscall_error("register a terminal"))?;
        Ok(Self { stdin: Some(stdin), stdout: Some(stdout), stderr: None, terminal: Some(terminal) })
    }
}

/// Notifies the shim on drop that an attached client's input has ended. With `stdinOnce`, that closes the container's
/// stdin.
struct StdinGuard {
    shim: Arc<Connection>,
    container: String,
    _on_drop: oneshot::Sender<Infallible>,
}

impl Drop for StdinGuard {
    fn drop(&mut self) {
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let shim = self.shim.clone();
            let container = std::mem::take(&mut self.container);
            // The response is ignored, because the container may have exited.
            runtime.spawn(async move { shim.call(Request::StdinClosed { container }).await });
        }
    }
}

/// Copies data in both directions until the process has exited and its output is delivered.
async fn pump<T>(
    stdio: ProcessStdio,
    streams: Streams,
    stdin_guard: Option<StdinGuard>,
    exit_status: impl Future<Output = T>,
) -> T {
    let Streams { stdin, stdout, stderr, sizes } = streams;
    let exited = watch::Sender::new(false);
    let exit_status = async {
        let result = exit_status.await;
        exited.send_replace(true);
        result
    };

    let forward_input = async {
        if let (Some(mut from), Some(mut to)) = (stdin, stdio.stdin) {
            // The process need not read all its input.
            let _ = copy(&mut from, &mut to).await;
        }
        drop(stdin_guard);
        pending::<Infallible>().await
    };

    let resizing = async {
        if let (Some(mut sizes), Some(terminal)) = (sizes, stdio.terminal) {
            while let Some(size) = sizes.next().await {
                terminal::resize(terminal.as_fd(), size);
            }
        }
        pending::<Infallible>().await
    };

    tokio::select! {
        (result, (), ()) = async { tokio::join!(exit_status, forward_output(stdio.stdout, stdout, &exited), forward_output(stdio.stderr, stderr, &exited)) } => result,
        never = forward_input => match never {},
        never = resizing => match never {},
    }
}

/// Copies a process's output to a client until EOF, or until the process has `exited` and the stream is idle.
async fn forward_output(from: Option<Receiver>, mut to: Option<Output>, exited: &watch::Sender<bool>) {
    let Some(mut from) = from else { return };
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let mut exited = exited.subscribe();
        // A background process may hold the stream open forever. The timer runs per read, so a slow client loses
        // nothing.
        let idle = async {
            let _ = exited.wait_for(|exited| *exited).await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };

        let read = tokio::select! {
            biased;
            read = from.read(&mut buffer) => read,
            () = idle => break,
        };
        // Reading a PTY master fails with EIO once all its processes have exited.
        let Ok(length @ 1..) = read else { break };

        // Keep draining after the client disconnects, so that the process does not block.
        if let Some(client) = &mut to
            && client.write_all(&buffer[..length]).await.is_err()
        {
            to = None;
        }
    }

    if let Some(mut to) = to {
        // The client may have disconnected.
        let _ = to.shutdown().await;
    }
}
