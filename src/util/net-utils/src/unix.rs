//! Owner-only Unix sockets that replace the stale socket file left by a crashed process.

use std::{
    io,
    os::{fd::OwnedFd, unix::fs::PermissionsExt},
    path::{Path, PathBuf},
};

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

/// The reason a Unix socket could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Another process is listening on the path.
    #[error("socket {path} is in use by another process")]
    InUse {
        /// The socket's path.
        path: PathBuf,
    },
    /// A syscall failed.
    #[error("failed to {action} socket {path}: {source}")]
    Io {
        /// The operation that failed, as a verb phrase.
        action: &'static str,
        /// The socket's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// Creates a non-blocking listening socket at `path` with mode 0600, replacing a stale socket file.
///
/// # Errors
/// Fails if another process is listening on `path`, or the socket cannot be created.
pub fn listen(path: &Path, kind: SocketType) -> Result<OwnedFd, SocketError> {
    let failed = |action| move |source: io::Error| SocketError::Io { action, path: path.to_owned(), source };
    if path.exists() {
        if connect(path, kind).is_ok() {
            return Err(SocketError::InUse { path: path.to_owned() });
        }
        std::fs::remove_file(path).map_err(failed("replace"))?;
    }

    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).map_err(failed("create the directory of"))?;
    }

    let address = SocketAddrUnix::new(path).map_err(|errno| failed("build the address of")(errno.into()))?;
    let socket = open(kind).map_err(failed("open"))?;
    rustix::net::bind(&socket, &address).map_err(|errno| failed("bind")(errno.into()))?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).map_err(failed("set the mode of"))?;
    rustix::net::listen(&socket, 1024).map_err(|errno| failed("listen on")(errno.into()))?;
    Ok(socket)
}

/// Connects a non-blocking socket to the listener at `path`.
pub fn connect(path: &Path, kind: SocketType) -> io::Result<OwnedFd> {
    let socket = open(kind)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket)
}

pub(crate) fn open(kind: SocketType) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(rustix::net::socket_with(AddressFamily::UNIX, kind, flags, None)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_socket_is_replaced_but_live_socket_is_not() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join("deep/cri.sock");
        let first = listen(&path, SocketType::STREAM).expect("the first listener");
        assert!(matches!(listen(&path, SocketType::STREAM), Err(SocketError::InUse { .. })));
        drop(first);
        let _second = listen(&path, SocketType::STREAM).expect("a listener after the first died");
        let mode = std::fs::metadata(&path).expect("metadata").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn overlong_path_appears_in_error() {
        let path = PathBuf::from(format!("/tmp/{}", "x".repeat(120)));
        let error = listen(&path, SocketType::STREAM).expect_err("path exceeds sun_path");
        assert!(error.to_string().contains("xxx"), "{error}");
    }
}
