//! Who reads along what a container writes.

use std::{
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    time::{Duration, Instant},
};

use cri::log::Stream;
use rustix::io::Errno;

/// The container waits so long for somebody who reads along and does not read; then it goes on without.
const PATIENCE: Duration = Duration::from_secs(60);

/// One who reads along one stream.
#[derive(Debug)]
pub struct Attached {
    /// Which.
    pub stream: Stream,
    pipe: OwnedFd,
    /// What is not read yet, and until when the container waits.
    pending: Option<(Vec<u8>, Instant)>,
    /// Whether nobody reads any more.
    pub gone: bool,
}

impl Attached {
    /// Writes to `pipe` what the container writes from now on.
    pub fn new(stream: Stream, pipe: OwnedFd) -> Self {
        let gone = rustix::fs::fcntl_setfl(&pipe, rustix::fs::OFlags::NONBLOCK).is_err();
        Self { stream, pipe, pending: None, gone }
    }

    /// Says what the container wrote. Not to be called while it [waits](Self::waits_until).
    pub fn say(&mut self, bytes: &[u8]) {
        self.pending = Some((bytes.to_vec(), Instant::now() + PATIENCE));
        self.go_on();
    }

    /// There is room again, or nobody reads.
    pub fn go_on(&mut self) {
        let Some((pending, _)) = &mut self.pending else {
            // It is woken for nothing else.
            self.gone = true;
            return;
        };
        while !pending.is_empty() {
            match rustix::io::write(&self.pipe, pending) {
                Ok(written) => drop(pending.drain(..written)),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return,
                Err(_closed) => {
                    self.gone = true;
                    break;
                }
            }
        }
        self.pending = None;
    }

    /// Until when the container waits for it, if it does.
    pub fn waits_until(&self) -> Option<Instant> {
        self.pending.as_ref().map(|(_, until)| *until)
    }

    /// For waiting: until there is room if something is pending, otherwise until nobody reads.
    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.pipe.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn who_reads_slowly_is_waited_for_and_who_is_gone_is_not() {
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        let mut attached = Attached::new(Stream::Stdout, writer.into());
        attached.say(b"hello");
        assert!(attached.waits_until().is_none());
        let long = vec![7; 1 << 20];
        attached.say(&long);
        assert!(attached.waits_until().is_some());
        let mut read = Vec::new();
        while attached.waits_until().is_some() {
            let mut buffer = vec![0; 50_000];
            let length = reader.read(&mut buffer).expect("read");
            read.extend_from_slice(&buffer[..length]);
            attached.go_on();
        }
        assert!(!attached.gone);
        let mut rest = vec![0; 5 + long.len() - read.len()];
        reader.read_exact(&mut rest).expect("read");
        assert_eq!([read, rest].concat(), [b"hello".as_slice(), &long].concat());
        drop(reader);
        crate::tests::hung_up(attached.as_fd());
        attached.say(b"anybody?");
        assert!(attached.gone && attached.waits_until().is_none());
    }
}
