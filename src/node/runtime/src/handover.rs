//! Passes the [`inherited`] descriptors from a running runtime to its successor.
//!
//! The successor connects to `ROOT/handover.sock`. The runtime stops serving CRI, unlocks the root directory, sends one message per
//! descriptor with its name, and closes the connection. It then finishes its requests and exits. Both sides are of different releases,
//! so this protocol cannot change.

use std::{
    future::pending,
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
    path::Path,
    time::Duration,
};

use net_utils::{inherited, seqpacket};
use tokio::net::UnixListener;

const SOCKET: &str = "handover.sock";
const NAME_BYTES_MAX: usize = 256;
/// Covers the time that the predecessor gives its calls and operations.
const TIMEOUT: Duration = Duration::from_secs(18);

/// Makes the runtime in `root` hand over to this process, which must then open that directory. Blocks.
///
/// # Errors
/// Fails if no runtime that supports a handover responds.
pub fn take_over(root: &Path) -> io::Result<()> {
    let socket = blocking(seqpacket::connect(root, SOCKET)?.into())?;
    let mut name = [0; NAME_BYTES_MAX];
    loop {
        let (length, mut fds) = seqpacket::receive(socket.as_fd(), &mut name)?;
        let Some(fd) = fds.pop() else { return Ok(()) };
        inherited::receive(String::from_utf8_lossy(&name[..length]).into_owned(), fd);
    }
}

/// Returns `None` if the socket cannot be created, as on a full disk. An upgrade then restarts the runtime.
pub fn listen(root: &Path) -> Option<UnixListener> {
    match seqpacket::listen(root, SOCKET).and_then(|socket: OwnedFd| UnixListener::from_std(socket.into())) {
        Ok(listener) => Some(listener),
        Err(error) => {
            tracing::warn!(%error, "failed to listen for a handover");
            None
        }
    }
}

/// The connection of the next runtime.
pub struct Successor(UnixStream);

impl Successor {
    /// Waits for a process of the same user.
    pub async fn accept(listener: Option<UnixListener>) -> Self {
        while let Some(listener) = &listener
            && let Ok((stream, _)) = listener.accept().await
        {
            let is_same_user = stream.peer_cred().is_ok_and(|peer| peer.uid() == rustix::process::geteuid().as_raw());
            if is_same_user && let Ok(stream) = stream.into_std().and_then(blocking) {
                return Self(stream);
            }
        }
        pending().await
    }

    /// Stops accepting connections and sends the descriptors.
    pub async fn hand_over(self) -> io::Result<()> {
        let send_all = move || {
            inherited::hand_over();
            let fds = inherited::take_for_successor();
            fds.iter().try_for_each(|(name, fd)| seqpacket::send(self.0.as_fd(), name.as_bytes(), &[fd.as_fd()]))
        };
        tokio::task::spawn_blocking(send_all).await?
    }
}

fn blocking(socket: UnixStream) -> io::Result<UnixStream> {
    socket.set_nonblocking(false)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    Ok(socket)
}
