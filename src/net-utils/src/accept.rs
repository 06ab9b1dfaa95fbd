//! TCP accept loop with keepalive.

use std::{net::SocketAddr, time::Duration};

use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};

/// Delay after a failed `accept`.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Idle time before the first TCP keepalive probe. Without keepalive, a connection from a host that has vanished would
/// hold its resources forever.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Interval between keepalive probes. The connection is dropped after four unanswered probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Accepts connections until the future is dropped, and calls `on_connection` with each one and its peer address.
pub async fn accept(listener: TcpListener, mut on_connection: impl FnMut(TcpStream, SocketAddr)) {
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                if let Err(errno) = enable_keepalive(&stream) {
                    tracing::debug!(%errno, %from, "failed to enable TCP keepalive");
                }
                on_connection(stream, from);
            }
            Err(error) => {
                // Usually too many open files: wait for connections to close instead of spinning.
                tracing::warn!(%error, "failed to accept connection");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn enable_keepalive(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, 4)?;
    sockopt::set_socket_keepalive(stream, true)
}
