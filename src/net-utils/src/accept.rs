//! Accepting connections.

use std::{net::SocketAddr, time::Duration};

use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};

/// How long to wait after a failure.
const PAUSE: Duration = Duration::from_millis(100);

/// A connection on which nothing is said is asked after so long whether the other side is still there, so that one whose
/// machine is gone does not hold what it held for ever.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long one question waits for its answer; four are asked.
const ANSWER_MAX: Duration = Duration::from_secs(15);

/// Accepts for ever, and gives each connection, with where it comes from, to `entered`. Whoever stops drops the future.
pub async fn accept(listener: TcpListener, mut entered: impl FnMut(TcpStream, SocketAddr)) {
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                if let Err(errno) = watch(&stream) {
                    tracing::debug!(%errno, %from, "a connection is not asked whether it lives");
                }
                entered(stream, from);
            }
            Err(error) => {
                // Usually too many open files: wait for connections to end rather than spin.
                tracing::warn!(%error, "a connection could not be accepted");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

fn watch(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, SILENCE_MAX)?;
    sockopt::set_tcp_keepintvl(stream, ANSWER_MAX)?;
    sockopt::set_tcp_keepcnt(stream, 4)?;
    sockopt::set_socket_keepalive(stream, true)
}
