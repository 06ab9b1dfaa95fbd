//! Messages with file descriptors over Unix `SOCK_SEQPACKET` sockets.
//!
//! The sockets are non-blocking, and the functions need no executor.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use rustix::net::{RecvFlags, SendFlags, SocketType};

use crate::{descriptors, unix};

/// Maximum message size, sized for an exec with its arguments. The default socket buffers are slightly larger.
pub const PACKET_BYTES_MAX: usize = 128 * 1024;

/// Sends a message with the descriptors `fds`.
///
/// # Errors
/// Fails with `WouldBlock` if the socket buffer is full, or with another error if the peer has closed.
pub fn send(socket: BorrowedFd<'_>, packet: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    descriptors::send(socket, packet, fds, SendFlags::empty()).map(drop)
}

/// Receives a message into `buffer`. A length of 0 means EOF.
///
/// # Errors
/// Fails with `WouldBlock` if no message is queued, or with another error if the connection broke.
pub fn receive(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let received = descriptors::receive(socket, buffer, RecvFlags::empty())?;
    Ok((received.length, received.fds))
}

/// Connects to the socket `name` in `dir`.
///
/// # Errors
/// Fails if nothing is listening.
pub fn connect(dir: &std::path::Path, name: &str) -> io::Result<OwnedFd> {
    let (_dir_fd, address) = address(dir, name)?;
    let socket = unix::open(SocketType::SEQPACKET)?;
    rustix::net::connect(&socket, &address)?;
    Ok(socket)
}

/// Listens on the socket `name` in `dir`, replacing any existing socket file.
///
/// # Errors
/// Fails if the socket cannot be bound.
pub fn listen(dir: &std::path::Path, name: &str) -> io::Result<OwnedFd> {
    match std::fs::remove_file(dir.join(name)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _closed => {}
    }
    let (_dir_fd, address) = address(dir, name)?;
    let socket = unix::open(SocketType::SEQPACKET)?;
    // Only the owner can access the directory, which protects the socket.
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, 8)?;
    Ok(socket)
}

/// Builds a socket address through `/proc/self/fd`, because sandbox paths exceed the 108 bytes of `sun_path`. The
/// returned descriptor must stay open while the address is in use.
fn address(dir: &std::path::Path, name: &str) -> io::Result<(OwnedFd, rustix::net::SocketAddrUnix)> {
    use std::os::fd::AsRawFd;

    use rustix::fs::{Mode, OFlags, open};
    let dir = open(dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let path = format!("/proc/self/fd/{}/{name}", dir.as_fd().as_raw_fd());
    Ok((dir, rustix::net::SocketAddrUnix::new(path)?))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    #[test]
    fn messages_keep_boundaries_and_carry_fds_under_long_paths() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let deep = dir.path().join("d".repeat(100)).join("e".repeat(100));
        std::fs::create_dir_all(&deep).expect("a directory");
        assert!(connect(&deep, "socket").is_err(), "nothing is listening yet");
        drop(listen(&deep, "socket").expect("a first listener"));
        let listener = listen(&deep, "socket").expect("a second listener replaces the first");
        let client = connect(&deep, "socket").expect("a connection");
        let server = rustix::net::accept(&listener).expect("accept succeeds");

        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        send(client.as_fd(), b"one", &[writer.as_fd()]).expect("send succeeds");
        send(client.as_fd(), &vec![7; PACKET_BYTES_MAX], &[]).expect("send succeeds");
        drop(writer);
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        let (length, fds) = receive(server.as_fd(), &mut buffer).expect("receive succeeds");
        assert_eq!((&buffer[..length], fds.len()), (&b"one"[..], 1));

        let received = fds.into_iter().next().expect("a descriptor");
        std::fs::File::from(received).write_all(b"through it").expect("write succeeds");
        let mut text = String::new();
        reader.read_to_string(&mut text).expect("all writers are closed");
        assert_eq!(text, "through it");
        assert_eq!(receive(server.as_fd(), &mut buffer).expect("receive succeeds").0, PACKET_BYTES_MAX);

        drop(client);
        assert_eq!(receive(server.as_fd(), &mut buffer).expect("the end").0, 0);
    }
}
