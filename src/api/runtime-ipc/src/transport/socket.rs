//! A Unix stream socket on which a small frame costs one syscall and one wake-up.
//!
//! Nothing here relies on `O_NONBLOCK`, which an untrusted process can clear on its copy of a socket.

use std::{
    future::poll_fn,
    io,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
    path::Path,
};

use net_utils::{descriptors, unix};
use rustix::net::{RecvFlags, SendFlags, SocketType};
use tokio::{
    io::{Interest, unix::AsyncFd},
    runtime::{self, Handle},
};

/// Creates a pair of blocking sockets.
///
/// # Errors
/// Fails if this process is at its limit of open files.
pub fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let (one, other) = UnixStream::pair()?;
    Ok((one.into(), other.into()))
}

/// Sends a frame on a blocking socket.
///
/// # Errors
/// Fails if the peer has closed the socket.
pub fn send_blocking(socket: BorrowedFd<'_>, mut frame: &[u8], mut fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    while !frame.is_empty() {
        frame = &frame[descriptors::send(socket, frame, std::mem::take(&mut fds), SendFlags::empty())?..];
    }
    Ok(())
}

/// Sends the first frame of a socket without blocking.
///
/// # Errors
/// Fails if the peer has closed the socket, or the frame does not fit into its buffer.
pub fn send_now(socket: BorrowedFd<'_>, frame: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    if descriptors::send(socket, frame, fds, SendFlags::DONTWAIT)? < frame.len() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the message is too long"));
    }
    Ok(())
}

/// A socket that a tokio runtime polls.
#[derive(Debug)]
pub struct Socket {
    fd: AsyncFd<OwnedFd>,
    interest: Interest,
    runtime: runtime::Id,
}

impl Socket {
    /// Registers a socket for reads only. A write to a full socket then needs a free descriptor.
    ///
    /// Linux reports a Unix socket as writable again whenever the peer reads from it. If it is registered for both directions, every
    /// frame therefore also wakes its sender.
    ///
    /// # Errors
    /// Fails if the runtime has no I/O driver.
    pub fn register(fd: OwnedFd) -> io::Result<Self> {
        Self::with_interest(fd, Interest::READABLE)
    }

    /// Registers a socket that must keep working while this process is at its limit of open files.
    ///
    /// # Errors
    /// As for [`Self::register`].
    pub fn register_duplex(fd: OwnedFd) -> io::Result<Self> {
        Self::with_interest(fd, Interest::READABLE | Interest::WRITABLE)
    }

    fn with_interest(fd: OwnedFd, interest: Interest) -> io::Result<Self> {
        // SAFETY: an `OwnedFd` keeps its descriptor open until it is dropped, and nothing here replaces it.
        let fd = unsafe { AsyncFd::register_with_interest(fd, interest) }?;
        Ok(Self { fd, interest, runtime: Handle::current().id() })
    }

    pub(crate) fn connect(path: &Path) -> io::Result<Self> {
        Self::register(unix::connect(path, SocketType::STREAM)?)
    }

    /// Moves an idle socket to the current runtime, unless it is registered there.
    pub(crate) fn move_to_current_runtime(self) -> io::Result<Self> {
        if self.runtime == Handle::current().id() { Ok(self) } else { Self::register(self.into_fd()) }
    }

    pub(crate) fn into_fd(self) -> OwnedFd {
        self.fd.into_inner()
    }

    /// Sends as much as fits into the socket's buffer, and returns the number of bytes. `fds` are sent unless that is 0.
    pub(crate) fn try_send(&self, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<usize> {
        match descriptors::send(self.fd.as_fd(), bytes, fds, SendFlags::DONTWAIT) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
            result => result,
        }
    }

    /// Sends all of `bytes`, with `fds`. Not cancel-safe.
    pub(crate) async fn send(&self, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        let mut sent = if bytes.is_empty() { 0 } else { self.try_send(bytes, fds)? };
        if sent == bytes.len() {
            return Ok(());
        }

        // A duplicate has a registration of its own, which ends with this write.
        let duplicate = || Self::with_interest(self.fd.get_ref().try_clone()?, Interest::WRITABLE);
        let duplicate = (!self.interest.is_writable()).then(duplicate).transpose()?;
        let writer = &duplicate.as_ref().unwrap_or(self).fd;
        while sent < bytes.len() {
            let fds = if sent == 0 { fds } else { &[] };
            let send = |fd: &OwnedFd| descriptors::send(fd.as_fd(), &bytes[sent..], fds, SendFlags::DONTWAIT);
            sent += writer.async_io(Interest::WRITABLE, send).await?;
        }
        Ok(())
    }

    /// Receives at least one byte, and up to `fds_max` descriptors. This is cancel-safe.
    pub(super) async fn receive(&self, buffer: &mut [u8], fds_max: usize) -> io::Result<(usize, Vec<OwnedFd>)> {
        loop {
            // Unlike `readable`, this uses the task's budget, so a peer that floods the socket cannot occupy the thread.
            let mut ready = poll_fn(|context| self.fd.poll_read_ready(context)).await?;
            let Ok(received) = ready.try_io(|fd| descriptors::receive(fd.as_fd(), buffer, RecvFlags::DONTWAIT)) else {
                continue;
            };

            let mut received = received?;
            if received.length == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            // Unless descriptors have ended it, a short read has drained the socket, and another would only fail with `EAGAIN`.
            if received.length < buffer.len() && received.fds.is_empty() && !received.has_lost_fds {
                ready.clear_ready();
            }
            received.fds.truncate(fds_max);
            return Ok((received.length, received.fds));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::transport::{FrameReader, Limits, frame, tests::sockets};

    #[tokio::test]
    async fn small_frame_costs_one_read() {
        let (sender, receiver) = sockets();
        sender.send(&frame::encode(b"frame"), &[]).await.unwrap();
        let mut frames = FrameReader::new(&receiver, Limits::NONE);

        let header = frames.read_header().await.unwrap();

        assert!(receiver.fd.readable().now_or_never().is_none(), "the next read would be in vain");
        assert_eq!(frames.read_payload(header).now_or_never().unwrap().unwrap().payload, b"frame");
    }

    #[tokio::test]
    async fn read_of_the_peer_does_not_wake_the_sender() {
        let (sender, receiver) = sockets();
        sender.send(b"frame", &[]).await.unwrap();

        receiver.receive(&mut [0; 8], 0).await.unwrap();
        tokio::task::yield_now().await;

        assert!(sender.fd.writable().now_or_never().is_none());
    }

    #[test]
    fn socket_outlives_its_first_runtime() {
        let start = || runtime::Builder::new_current_thread().enable_io().build().unwrap();
        let (sender, receiver) = start().block_on(async { sockets() });
        assert_eq!(sender.try_send(b"x", &[]).unwrap(), 1);

        let mut received = [0];
        start().block_on(async { receiver.move_to_current_runtime()?.receive(&mut received, 0).await }).unwrap();

        assert_eq!(&received, b"x");
    }
}
