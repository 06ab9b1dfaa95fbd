//! On-demand routes from Wasm guests to Pods on other nodes.
//!
//! The agent knows how to reach those Pods, but without the privileges to program kernel routes a direct connection
//! would fail. So before the runtime connects for a guest, it calls [`prepare`], and the agent ([`serve`]) starts
//! listening on that Pod's address.

use std::{io, net::SocketAddr, os::unix::net::UnixListener as StdListener, path::Path};

use net_utils::unix::{self, SocketError};
use rustix::net::SocketType;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
};

/// The name of the agent's socket in the runtime's directory. It does not exist while all Pods are on this node or the
/// kernel has the routes.
pub const SOCKET: &str = "mesh.sock";

/// Generous upper bound on a socket address in text form.
const ADDRESS_BYTES_MAX: u64 = 64;

/// Asks the agent to make `pod` reachable, and waits until it has. Errors are ignored: if there is no route, the
/// connection attempt that follows fails.
pub async fn prepare(socket: &Path, pod: SocketAddr) {
    let Ok(mut agent) = UnixStream::connect(socket).await else { return };
    let request = async {
        agent.write_all(pod.to_string().as_bytes()).await?;
        agent.shutdown().await?;
        // The agent responds by closing the connection.
        agent.read(&mut [0]).await
    };
    if let Err(error) = request.await {
        tracing::debug!(%pod, %error, "failed to request a route from the agent");
    }
}

/// Serves route requests at `path` until this future is dropped. `open` must have set up the route when it returns.
///
/// # Errors
/// Fails if another process is listening on `path`, or on a socket error.
pub async fn serve(path: &Path, open: impl Fn(SocketAddr)) -> Result<(), SocketError> {
    let failed = |source: io::Error| SocketError::Io { action: "accept on", path: path.to_owned(), source };
    let listener = StdListener::from(unix::listen(path, SocketType::STREAM)?);
    let listener = UnixListener::from_std(listener).map_err(failed)?;
    loop {
        let (mut guest, _) = listener.accept().await.map_err(failed)?;
        let mut address = String::new();
        // Malformed requests are ignored.
        if (&mut guest).take(ADDRESS_BYTES_MAX).read_to_string(&mut address).await.is_ok()
            && let Ok(pod) = address.parse()
        {
            open(pod);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test]
    async fn prepare_waits_for_route_and_returns_at_once_without_agent() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join(SOCKET);
        let pod = SocketAddr::from(([127, 64, 64, 9], 8080));
        prepare(&path, pod).await;
        let opened = Mutex::new(Vec::new());
        let serving = serve(&path, |pod| opened.lock().expect("no panic").push(pod));

        let client = async {
            // `prepare` does nothing until the server is listening.
            while opened.lock().expect("no panic").is_empty() {
                prepare(&path, pod).await;
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            served = serving => panic!("{served:?}"),
            () = client => {}
        }
        assert_eq!(*opened.lock().expect("no panic"), [pod]);
    }
}
