//! Clients attached to a container's output.

use std::{
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    time::{Duration, Instant},
};

use cri::log::Stream;
use rustix::io::Errno;

/// How long an attached client that is not reading may block the container's output before it is detached.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// An attached client of one output stream.
#[derive(Debug)]
pub struct AttachedClient {
    /// The stream that the client receives.
    pub stream: Stream,
    pipe: OwnedFd,
    /// Output that is not written yet, and the deadline for writing it.
    pending: Option<(Vec<u8>, Instant)>,
    /// Whether the client has closed its end.
    pub closed: bool,
}

impl AttachedClient {
    /// Forwards the container's future output to `pipe`.
    pub fn new(stream: Stream, pipe: OwnedFd) -> Self {
        let closed = rustix::fs::fcntl_setfl(&pipe, rustix::fs::OFlags::NONBLOCK).is_err();
        Self { stream, pipe, pending: None, closed }
    }

    /// Forwards `bytes` to the client. Must not be called while a [write is pending](Self::write_deadline).
    pub fn write(&mut self, bytes: &[u8]) {
        self.pending = Some((bytes.to_vec(), Instant::now() + WRITE_TIMEOUT));
        self.on_ready();
    }

    /// Handles a poll event: the pipe is writable again, or the client has closed it.
    pub fn on_ready(&mut self) {
        let Some((pending, _)) = &mut self.pending else {
            // With nothing pending, only a hangup wakes the poll.
            self.closed = true;
            return;
        };

        while !pending.is_empty() {
            match rustix::io::write(&self.pipe, pending) {
                Ok(written) => drop(pending.drain(..written)),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return,
                Err(_closed) => {
                    self.closed = true;
                    break;
                }
            }
        }
        self.pending = None;
    }

    /// Returns the deadline of the pending write, if there is one.
    pub fn write_deadline(&self) -> Option<Instant> {
        self.pending.as_ref().map(|(_, until)| *until)
    }

    /// Returns the pipe. Poll it for writability while a write is pending, and otherwise for hangup.
    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.pipe.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn slow_client_blocks_output_and_closed_client_does_not() {
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        let mut attached = AttachedClient::new(Stream::Stdout, writer.into());
        attached.write(b"hello");
        assert!(attached.write_deadline().is_none());
        let long = vec![7; 1 << 20];
        attached.write(&long);
        assert!(attached.write_deadline().is_some());

        let mut read = Vec::new();
        while attached.write_deadline().is_some() {
            let mut buffer = vec![0; 50_000];
            let length = reader.read(&mut buffer).expect("read succeeds");
            read.extend_from_slice(&buffer[..length]);
            attached.on_ready();
        }
        assert!(!attached.closed);

        let mut rest = vec![0; 5 + long.len() - read.len()];
        reader.read_exact(&mut rest).expect("read succeeds");
        assert_eq!([read, rest].concat(), [b"hello".as_slice(), &long].concat());
        drop(reader);
        crate::tests::wait_for_hangup(attached.as_fd());
        attached.write(b"more");
        assert!(attached.closed && attached.write_deadline().is_none());
    }
}
