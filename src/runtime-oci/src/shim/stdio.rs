//! The standard streams of a container process.

use std::{fs::File, os::fd::OwnedFd};

use rustix::fs::{FileType, Uid, fchown, fstat};

use crate::terminal::Console;

/// Standard input, output and error.
#[derive(Debug)]
pub enum Stdio {
    /// Stdin, stdout and stderr, in that order.
    Pipes([OwnedFd; 3]),
    /// A console socket. The process creates a PTY and sends the master back over it.
    Terminal(OwnedFd),
}

impl Stdio {
    /// Interprets the descriptors that came with a request.
    ///
    /// # Errors
    /// Fails unless there are one or three.
    pub fn from_fds(mut fds: Vec<OwnedFd>) -> Result<Self, String> {
        match fds.len() {
            1 => Ok(Self::Terminal(fds.remove(0))),
            _ => fds.try_into().map(Self::Pipes).map_err(|_| "expected one or three file descriptors".to_owned()),
        }
    }

    /// Returns the process's initial streams and its console socket, if any. Pipes are chowned to the host UID `user`,
    /// because many programs reopen `/dev/stdout`.
    ///
    /// # Errors
    /// Fails if a syscall fails.
    pub fn split(self, user: u32) -> Result<([OwnedFd; 3], Option<Console>), String> {
        match self {
            Self::Pipes(pipes) => {
                let is_pipe = |pipe: &&OwnedFd| {
                    fstat(pipe).is_ok_and(|data| FileType::from_raw_mode(data.st_mode) == FileType::Fifo)
                };
                let chowned =
                    pipes.iter().filter(is_pipe).try_for_each(|pipe| fchown(pipe, Some(Uid::from_raw(user)), None));
                chowned.map_err(|errno| format!("failed to chown stdio to user {user}: {errno}"))?;
                Ok((pipes, None))
            }
            Self::Terminal(socket) => {
                let dev_null = || {
                    File::open("/dev/null")
                        .map(OwnedFd::from)
                        .map_err(|error| format!("failed to open /dev/null: {error}"))
                };
                Ok(([dev_null()?, dev_null()?, dev_null()?], Some(Console::new(socket))))
            }
        }
    }
}
