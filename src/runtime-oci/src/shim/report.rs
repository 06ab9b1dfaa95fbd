//! The status pipe from a container's init process or exec'd command to the shim.
//!
//! The pipe is close-on-exec. EOF without a reported failure means that `execve` succeeded.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, IntoRawFd, OwnedFd, RawFd},
};

use nix::{fcntl::OFlag, unistd::pipe2};
use rustix::{fs::OFlags, io::Errno};
use serde::{Deserialize, Serialize};

/// `PIPE_BUF`: writes up to this size are atomic.
const MESSAGE_BYTES_MAX: usize = 4096;

#[derive(Debug, Serialize, Deserialize)]
enum Status {
    Process(i32),
    Cause(String),
    Failed(String),
}

/// The write end of the pipe. It is a raw descriptor because libcontainer clones it across forks.
#[derive(Debug, Clone, Copy)]
pub struct Reporter(RawFd);

impl Reporter {
    /// Takes ownership of the write end in the forked child.
    pub fn new(end: OwnedFd) -> Self {
        Self(end.into_raw_fd())
    }

    /// Reports the PID, in the shim's PID namespace, of the process that will execute the command.
    pub fn process(self, process: i32) {
        self.send(&Status::Process(process));
    }

    /// Reports a failure. Only the first one is used.
    pub fn failed(self, message: &str) {
        self.send(&Status::Failed(truncate(message)));
    }

    /// Reports a logged error. If a failure follows, the first such error replaces its message.
    pub fn cause(self, action: &str) {
        self.send(&Status::Cause(truncate(action)));
    }

    fn send(self, status: &Status) {
        let mut line = serde_json::to_vec(status).expect("serialization is infallible");
        line.push(b'\n');
        // SAFETY: the descriptor stays open in the child forked for this report, and in its forks, until they exec or
        // exit. Nothing there closes it.
        let pipe = unsafe { BorrowedFd::borrow_raw(self.0) };
        // The shim may have exited.
        let _ = rustix::io::write(pipe, &line);
    }
}

/// Truncates `text` to a quarter of the limit, leaving space for JSON escapes.
fn truncate(text: &str) -> String {
    text.char_indices().take_while(|(at, _)| *at < MESSAGE_BYTES_MAX / 4).map(|(_, character)| character).collect()
}

/// The read end of the pipe, and the state reported so far.
#[derive(Debug)]
pub struct Report {
    pipe: OwnedFd,
    buffered: Vec<u8>,
    /// The reported PID.
    pub process: Option<i32>,
    /// The reported failure.
    pub failed: Option<String>,
    cause: Option<String>,
    /// Whether the pipe has reached EOF.
    pub complete: bool,
}

impl Report {
    /// Creates the pipe. The caller must close the returned write end after forking.
    ///
    /// # Errors
    /// Fails if the pipe cannot be created.
    pub fn new() -> io::Result<(Self, OwnedFd)> {
        let (pipe, end) = pipe2(OFlag::O_CLOEXEC)?;
        rustix::fs::fcntl_setfl(&pipe, OFlags::NONBLOCK)?;
        Ok((Self { pipe, buffered: Vec::new(), process: None, failed: None, cause: None, complete: false }, end))
    }

    /// Returns the descriptor to poll.
    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.pipe.as_fd()
    }

    /// Reads and applies all available messages.
    pub fn read(&mut self) {
        let mut buffer = [0; MESSAGE_BYTES_MAX];
        while !self.complete {
            match rustix::io::read(&self.pipe, &mut buffer) {
                Ok(0) => self.complete = true,
                Ok(length) => self.buffered.extend_from_slice(&buffer[..length]),
                Err(Errno::INTR) => {}
                Err(_nothing_yet) => break,
            }
        }

        while let Some(end) = self.buffered.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.buffered.drain(..=end).collect();
            match serde_json::from_slice(&line) {
                Ok(Status::Process(process)) => self.process = Some(process),
                Ok(Status::Cause(cause)) => self.cause = self.cause.take().or(Some(cause)),
                Ok(Status::Failed(message)) => {
                    // The first logged error is the root cause of the failure.
                    let message = self.cause.take().unwrap_or(message);
                    self.failed = self.failed.take().or(Some(message));
                }
                Err(_malformed) => {}
            }
        }
    }

    /// Returns the result. Valid only once the report is complete.
    pub fn outcome(&self) -> Result<(), String> {
        match (&self.failed, self.process) {
            (Some(message), _) => Err(message.clone()),
            (None, Some(_)) => Ok(()),
            (None, None) => Err("the process was killed during setup; its memory limit may be too small".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::FromRawFd;

    use super::*;

    #[test]
    fn eof_without_failure_means_success() {
        let report_of = |send: &dyn Fn(Reporter)| {
            let (mut report, end) = Report::new().expect("a pipe");
            let reporter = Reporter::new(end);
            send(reporter);
            report.read();
            assert!(!report.complete);
            // SAFETY: the descriptor came from an `OwnedFd` above and is not used afterwards.
            drop(unsafe { OwnedFd::from_raw_fd(reporter.0) });
            crate::tests::wait_for_hangup(report.as_fd());
            report.read();
            assert!(report.complete);
            (report.process, report.outcome())
        };
        assert_eq!(report_of(&|reporter| reporter.process(7)), (Some(7), Ok(())));

        let failed = report_of(&|reporter| {
            reporter.process(7);
            reporter.failed("first");
            reporter.failed("second");
        });
        assert_eq!(failed, (Some(7), Err("first".to_owned())));

        let known = report_of(&|reporter| {
            reporter.cause("a file is missing");
            reporter.cause("no file system");
            reporter.failed("no container");
        });
        assert_eq!(known.1, Err("a file is missing".to_owned()));

        let harmless = report_of(&|reporter| {
            reporter.cause("a moment's trouble");
            reporter.process(7);
        });
        assert_eq!(harmless.1, Ok(()));

        let long = report_of(&|reporter| reporter.failed(&"ä\"".repeat(5000))).1.expect_err("it failed");
        assert!(long.len() > 900 && long.starts_with("ä\""));
        assert!(report_of(&|_| {}).1.expect_err("nothing was reported").contains("killed"));
    }
}
