//! The shim's state for one container: its init process, stdio and log.

use std::{
    fs, io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use cri::log::{CriLog, Stream};
use net_utils::seqpacket;
use rustix::{fs::OFlags, io::Errno};

use super::{attach::AttachedClient, stdio::Stdio};
use crate::{
    cgroup::Cgroup,
    message::{ExitStatus, StdioConfig},
    terminal,
};

/// How long to keep draining output after the container has exited, in case an outside process holds its pipes open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A container that is starting, running, or draining its output.
#[derive(Debug)]
pub struct Container {
    /// The container ID.
    pub name: String,
    /// The container's directory, which is its OCI bundle.
    pub dir: PathBuf,
    /// The PID of the init process. It is cleared once the process is reaped, because the PID may then be reused.
    pub process: Option<i32>,
    /// Whether the container's command has been executed.
    pub started: bool,
    /// The container's cgroup.
    pub cgroup: Cgroup,
    /// The signal that requests a graceful stop.
    pub stop_signal: i32,
    log: CriLog,
    outputs: [Option<OwnedFd>; 2],
    /// The console socket on which the PTY master arrives.
    console: Option<OwnedFd>,
    /// The write end of stdin, or the PTY master.
    input: Option<OwnedFd>,
    stdio_config: StdioConfig,
    /// Attached clients.
    pub attached: Vec<AttachedClient>,
    delivery: Delivery,
    exit_status: Option<(ExitStatus, Instant)>,
}

/// How much of a container's output its attached clients get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Delivery {
    /// A task has no client yet. Its output is not read, and its exit is not reported.
    AwaitsClient,
    /// The exit of a task is reported once its client has all output.
    Complete,
    /// Clients get the output from their attachment until [`DRAIN_TIMEOUT`] after the exit.
    BestEffort,
}

impl Container {
    /// Prepares a container for starting. Also returns the stdio ends for its process.
    ///
    /// # Errors
    /// Fails if a pipe cannot be created.
    pub fn new(
        name: String,
        dir: &Path,
        cgroup: Cgroup,
        stdio_config: StdioConfig,
        log: CriLog,
    ) -> io::Result<(Self, Stdio)> {
        let mut outputs = [None, None];
        let mut console = None;
        let mut input = None;
        let stdio = if stdio_config.terminal {
            let (ours, theirs) = terminal::socket_pair()?;
            console = Some(ours);
            Stdio::Terminal(theirs)
        } else {
            let their_stdin = if stdio_config.stdin {
                let (theirs, ours) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC)?;
                input = Some(ours);
                theirs
            } else {
                fs::File::open("/dev/null")?.into()
            };
            let (stdout, their_stdout) = super::output()?;
            let (stderr, their_stderr) = super::output()?;
            outputs = [Some(stdout), Some(stderr)];
            Stdio::Pipes([their_stdin, their_stdout, their_stderr])
        };

        let dir = dir.join(&name);
        let container = Self {
            name,
            dir,
            process: None,
            started: false,
            cgroup,
            stop_signal: nix::libc::SIGTERM,
            log,
            outputs,
            console,
            input,
            stdio_config,
            attached: Vec::new(),
            delivery: if stdio_config.awaits_client { Delivery::AwaitsClient } else { Delivery::BestEffort },
            exit_status: None,
        };
        Ok((container, stdio))
    }

    /// Marks the container as started and receives its PTY master, if it has a TTY.
    pub fn mark_started(&mut self) {
        self.started = true;
        let terminal = self.console.take().and_then(|socket| terminal::receive_fd(socket.as_fd()));
        if let Some(terminal) = terminal {
            self.input = terminal.try_clone().ok().filter(|_| self.stdio_config.stdin);
            // Reads must not block the event loop.
            let watched = rustix::fs::fcntl_setfl(&terminal, OFlags::RDWR | OFlags::NONBLOCK);
            self.outputs[0] = watched.is_ok().then_some(terminal);
        }
    }

    /// Attaches a client to the output, and sends it the container's stdin or PTY master over the socket.
    pub fn attach(&mut self, [stdout, stderr, socket]: [OwnedFd; 3]) {
        let input: Vec<_> = self.input.iter().map(AsFd::as_fd).collect();
        // The client may have disconnected.
        let _ = seqpacket::send(socket.as_fd(), b"input", &input);
        let readers = [AttachedClient::new(Stream::Stdout, stdout), AttachedClient::new(Stream::Stderr, stderr)];
        self.attached.extend(readers);

        if self.delivery == Delivery::AwaitsClient {
            self.delivery = Delivery::Complete;
            self.restart_drain(Instant::now());
        }
    }

    /// Stops waiting for a task's client, because the container is being stopped.
    pub fn release_output(&mut self) {
        if self.delivery == Delivery::AwaitsClient {
            self.restart_drain(Instant::now());
        }
        self.delivery = Delivery::BestEffort;
    }

    /// Handles the end of an attached client's input. With `stdinOnce`, this closes the container's stdin.
    pub fn close_stdin(&mut self) {
        // A TTY has no EOF.
        if self.stdio_config.once && !self.stdio_config.terminal {
            self.input = None;
        }
    }

    /// Returns the output streams to poll.
    pub fn outputs(&self) -> impl Iterator<Item = (Stream, BorrowedFd<'_>)> {
        let streams = [Stream::Stdout, Stream::Stderr].into_iter().zip(&self.outputs);
        // Apply backpressure while an attached client has a pending write.
        let is_readable =
            |stream| !self.attached.iter().any(|client| client.stream == stream && client.write_deadline().is_some());
        streams
            .filter(move |(stream, _)| self.delivery != Delivery::AwaitsClient && is_readable(*stream))
            .filter_map(|(stream, output)| Some((stream, output.as_ref()?.as_fd())))
    }

    /// Reads available output and writes it to the log and to attached clients.
    pub fn drain_output(&mut self, stream: Stream, buffer: &mut [u8]) {
        let output = &mut self.outputs[stream as usize];
        let Some(pipe) = output else { return };
        match rustix::io::read(pipe, &mut *buffer) {
            Ok(0) => *output = None,
            Ok(length) => {
                self.log.write(stream, &buffer[..length]);
                self.attached
                    .iter_mut()
                    .filter(|client| client.stream == stream)
                    .for_each(|client| client.write(&buffer[..length]));
            }
            Err(Errno::INTR | Errno::AGAIN) => {}
            Err(_broken) => *output = None,
        }
    }

    /// Reopens the log file after rotation.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub fn reopen_log(&self) -> io::Result<()> {
        self.log.reopen()
    }

    /// Records the PID of the init process.
    pub fn set_init_pid(&mut self, process: i32) {
        self.process = self.exit_status.is_none().then_some(process);
    }

    /// Records the exit of the init process and kills the container's remaining processes.
    pub fn on_init_exit(&mut self, code: i32, now: i64) {
        let exit_status = ExitStatus { code, out_of_memory: self.cgroup.oom_kills() > 0, at: now };
        self.cgroup.kill();
        self.process = None;
        self.exit_status = Some((exit_status, Instant::now() + DRAIN_TIMEOUT));
    }

    /// Returns the earliest pending deadline: the end of output draining, or an attached client's write timeout.
    pub fn next_deadline(&self) -> Option<Instant> {
        let readers = self.attached.iter().filter_map(AttachedClient::write_deadline);
        readers.chain(self.draining().map(|(_, until)| until)).min()
    }

    /// Detaches clients that have disconnected or timed out.
    pub fn prune_clients(&mut self, now: Instant) {
        self.attached.retain(|client| !client.closed && client.write_deadline().is_none_or(|until| now < until));

        // The time that a task's client takes to read does not count.
        let is_writing = self.attached.iter().any(|client| client.write_deadline().is_some());
        if self.delivery == Delivery::Complete && is_writing {
            self.restart_drain(now);
        }
    }

    /// Returns the exit status once all output has been logged or draining has timed out.
    pub fn finished(&self, now: Instant) -> Option<ExitStatus> {
        let (exit_status, until) = self.draining()?;
        let delivered = self.attached.iter().all(|client| client.write_deadline().is_none());
        let drained = delivered && self.outputs.iter().all(Option::is_none);
        (self.started && (drained || now >= until)).then_some(exit_status)
    }

    fn draining(&self) -> Option<(ExitStatus, Instant)> {
        self.exit_status.filter(|_| self.delivery != Delivery::AwaitsClient)
    }

    fn restart_drain(&mut self, now: Instant) {
        if let Some((_, until)) = &mut self.exit_status {
            *until = now + DRAIN_TIMEOUT;
        }
    }

    /// Flushes the log's unterminated lines.
    pub fn finish_log(&self) {
        self.log.finish();
    }
}
