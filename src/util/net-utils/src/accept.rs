//! TCP accept loop with keepalive.

use std::{future::poll_fn, net::SocketAddr, sync::Arc, time::Duration};

use rustix::net::{Shutdown, shutdown, sockopt};
use tokio::net::{TcpListener, TcpStream};

use crate::inherited::{self, Inheritable};

/// Delay after a failed `accept`.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Idle time before the first TCP keepalive probe. Without keepalive, a connection from a host that has vanished would
/// hold its resources forever.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Interval between keepalive probes. The connection is dropped after four unanswered probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Accepts connections until the future is dropped, and calls `on_connection` with each one and its peer address. The
/// port is free as soon as the future is dropped.
pub fn accept(listener: TcpListener, on_connection: impl FnMut(TcpStream, SocketAddr)) -> impl Future<Output = ()> {
    accept_loop(ShutdownOnDrop { listener: Arc::new(listener), offer: None }, on_connection)
}

/// Like [`accept`], for a listener that the next process claims with [`inherited::take_listener`].
pub fn accept_inheritable(
    listener: TcpListener,
    on_connection: impl FnMut(TcpStream, SocketAddr),
) -> impl Future<Output = ()> {
    let listener = Arc::new(listener);
    let offer = listener.local_addr().ok().map(|address| Inheritable::new(address.to_string(), listener.clone()));
    accept_loop(ShutdownOnDrop { listener, offer }, on_connection)
}

/// Closing a listener is not enough to free its port: every child process holds a copy between `fork` and `exec`.
struct ShutdownOnDrop {
    listener: Arc<TcpListener>,
    offer: Option<Inheritable<TcpListener>>,
}

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        if self.offer.is_none() || !inherited::is_handed_over() {
            // On failure, the port is freed when the last copy is closed.
            let _ = shutdown(&self.listener, Shutdown::Read);
        }
    }
}

async fn accept_loop(socket: ShutdownOnDrop, mut on_connection: impl FnMut(TcpStream, SocketAddr)) {
    loop {
        let accepted = poll_fn(|context| match &socket.offer {
            Some(offer) => offer.poll_accept(context),
            None => socket.listener.poll_accept(context),
        });
        match accepted.await {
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

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[tokio::test]
    async fn port_is_freed_while_a_copy_of_the_listener_is_open() {
        // Other tests bind to 127.0.0.1, so none of them can take the port.
        let listener = TcpListener::bind("127.0.0.2:0").await.expect("listen");
        let address = listener.local_addr().expect("an address");
        let _inherited = listener.as_fd().try_clone_to_owned().expect("dup");

        drop(accept(listener, |_, _| {}));

        TcpListener::bind(address).await.expect("the port is free");
    }
}
