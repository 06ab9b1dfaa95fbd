//! systemd integration: `sd_notify` for `Type=notify` services, the watchdog, and journal detection.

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
    time::Duration,
};

use crate::upgrade::trial;

/// The environment variable with systemd's notification socket.
const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";
/// The time that each `EXTEND_TIMEOUT_USEC` message asks for. It also covers the steps after the last message.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(60);
const EXTENSION_INTERVAL: Duration = Duration::from_secs(10);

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

/// Reports that a reload has begun. [`ready`] ends it.
pub fn reloading() {
    notify(std::env::var_os(NOTIFY_SOCKET), "RELOADING=1");
}

/// Runs `role`. With `WatchdogSec`, systemd restarts the process if the role's thread or the async workers stop
/// running.
pub async fn with_watchdog<T>(role: impl Future<Output = T>) -> T {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let is_watched = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
    let Some(micros) = number("WATCHDOG_USEC").filter(|micros| is_watched && *micros > 0) else { return role.await };

    let feed = async {
        loop {
            notify(std::env::var_os(NOTIFY_SOCKET), "WATCHDOG=1");
            // The task cannot fail.
            let _ = tokio::spawn(tokio::time::sleep(Duration::from_micros(micros / 3))).await;
        }
    };
    tokio::select! {
        output = role => output,
        never = feed => never,
    }
}

/// Awaits `step` of the shutdown, for longer than `TimeoutStopSec` if necessary. The step needs a timeout of its own.
pub async fn with_extended_timeout(step: impl Future<Output = ()>) {
    extend_timeout(std::env::var_os(NOTIFY_SOCKET), step).await;
}

async fn extend_timeout(socket: Option<OsString>, step: impl Future<Output = ()>) {
    let extend = async {
        loop {
            notify(socket.clone(), &format!("EXTEND_TIMEOUT_USEC={}", TIMEOUT_EXTENSION.as_micros()));
            tokio::time::sleep(EXTENSION_INTERVAL).await;
        }
    };
    tokio::select! {
        () = step => {}
        never = extend => never,
    }
}

/// Whether this process is a service of a host that is powering off or rebooting.
pub async fn is_host_stopping() -> bool {
    if std::env::var_os(NOTIFY_SOCKET).is_none() {
        return false;
    }

    let state = tokio::process::Command::new("systemctl").arg("is-system-running").env_remove(NOTIFY_SOCKET).output();
    state.await.is_ok_and(|state| state.stdout.trim_ascii() == b"stopping")
}

fn notify(socket: Option<OsString>, state: &str) {
    // systemd accepts messages only from the main process, which is the launcher during a trial.
    let Some(socket) = socket.filter(|socket| !socket.is_empty() && !trial::is_running()) else { return };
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

    #[tokio::test(start_paused = true)]
    async fn timeout_is_extended_until_the_step_ends() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join("notify");
        let listener = UnixDatagram::bind(&path).expect("a socket");
        listener.set_nonblocking(true).expect("set non-blocking");

        extend_timeout(Some(path.into()), tokio::time::sleep(EXTENSION_INTERVAL * 5 / 2)).await;

        let mut buffer = [0; 64];
        let receive = || listener.recv(&mut buffer).ok().map(|length| buffer[..length].to_vec());
        assert_eq!(std::iter::from_fn(receive).collect::<Vec<_>>(), [b"EXTEND_TIMEOUT_USEC=60000000"; 3]);
    }
}
