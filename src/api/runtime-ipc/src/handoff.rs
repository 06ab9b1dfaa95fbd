//! Passes an accepted connection to the runtime as a file descriptor.
//!
//! kube-proxy accepts a connection and picks a Pod. If that is a Wasm Pod on this node, the runtime's worker serves the connection
//! directly, and no bytes are copied through the proxy.

use std::{
    net::SocketAddr,
    os::fd::{BorrowedFd, OwnedFd},
};

use crate::{
    protocol::{Fault, FaultCode, Handoff},
    rpc::{CallError, Peer, Server, SharedClient},
};

/// Makes the runtime serve `connection` as a connection to `pod`. Nothing may have been read from it or written to it. On success the
/// runtime has its own descriptor, and the caller should close theirs.
///
/// # Errors
/// Fails if the runtime is unreachable, rejects the address or exits before it responds. The caller can then proxy the unread
/// connection.
pub async fn hand_off(runtime: &SharedClient, pod: SocketAddr, connection: BorrowedFd<'_>) -> Result<(), CallError> {
    let connection = connection.try_clone_to_owned().map_err(|error| CallError::Connect(Peer::Runtime, error))?;
    runtime.call(Handoff { address: pod.to_string() }, vec![connection]).await
}

/// Serves handoffs on the runtime's socket. `accept` returns `Ok` once the connection is certain to be served.
pub fn serve<F, E>(server: &Server, accept: impl Fn(SocketAddr, OwnedFd) -> F + Send + Sync + 'static)
where
    F: Future<Output = Result<(), E>> + Send + 'static,
    E: ToString,
{
    server.handle_with_descriptors(move |request: Handoff, mut fds| {
        let accepting = request.address.parse().ok().zip(fds.pop()).map(|(pod, connection)| accept(pod, connection));
        async move {
            let invalid = || Fault::new(FaultCode::Invalid, "the handoff lacks an address or a descriptor");
            accepting.ok_or_else(invalid)?.await.map_err(|error| Fault::new(FaultCode::Failed, error))
        }
    });
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        os::{fd::AsFd, unix::net::UnixStream},
        path::Path,
    };

    use futures::future::join_all;
    use tokio::{sync::mpsc, task::JoinHandle};

    use super::*;

    fn pod(last: u8) -> SocketAddr {
        SocketAddr::from(([127, 64, 0, last], 8080))
    }

    /// Starts a runtime that writes the Pod's address to every connection, but rejects Pod 9.
    fn start_runtime(path: &Path) -> (Server, JoinHandle<()>) {
        let (server, serving) = Server::bind(Peer::Runtime, path).unwrap();
        serve(&server, async |address: SocketAddr, connection: OwnedFd| {
            if address == pod(9) {
                return Err("no such pod".to_owned());
            }
            UnixStream::from(connection).write_all(address.to_string().as_bytes()).map_err(|error| error.to_string())
        });
        (server, tokio::spawn(serving))
    }

    /// Hands off a new connection, and returns what its client receives.
    async fn greeting(client: &SharedClient, pod: SocketAddr) -> Result<String, CallError> {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        hand_off(client, pod, theirs.as_fd()).await?;

        let mut greeting = vec![0; pod.to_string().len()];
        ours.read_exact(&mut greeting).unwrap();
        Ok(String::from_utf8(greeting).unwrap())
    }

    #[tokio::test]
    async fn concurrent_handoffs_are_served_and_get_their_own_responses() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cri.ipc");
        start_runtime(&path);
        let client = SharedClient::new(Peer::Runtime, path);

        let greetings = join_all((1..=200).map(|last| greeting(&client, pod(last)))).await;

        for (last, greeting) in (1..=200).zip(greetings) {
            let expected = if last == 9 { Err("no such pod".to_owned()) } else { Ok(pod(last).to_string()) };
            assert_eq!(greeting.map_err(|error| error.to_string()), expected);
        }
    }

    #[tokio::test]
    async fn client_reconnects_after_runtime_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cri.ipc");
        let client = SharedClient::new(Peer::Runtime, path.clone());
        assert!(matches!(greeting(&client, pod(1)).await, Err(CallError::Connect(..))));

        let (server, serving) = start_runtime(&path);
        let (received, mut held) = mpsc::unbounded_channel();
        serve(&server, move |_, connection| {
            received.send(connection).unwrap();
            std::future::pending::<Result<(), String>>()
        });
        let kill = async {
            held.recv().await.unwrap();
            serving.abort();
            serving.await.unwrap_err();
        };
        assert!(tokio::join!(greeting(&client, pod(1)), kill).0.is_err(), "the pending handoff fails");

        start_runtime(&path);
        assert_eq!(greeting(&client, pod(1)).await.unwrap(), pod(1).to_string());
    }

    #[tokio::test]
    async fn malformed_handoffs_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cri.ipc");
        start_runtime(&path);
        let client = SharedClient::new(Peer::Runtime, path);
        let connection = OwnedFd::from(UnixStream::pair().unwrap().0);

        for (address, fds) in [("not an address".to_owned(), vec![connection]), (pod(1).to_string(), Vec::new())] {
            let error = client.call(Handoff { address }, fds).await.unwrap_err();
            assert!(matches!(error, CallError::Fault(fault) if fault.code() == FaultCode::Invalid));
        }
    }
}
