//! systemd integration: `sd_notify` for `Type=notify` services, and journal detection.

use std::{
    ffi::{OsStr, OsString},
    fs, io,
    os::{
        fd::AsFd,
        linux::net::SocketAddrExt,
        unix::{
            ffi::OsStrExt,
            fs::MetadataExt,
            net::{SocketAddr, UnixDatagram},
        },
    },
};

/// The environment variable with systemd's notification socket.
const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// Whether stderr is connected to the systemd journal.
pub fn has_journal() -> bool {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    let stderr = io::stderr().as_fd().try_clone_to_owned().and_then(|stderr| fs::File::from(stderr).metadata());
    // The variable is inherited, so check that stderr has not been redirected since.
    stderr.is_ok_and(|stderr| stream == format!("{}:{}", stderr.dev(), stderr.ino()))
}

/// Reports that start-up is complete.
pub fn ready() {
    notify(std::env::var_os(NOTIFY_SOCKET), "READY=1");
}

/// Reports that shutdown has begun.
pub fn stopping() {
    notify(std::env::var_os(NOTIFY_SOCKET), "STOPPING=1");
}

fn notify(socket: Option<OsString>, state: &str) {
    let Some(socket) = socket.filter(|socket| !socket.is_empty()) else { return };
    if let Err(error) = send(&socket, state) {
        tracing::warn!(%error, ?socket, state, "failed to notify systemd");
    }
}

fn send(socket: &OsStr, state: &str) -> io::Result<()> {
    let address = match socket.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        path => SocketAddr::from_pathname(OsStr::from_bytes(path))?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notify_supports_path_and_abstract_sockets() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join("notify");
        let name = format!("@coracle-test-{}", std::process::id());
        let abstract_address = SocketAddr::from_abstract_name(&name[1..]).expect("a name");
        for (listener, socket) in [
            (UnixDatagram::bind(&path).expect("a socket"), path.into_os_string()),
            (UnixDatagram::bind_addr(&abstract_address).expect("a socket"), name.into()),
        ] {
            notify(Some(socket), "READY=1");
            let mut buffer = [0; 64];
            let length = listener.recv(&mut buffer).expect("receive notification");
            assert_eq!(&buffer[..length], b"READY=1");
        }

        notify(None, "READY=1");
    }
}
