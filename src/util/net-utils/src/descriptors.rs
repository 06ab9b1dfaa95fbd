//! Passes file descriptors over Unix sockets, with `SCM_RIGHTS`.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{BorrowedFd, OwnedFd},
};

use rustix::{
    io::retry_on_intr,
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, recvmsg, sendmsg,
    },
};

/// Maximum descriptors per message.
pub const DESCRIPTORS_MAX: usize = 7;

/// The result of [`receive`].
#[derive(Debug)]
pub struct Received {
    /// The number of bytes, which is 0 at EOF.
    pub length: usize,
    /// The descriptors that were sent with the bytes.
    pub fds: Vec<OwnedFd>,
    /// Whether the kernel has closed some instead, as it does if this process is at its limit.
    pub has_lost_fds: bool,
}

/// Sends `bytes` with `fds`, and returns the number of bytes sent.
///
/// # Errors
/// Fails with `WouldBlock` if the socket buffer is full, or with another error if the peer has closed.
pub fn send(socket: BorrowedFd<'_>, bytes: &[u8], fds: &[BorrowedFd<'_>], flags: SendFlags) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() && !control.push(SendAncillaryMessage::ScmRights(fds)) {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }

    // Without NOSIGNAL, a closed peer would raise SIGPIPE.
    Ok(retry_on_intr(|| sendmsg(socket, &[IoSlice::new(bytes)], &mut control, flags | SendFlags::NOSIGNAL))?)
}

/// Receives into `buffer`.
///
/// # Errors
/// Fails with `WouldBlock` if nothing is queued, or with another error if the connection broke.
pub fn receive(socket: BorrowedFd<'_>, buffer: &mut [u8], flags: RecvFlags) -> io::Result<Received> {
    // Leave space for more descriptors than are ever sent, so that every received one gets closed.
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX + 1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = flags | RecvFlags::CMSG_CLOEXEC;
    let received = retry_on_intr(|| recvmsg(socket, &mut [IoSliceMut::new(buffer)], &mut control, flags))?;

    let mut fds = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(descriptors) = message {
            fds.extend(descriptors);
        }
    }
    Ok(Received { length: received.bytes, fds, has_lost_fds: received.flags.contains(ReturnFlags::CTRUNC) })
}
