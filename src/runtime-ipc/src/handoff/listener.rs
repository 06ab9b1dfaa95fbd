//! The receiving side of a handoff, used by the runtime.

use std::{
    future::Future,
    io,
    net::SocketAddr,
    os::fd::{AsFd, OwnedFd},
    path::Path,
    sync::Arc,
};

use net_utils::unix::{self, SocketError};
use rustix::{
    io::Errno,
    net::{SocketFlags, SocketType, accept_with},
};
use tokio::io::unix::AsyncFd;

use super::message;

/// Receives connections from kube-proxy.
#[derive(Debug)]
pub struct HandoffListener {
    socket: AsyncFd<OwnedFd>,
}

impl HandoffListener {
    /// Creates an owner-only socket at `path`.
    ///
    /// # Errors
    /// Fails if another process is listening on `path`, or the socket cannot be created.
    pub fn bind(path: &Path) -> Result<Self, SocketError> {
        let socket = unix::listen(path, SocketType::SEQPACKET)?;
        let register = |source| SocketError::Io { action: "register", path: path.to_owned(), source };
        Ok(Self { socket: message::register_fd(socket).map_err(register)? })
    }

    /// Calls `handler` with each connection and its destination Pod address, until this future is dropped.
    ///
    /// The handler's result is sent to the proxy. It returns `Ok` once the connection is certain to be served, or `Err`
    /// with a reason if no Pod of this runtime has the address; the descriptor is then dropped and the proxy keeps its
    /// own. The handler should return promptly and serve the connection in a separate task.
    ///
    /// # Errors
    /// Fails if accepting on the socket fails.
    pub async fn serve<H, F>(self, handler: H) -> io::Result<()>
    where
        H: Fn(SocketAddr, OwnedFd) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        // Dropping this future drops the set, which closes every channel.
        let mut channels = tokio::task::JoinSet::new();
        loop {
            let channel = tokio::select! {
                channel = self.accept() => channel?,
                Some(_) = channels.join_next(), if !channels.is_empty() => continue,
            };
            channels.spawn(serve_channel(Arc::new(channel), handler.clone()));
        }
    }

    async fn accept(&self) -> io::Result<AsyncFd<OwnedFd>> {
        loop {
            let mut ready = self.socket.readable().await?;
            let accepted =
                ready.try_io(|socket| Ok(accept_with(socket.as_fd(), SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)?));
            match accepted {
                Ok(Ok(channel)) => return message::register_fd(channel),
                // The peer disconnected before the accept, or a signal arrived. Neither affects the next connection.
                Ok(Err(error)) if is_transient(&error) => {}
                Ok(Err(error)) => return Err(error),
                Err(_would_block) => {}
            }
        }
    }
}

fn is_transient(error: &io::Error) -> bool {
    [Errno::INTR, Errno::CONNABORTED].iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

async fn serve_channel<H, F>(channel: Arc<AsyncFd<OwnedFd>>, handler: Arc<H>)
where
    H: Fn(SocketAddr, OwnedFd) -> F + Send + Sync + 'static,
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    let mut buffer = [0; message::MESSAGE_BYTES_MAX];
    // Dropping this future aborts the pending responses, which closes the channel.
    let mut responses = tokio::task::JoinSet::new();
    loop {
        let received = tokio::select! {
            received = message::receive(&channel, &mut buffer) => received,
            Some(_) = responses.join_next(), if !responses.is_empty() => continue,
        };

        let (length, descriptor) = match received {
            Ok((length, descriptor)) if length > 0 => (length, descriptor),
            Ok(_closed) => return,
            Err(error) => return tracing::debug!(%error, "failed to read from handoff socket"),
        };
        let Some((id, pod)) = message::decode_offer(&buffer[..length]) else {
            return tracing::warn!("received a malformed handoff message");
        };
        let channel = channel.clone();
        let response = descriptor.map(|descriptor| handler(pod, descriptor));
        responses.spawn(async move {
            let response = match response {
                Some(response) => response.await,
                None => Err("offer has no file descriptor".to_owned()),
            };
            if let Err(error) = message::send(&channel, &message::encode_response(id, &response), None).await {
                tracing::debug!(%error, "failed to send handoff response");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        os::unix::net::UnixStream,
    };

    use super::*;
    use crate::handoff::{HandoffClient, HandoffError};

    fn pod(last: u8) -> SocketAddr {
        SocketAddr::from(([127, 64, 0, last], 8080))
    }

    /// Writes the Pod's address to every connection, but rejects Pod 9.
    async fn greet(address: SocketAddr, connection: OwnedFd) -> Result<(), String> {
        if address == pod(9) {
            return Err("no such pod".to_owned());
        }
        UnixStream::from(connection).write_all(address.to_string().as_bytes()).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn concurrent_handoffs_are_served_and_get_their_own_responses() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join("handoff.sock");
        let listener = HandoffListener::bind(&path).expect("a listener");
        let serving = tokio::spawn(listener.serve(greet));
        let client = HandoffClient::new(&path);
        let mut calls = tokio::task::JoinSet::new();
        for last in 1..=200u8 {
            let client = client.clone();
            calls.spawn(async move {
                let (mut ours, theirs) = UnixStream::pair().expect("a pair");
                let outcome = client.hand_over(pod(last), theirs.as_fd()).await;
                if last == 9 {
                    assert!(matches!(outcome, Err(HandoffError::Rejected(reason)) if reason == "no such pod"));
                    return;
                }
                outcome.expect("the runtime accepts");
                drop(theirs);
                let mut greeting = String::new();
                ours.read_to_string(&mut greeting).expect("a greeting");
                assert_eq!(greeting, pod(last).to_string());
            });
        }

        while let Some(call) = calls.join_next().await {
            call.expect("no call panics");
        }
        serving.abort();
    }

    #[tokio::test]
    async fn client_reconnects_after_runtime_restart() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join("handoff.sock");
        let client = HandoffClient::new(&path);
        let (_ours, theirs) = UnixStream::pair().expect("a pair");
        assert!(matches!(client.hand_over(pod(1), theirs.as_fd()).await, Err(HandoffError::Connect { .. })));

        let never = |_, descriptor| async move {
            let _held = descriptor;
            std::future::pending().await
        };
        let serving = tokio::spawn(HandoffListener::bind(&path).expect("a listener").serve(never));
        let call = {
            let (client, theirs) = (client.clone(), theirs.try_clone().expect("a second descriptor"));
            tokio::spawn(async move { client.hand_over(pod(1), theirs.as_fd()).await })
        };

        tokio::task::yield_now().await;
        serving.abort();
        assert!(serving.await.is_err(), "the first runtime was killed");
        assert!(call.await.expect("no panic").is_err(), "the pending handoff fails");

        let serving = tokio::spawn(HandoffListener::bind(&path).expect("a second listener").serve(greet));
        client.hand_over(pod(1), theirs.as_fd()).await.expect("the second runtime accepts");
        serving.abort();
    }
}
