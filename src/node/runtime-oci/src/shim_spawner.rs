//! The runtime's connection to the zygote, which forks the shims.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    process::Stdio,
};

use net_utils::seqpacket;
use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use crate::{
    message::{Settings, encode},
    service::{Config, Host},
};

/// Starts shims. The zygote is started on first use, and restarted if it has died.
#[derive(Debug, Default)]
pub struct ShimSpawner(Mutex<Option<OwnedFd>>);

impl ShimSpawner {
    /// Starts a Pod's shim, which listens on `listener` and enters the network namespace `network` if given.
    ///
    /// # Errors
    /// Fails if the zygote cannot be started or does not accept the request.
    pub fn spawn(
        &self,
        (config, host): (&Config, &Host),
        pod: &Settings,
        listener: OwnedFd,
        network: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let packet = encode(pod);
        let fds: Vec<_> = [listener.as_fd()].into_iter().chain(network).collect();
        let mut zygote = self.0.lock();
        if let Some(socket) = zygote.as_ref() {
            match seqpacket::send(socket.as_fd(), &packet, &fds) {
                Err(error) if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) => {
                    tracing::warn!("the shim zygote exited; restarting it");
                }
                sent => return sent,
            }
        }

        let socket = zygote.insert(start_zygote(config, host)?);
        seqpacket::send(socket.as_fd(), &packet, &fds)
    }
}

/// Starts the zygote and returns the socket to it. The zygote exits when the socket is closed.
fn start_zygote(config: &Config, host: &Host) -> io::Result<OwnedFd> {
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    rustix::io::ioctl_fionbio(&ours, true)?;
    let mut command = tokio::process::Command::new(host.executable.path());
    command
        .arg0("coracle")
        .args(&config.arguments)
        // Keep the runtime's environment away from containers.
        .env_clear()
        .stdin(Stdio::from(theirs))
        .stdout(Stdio::null());

    let mut zygote = command.spawn()?;
    tokio::spawn(async move { zygote.wait().await });
    Ok(ours)
}
