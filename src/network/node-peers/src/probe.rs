//! One probe of a peer: a TCP handshake with its kubelet port, which firewalls between nodes have to allow anyway.
//!
//! The peer's kernel responds, with a reset if the port is closed. An agent that is busy, paused or restarting therefore does not
//! look like a dead host.

use std::{io::ErrorKind, net::SocketAddr, time::Duration};

use tokio::{net::TcpStream, time::timeout};

/// Longer than the round trip of a satellite link.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether the host responded. So does a failure of this host, such as a lack of file descriptors, which is no evidence
/// against the peer.
pub async fn is_alive(address: SocketAddr) -> bool {
    match timeout(TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => {
            // A reset takes fewer packets than a close, and leaves no socket in TIME_WAIT.
            let _ = stream.set_zero_linger();
            true
        }
        Ok(Err(error)) => {
            use ErrorKind::{HostUnreachable, NetworkDown, NetworkUnreachable, TimedOut};
            !matches!(error.kind(), HostUnreachable | NetworkDown | NetworkUnreachable | TimedOut)
        }
        Err(_elapsed) => false,
    }
}
