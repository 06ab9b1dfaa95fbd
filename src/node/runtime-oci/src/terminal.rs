//! PTYs. A process creates its own PTY in its container's `/dev/pts` and sends the master over a console socket.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, IntoRawFd, OwnedFd, RawFd},
};

use cri_streaming::TerminalSize;
use net_utils::seqpacket;
use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout};
use rustix::{
    io::Errno,
    net::{AddressFamily, SocketFlags, SocketType, socketpair},
    process::ioctl_tiocsctty,
    pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt},
    termios::{Winsize, tcsetwinsize},
};

/// The `TERM` variable for processes with a TTY.
pub const TERM: &str = "TERM=xterm";

/// A failure to give a process its PTY.
#[derive(Debug, thiserror::Error)]
pub enum PtyError {
    #[error("failed to {action}: {source}")]
    Io { action: &'static str, source: io::Error },
    #[error("failed to redirect stdio to the PTY: {}", .0.desc())]
    Redirect(nix::Error),
}

/// Creates a socket pair for passing a descriptor: the receiving end, then the sending end.
///
/// # Errors
/// Fails if the sockets cannot be created.
pub fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?)
}

/// Receives a descriptor if one has been sent. Does not block.
pub fn receive_fd(socket: BorrowedFd<'_>) -> Option<OwnedFd> {
    let (_, fds) = seqpacket::receive(socket, &mut [0; 8]).ok()?;
    fds.into_iter().next()
}

/// The process's end of a console socket. It is a raw descriptor so that it can be copied across forks.
#[derive(Debug, Clone, Copy)]
pub struct Console(RawFd);

impl Console {
    /// Takes ownership of the socket in the forked child.
    pub fn new(socket: OwnedFd) -> Self {
        Self(socket.into_raw_fd())
    }

    /// Creates a PTY, makes it the controlling terminal and stdio of this session leader, and sends the master.
    ///
    /// # Errors
    /// Fails if a syscall fails.
    pub fn attach_pty(self) -> Result<(), PtyError> {
        let context = |action| move |errno: Errno| PtyError::Io { action, source: errno.into() };
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let master = openpt(flags).map_err(context("open /dev/ptmx"))?;
        unlockpt(&master).map_err(context("unlock the PTY"))?;
        let slave = ioctl_tiocgptpeer(&master, flags).map_err(context("open the PTY slave"))?;
        ioctl_tiocsctty(&slave).map_err(context("set the controlling terminal"))?;
        for replaced in [dup2_stdin(&slave), dup2_stdout(&slave), dup2_stderr(&slave)] {
            replaced.map_err(PtyError::Redirect)?;
        }

        // SAFETY: the descriptor stays open in the forked child until it execs or exits. Nothing there closes it.
        let socket = unsafe { BorrowedFd::borrow_raw(self.0) };
        seqpacket::send(socket, b"tty", &[master.as_fd()])
            .map_err(|source| PtyError::Io { action: "send the PTY master", source })
    }
}

/// Resizes a PTY, which sends SIGWINCH to its processes.
pub fn resize(master: BorrowedFd<'_>, size: TerminalSize) {
    let size = Winsize { ws_row: size.height, ws_col: size.width, ws_xpixel: 0, ws_ypixel: 0 };
    // Failure means that the processes have exited.
    let _ = tcsetwinsize(master, size);
}
