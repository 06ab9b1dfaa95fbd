//! The shim's event loop.

mod requests;

use std::{
    collections::VecDeque,
    io,
    ops::Range,
    os::fd::{AsFd, OwnedFd},
    path::PathBuf,
    time::{Duration, Instant},
};

use component_base::SharedClock;
use cri::log::{Stream, WRITE_BYTES_MAX};
use net_utils::seqpacket::{self, PACKET_BYTES_MAX};
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::signalfd::SignalFd,
};
use rustix::process::{WaitOptions, wait};

use super::{container::Container, pause::PauseProcess, report::Report};
use crate::{
    cgroup::Cgroup,
    message::{ExitStatus, Hello, RequestEnvelope, Settings, ShimFailure, ShimMessage, decode, encode},
};

/// The exit code that other runtimes report for a container that failed to start.
const EXIT_NOT_STARTED: i32 = 128;

/// The shim's state and its `poll` loop.
pub struct EventLoop {
    dir: PathBuf,
    cgroup: Cgroup,
    users: Option<Range<u32>>,
    clock: SharedClock,
    listener: OwnedFd,
    signals: SignalFd,
    pause: Option<PauseProcess>,
    runtime: Option<Runtime>,
    containers: Vec<Container>,
    pending_starts: Vec<PendingStart>,
    execs: Vec<RunningExec>,
    /// Exits that could not be written to a full disk, by container ID. They are reported to each runtime that connects.
    unsaved_exits: Vec<(String, ExitStatus)>,
    buffer: Vec<u8>,
    /// Once shutdown is requested, the deadline for the containers to exit.
    shutdown_deadline: Option<Instant>,
}

/// The connected runtime.
struct Runtime {
    socket: OwnedFd,
    outbox: VecDeque<Vec<u8>>,
}

/// A container or exec that a child process is still setting up.
struct PendingStart {
    /// The request ID. It is cleared if the runtime disconnects.
    id: Option<u64>,
    /// The child's PID. It is cleared once the child is reaped, because the PID may then be reused.
    child: Option<i32>,
    report: Report,
    /// The container ID, or `None` for an exec.
    container: Option<String>,
    /// The exit code of a command that exited before its start was reported.
    early_exit: Option<i32>,
}

/// A running exec.
struct RunningExec {
    id: u64,
    process: i32,
}

/// The source of a poll event.
#[derive(Clone, Copy)]
enum Source {
    Signals,
    Listener,
    Runtime,
    Output(usize, Stream),
    /// An attached client, by container index and client index.
    AttachedClient(usize, usize),
    PendingStart(usize),
}

impl EventLoop {
    /// Creates an event loop with no containers.
    pub fn new(
        settings: Settings,
        clock: SharedClock,
        listener: OwnedFd,
        signals: SignalFd,
        pause: Option<PauseProcess>,
    ) -> Self {
        Self {
            dir: settings.dir,
            cgroup: settings.cgroup,
            users: settings.users,
            clock,
            listener,
            signals,
            pause,
            runtime: None,
            containers: Vec::new(),
            pending_starts: Vec::new(),
            execs: Vec::new(),
            unsaved_exits: Vec::new(),
            // The pages become resident only when they are written.
            buffer: vec![0; PACKET_BYTES_MAX],
            shutdown_deadline: None,
        }
    }

    /// Runs until shutdown is requested and all containers have exited or the deadline has passed.
    ///
    /// # Errors
    /// Fails if `poll` fails.
    pub fn serve(mut self) -> io::Result<()> {
        loop {
            for source in self.wait()? {
                match source {
                    Source::Signals => self.reap(),
                    Source::Listener => self.accept(),
                    Source::Runtime => self.read_request(),
                    Source::Output(container, stream) => {
                        self.containers[container].drain_output(stream, &mut self.buffer[..WRITE_BYTES_MAX]);
                    }
                    Source::AttachedClient(container, reader) => self.containers[container].attached[reader].on_ready(),
                    Source::PendingStart(start) => self.read_report(start),
                }
            }

            self.complete_pending();
            self.flush();
            if self.shutdown_deadline.is_some_and(|until| self.containers.is_empty() || Instant::now() >= until) {
                return Ok(());
            }
        }
    }

    fn wait(&self) -> io::Result<Vec<Source>> {
        let mut sources = vec![Source::Signals, Source::Listener];
        let mut watched = vec![
            PollFd::new(self.signals.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.listener.as_fd(), PollFlags::POLLIN),
        ];

        if let Some(runtime) = &self.runtime {
            let writes = if runtime.outbox.is_empty() { PollFlags::empty() } else { PollFlags::POLLOUT };
            sources.push(Source::Runtime);
            watched.push(PollFd::new(runtime.socket.as_fd(), PollFlags::POLLIN | writes));
        }

        for (number, container) in self.containers.iter().enumerate() {
            for (stream, output) in container.outputs() {
                sources.push(Source::Output(number, stream));
                watched.push(PollFd::new(output, PollFlags::POLLIN));
            }
            for (index, reader) in container.attached.iter().enumerate() {
                sources.push(Source::AttachedClient(number, index));
                let events = if reader.write_deadline().is_some() { PollFlags::POLLOUT } else { PollFlags::empty() };
                watched.push(PollFd::new(reader.as_fd(), events));
            }
        }

        for (number, start) in self.pending_starts.iter().enumerate() {
            sources.push(Source::PendingStart(number));
            watched.push(PollFd::new(start.report.as_fd(), PollFlags::POLLIN));
        }

        let deadlines = self.containers.iter().filter_map(Container::next_deadline).chain(self.shutdown_deadline);
        let remaining = deadlines
            .min()
            .map(|deadline| deadline.saturating_duration_since(Instant::now()) + Duration::from_millis(1));
        let timeout = remaining
            .map_or(PollTimeout::NONE, |remaining| PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX));
        match poll(&mut watched, timeout) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }

        let ready = watched.iter().map(|watched| watched.any().unwrap_or(true));
        Ok(sources.into_iter().zip(ready).filter(|(_, ready)| *ready).map(|(source, _)| source).collect())
    }

    /// Accepts a runtime connection, replacing the current one. A node has one runtime at a time, and the previous one
    /// may have died silently.
    fn accept(&mut self) {
        let flags = rustix::net::SocketFlags::CLOEXEC | rustix::net::SocketFlags::NONBLOCK;
        let Ok(socket) = rustix::net::accept_with(&self.listener, flags) else { return };
        self.disconnect_runtime();
        self.runtime = Some(Runtime { socket, outbox: VecDeque::new() });

        self.save_exits();
        let running = self.containers.iter().map(|container| &container.name);
        let containers = running.chain(self.unsaved_exits.iter().map(|(name, _)| name)).cloned().collect();
        self.send(&ShimMessage::Hello(Hello { pid: nix::unistd::getpid().as_raw(), containers, limits_logs: true }));
        for (container, exit_status) in self.unsaved_exits.clone() {
            self.send(&ShimMessage::Exited { container, exit_status });
        }
    }

    /// Drops the runtime connection and kills its execs, which no runtime could observe or cancel any more. Containers
    /// keep running, and their exits go to the next runtime, whose request IDs restart at 1.
    fn disconnect_runtime(&mut self) {
        self.runtime = None;
        let ids: Vec<u64> = self.execs.iter().map(|command| command.id).collect();
        let preparing = self.pending_starts.iter().filter(|start| start.container.is_none());
        ids.into_iter().chain(preparing.filter_map(|start| start.id)).for_each(|id| self.kill_exec(id));
        self.execs.clear();
        self.pending_starts.iter_mut().for_each(|start| start.id = None);
    }

    fn send(&mut self, message: &ShimMessage) {
        if let Some(runtime) = &mut self.runtime {
            runtime.outbox.push_back(encode(message));
        }
    }

    fn respond(&mut self, id: u64, outcome: Result<(), ShimFailure>) {
        self.send(&ShimMessage::Response { id, outcome });
    }

    fn flush(&mut self) {
        let Some(runtime) = &mut self.runtime else { return };
        while let Some(packet) = runtime.outbox.front() {
            match seqpacket::send(runtime.socket.as_fd(), packet, &[]) {
                Ok(()) => {
                    runtime.outbox.pop_front();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(_closed) => return self.disconnect_runtime(),
            }
        }
    }

    fn read_request(&mut self) {
        let Some(runtime) = &self.runtime else { return };
        match seqpacket::receive(runtime.socket.as_fd(), &mut self.buffer) {
            Ok((length, fds)) if length > 0 => {
                if let Some(envelope) = decode::<RequestEnvelope>(&self.buffer[..length]) {
                    self.handle_request(envelope, fds);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            _exited => self.disconnect_runtime(),
        }
    }

    fn read_report(&mut self, number: usize) {
        let start = &mut self.pending_starts[number];
        start.report.read();
        if let (Some(name), Some(process)) = (&start.container, start.report.process)
            && let Some(container) = self.containers.iter_mut().find(|container| container.name == *name)
        {
            container.set_init_pid(process);
        }
    }

    /// Reaps exited children.
    fn reap(&mut self) {
        // Drain the signalfd. `wait` provides all the information.
        while let Ok(Some(_)) = self.signals.read_signal() {}

        loop {
            let Ok(Some((process, status))) = wait(WaitOptions::NOHANG) else { return };
            let killed = || status.terminating_signal().map(|signal| 128 + signal);
            let Some(code) = status.exit_status().or_else(killed) else { continue };
            let process = process.as_raw_nonzero().get();

            // A process's PID is reported before it becomes our child, so read the reports first.
            (0..self.pending_starts.len()).for_each(|number| self.read_report(number));

            let now = self.now();
            if self.pause.take_if(|pause| pause.pid == process).is_some() {
                // No container can join its PID namespace any more. The next shim creates a new one.
                self.shut_down();
            } else if let Some(start) = self.pending_starts.iter_mut().find(|start| start.child == Some(process)) {
                start.child = None;
            } else if let Some(container) =
                self.containers.iter_mut().find(|container| container.process == Some(process))
            {
                container.on_init_exit(code, now);
            } else if let Some(start) =
                self.pending_starts.iter_mut().find(|start| start.report.process == Some(process))
            {
                start.early_exit = Some(code);
            } else if let Some(index) = self.execs.iter().position(|command| command.process == process) {
                let command = self.execs.swap_remove(index);
                self.send(&ShimMessage::ExecExited { exec: command.id, code });
            }
        }
    }

    /// Responds to finished starts and execs, and removes containers whose output is drained.
    fn complete_pending(&mut self) {
        while let Some(index) = self.pending_starts.iter().position(|start| start.report.complete) {
            let start = self.pending_starts.swap_remove(index);
            let outcome = start.report.outcome();
            let started = outcome.is_ok();
            if let Some(id) = start.id {
                self.respond(id, outcome.map_err(ShimFailure::new));
            }

            let index = |name: &String| self.containers.iter().position(|container| container.name == *name);
            match (start.container.as_ref().map(index), start.report.process) {
                (Some(Some(index)), _) if started => self.containers[index].mark_started(),
                // A failed start may leave an init process that waits forever.
                (Some(Some(index)), _) => {
                    let container = self.containers.swap_remove(index);
                    container.cgroup.kill();
                    if start.id.is_none() {
                        // The requester disconnected, and `Hello` listed this container as running.
                        let exit_status = ExitStatus { code: EXIT_NOT_STARTED, out_of_memory: false, at: self.now() };
                        self.finish_container(container, exit_status);
                    }
                }
                (None, Some(process)) if started => match (start.id, start.early_exit) {
                    // A short command can be reaped before its report pipe reaches EOF. Its exit must follow the response.
                    (Some(exec), Some(code)) => self.send(&ShimMessage::ExecExited { exec, code }),
                    (Some(id), None) => self.execs.push(RunningExec { id, process }),
                    // The runtime disconnected, so nobody awaits the exit.
                    (None, _) => {}
                },
                _nothing_started => {}
            }
        }

        let now = Instant::now();
        self.containers.iter_mut().for_each(|container| container.prune_clients(now));
        while let Some((index, exit_status)) = self
            .containers
            .iter()
            .enumerate()
            .find_map(|(index, container)| container.finished(now).map(|exit_status| (index, exit_status)))
        {
            let container = self.containers.swap_remove(index);
            self.finish_container(container, exit_status);
        }
    }

    /// Closes an exited container's log and reports its exit.
    fn finish_container(&mut self, container: Container, exit_status: ExitStatus) {
        container.finish_log();
        self.unsaved_exits.push((container.name.clone(), exit_status));
        self.save_exits();
        self.send(&ShimMessage::Exited { container: container.name, exit_status });
    }

    /// Writes exit statuses to disk for a runtime that connects later, and drops those of removed containers.
    fn save_exits(&mut self) {
        self.unsaved_exits.retain(|(name, exit_status)| {
            exit_status.save(&self.dir.join(name)).is_err_and(|error| error.kind() != io::ErrorKind::NotFound)
        });
    }

    fn now(&self) -> i64 {
        i64::try_from(self.clock.now().as_nanosecond()).unwrap_or(i64::MAX)
    }
}
