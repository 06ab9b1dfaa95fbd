//! How a process that is to become a container, or a command in one, says how far it has come.
//!
//! It is a pipe that closes when the program is executed: what was not complained of by then runs.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, IntoRawFd, OwnedFd, RawFd},
};

use nix::{fcntl::OFlag, unistd::pipe2};
use rustix::{fs::OFlags, io::Errno};
use serde::{Deserialize, Serialize};

/// A pipe takes so much in one piece.
const WORD_BYTES_MAX: usize = 4096;

#[derive(Debug, Serialize, Deserialize)]
enum Word {
    Process(i32),
    Cause(String),
    Failed(String),
}

/// The end of who reports. It goes through forks as a number, since libcontainer has no other way.
#[derive(Debug, Clone, Copy)]
pub struct Reporter(RawFd);

impl Reporter {
    /// In the child that was forked for it.
    pub fn new(end: OwnedFd) -> Self {
        Self(end.into_raw_fd())
    }

    /// The process that is to execute the program, by its number here.
    pub fn process(self, process: i32) {
        self.say(&Word::Process(process));
    }

    /// It will not. The first to say so counts.
    pub fn failed(self, why: &str) {
        self.say(&Word::Failed(cut(why)));
    }

    /// Something went wrong. Should it fail, then because of the first of these.
    pub fn cause(self, what: &str) {
        self.say(&Word::Cause(cut(what)));
    }

    fn say(self, word: &Word) {
        let mut line = serde_json::to_vec(word).expect("plain data always encodes");
        line.push(b'\n');
        // SAFETY: the descriptor is open in the process that was forked for this report, and in those it forks, until they
        // execute something else or end; nothing there closes it.
        let pipe = unsafe { BorrowedFd::borrow_raw(self.0) };
        // Who reads it may have ended.
        let _ = rustix::io::write(pipe, &line);
    }
}

/// Quotes and the like take more room than they have.
fn cut(text: &str) -> String {
    text.char_indices().take_while(|(at, _)| *at < WORD_BYTES_MAX / 4).map(|(_, letter)| letter).collect()
}

/// The end of who listens.
#[derive(Debug)]
pub struct Report {
    pipe: OwnedFd,
    begun: Vec<u8>,
    /// The process, once it is known.
    pub process: Option<i32>,
    /// Why it failed.
    pub failed: Option<String>,
    cause: Option<String>,
    /// Whether nothing more comes.
    pub complete: bool,
}

impl Report {
    /// Both ends. The second is closed here once it was given to a child.
    ///
    /// # Errors
    /// When the system has no more pipes.
    pub fn new() -> io::Result<(Self, OwnedFd)> {
        let (pipe, end) = pipe2(OFlag::O_CLOEXEC)?;
        rustix::fs::fcntl_setfl(&pipe, OFlags::NONBLOCK)?;
        Ok((Self { pipe, begun: Vec::new(), process: None, failed: None, cause: None, complete: false }, end))
    }

    /// For waiting.
    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.pipe.as_fd()
    }

    /// Takes in what was said since.
    pub fn read(&mut self) {
        let mut buffer = [0; WORD_BYTES_MAX];
        while !self.complete {
            match rustix::io::read(&self.pipe, &mut buffer) {
                Ok(0) => self.complete = true,
                Ok(length) => self.begun.extend_from_slice(&buffer[..length]),
                Err(Errno::INTR) => {}
                Err(_nothing_yet) => break,
            }
        }
        while let Some(end) = self.begun.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.begun.drain(..=end).collect();
            match serde_json::from_slice(&line) {
                Ok(Word::Process(process)) => self.process = Some(process),
                Ok(Word::Cause(cause)) => self.cause = self.cause.take().or(Some(cause)),
                Ok(Word::Failed(why)) => {
                    // What was not said by then comes of it.
                    let why = self.cause.take().unwrap_or(why);
                    self.failed = self.failed.take().or(Some(why));
                }
                Err(_nonsense) => {}
            }
        }
    }

    /// How it went, once it is complete.
    pub fn outcome(&self) -> Result<(), String> {
        match (&self.failed, self.process) {
            (Some(why), _) => Err(why.clone()),
            (None, Some(_)) => Ok(()),
            (None, None) => Err("it was killed while it was prepared; its memory limit may be too small".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::FromRawFd;

    use super::*;

    #[test]
    fn what_is_not_complained_of_runs() {
        let said = |say: &dyn Fn(Reporter)| {
            let (mut report, end) = Report::new().expect("a pipe");
            let reporter = Reporter::new(end);
            say(reporter);
            report.read();
            assert!(!report.complete);
            // SAFETY: it was taken out of an owned descriptor above, and nobody uses it afterwards.
            drop(unsafe { OwnedFd::from_raw_fd(reporter.0) });
            crate::tests::hung_up(report.as_fd());
            report.read();
            assert!(report.complete);
            (report.process, report.outcome())
        };
        assert_eq!(said(&|reporter| reporter.process(7)), (Some(7), Ok(())));
        let failed = said(&|reporter| {
            reporter.process(7);
            reporter.failed("first");
            reporter.failed("second");
        });
        assert_eq!(failed, (Some(7), Err("first".to_owned())));
        let known = said(&|reporter| {
            reporter.cause("a file is missing");
            reporter.cause("no file system");
            reporter.failed("no container");
        });
        assert_eq!(known.1, Err("a file is missing".to_owned()));
        let harmless = said(&|reporter| {
            reporter.cause("a moment's trouble");
            reporter.process(7);
        });
        assert_eq!(harmless.1, Ok(()));
        let long = said(&|reporter| reporter.failed(&"ä\"".repeat(5000))).1.expect_err("it failed");
        assert!(long.len() > 900 && long.starts_with("ä\""));
        assert!(said(&|_| {}).1.expect_err("nothing was said").contains("killed"));
    }
}
