//! The sending side of a handoff, used by kube-proxy.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    os::fd::{BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    sync::Arc,
};

use net_utils::unix;
use parking_lot::Mutex;
use rustix::net::SocketType;
use tokio::{io::unix::AsyncFd, sync::oneshot};

use super::message;

/// The reason a handoff failed. The caller still owns the connection, and no data has been read from it.
#[derive(Debug, thiserror::Error)]
pub enum HandoffError {
    /// The runtime is not listening.
    #[error("failed to connect to handoff socket {path}: {source}")]
    Connect {
        /// The socket's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The message could not be sent.
    #[error("failed to send connection to the runtime: {0}")]
    Send(io::Error),
    /// The runtime does not serve that address.
    #[error("the runtime rejected the connection: {0}")]
    Rejected(String),
    /// The runtime closed the socket before responding.
    #[error("the runtime closed the handoff socket before responding")]
    Closed,
}

/// Hands connections to the runtime. Cloning is cheap, and all clones share one socket.
#[derive(Debug, Clone)]
pub struct HandoffClient {
    path: Arc<Path>,
    channel: Arc<Mutex<Option<Arc<Channel>>>>,
}

/// A connected handoff socket and its requests in flight.
#[derive(Debug)]
struct Channel {
    socket: AsyncFd<OwnedFd>,
    pending: Mutex<PendingRequests>,
}

#[derive(Debug, Default)]
struct PendingRequests {
    next_id: u64,
    closed: bool,
    senders: HashMap<u64, oneshot::Sender<Result<(), String>>>,
}

impl HandoffClient {
    /// Creates a client for the runtime socket at `path`. It connects on first use, and reconnects after a runtime
    /// restart.
    pub fn new(path: impl AsRef<Path>) -> Self {
        Self { path: path.as_ref().into(), channel: Arc::default() }
    }

    /// Passes `connection` to the runtime, which serves it as a connection to `pod`. On success the runtime has its own
    /// descriptor, and the caller should close theirs.
    ///
    /// # Errors
    /// Fails if the runtime is unreachable, rejects the address or exits before responding. The connection stays
    /// usable.
    pub async fn hand_over(&self, pod: SocketAddr, connection: BorrowedFd<'_>) -> Result<(), HandoffError> {
        match self.channel()?.offer(pod, connection).await {
            // The channel was already broken, so nothing was sent. The runtime may have restarted: reconnect once.
            Err(HandoffError::Send(_)) => self.channel()?.offer(pod, connection).await,
            outcome => outcome,
        }
    }

    fn channel(&self) -> Result<Arc<Channel>, HandoffError> {
        let mut slot = self.channel.lock();
        if let Some(channel) = slot.as_ref().filter(|channel| !channel.pending.lock().closed) {
            return Ok(channel.clone());
        }
        let failed = |source| HandoffError::Connect { path: self.path.to_path_buf(), source };
        let socket = unix::connect(&self.path, SocketType::SEQPACKET).map_err(failed)?;
        let channel =
            Arc::new(Channel { socket: message::register_fd(socket).map_err(failed)?, pending: Mutex::default() });
        tokio::spawn(dispatch_responses(channel.clone()));
        Ok(slot.insert(channel).clone())
    }
}

impl Channel {
    async fn offer(&self, pod: SocketAddr, connection: BorrowedFd<'_>) -> Result<(), HandoffError> {
        let (sender, receiver) = oneshot::channel();
        let Some(id) = self.register(sender) else { return Err(HandoffError::Closed) };
        let _guard = PendingGuard { channel: self, id };
        if let Err(error) = message::send(&self.socket, &message::encode_offer(id, pod), Some(connection)).await {
            self.close();
            return Err(HandoffError::Send(error));
        }
        receiver.await.map_err(|_| HandoffError::Closed)?.map_err(HandoffError::Rejected)
    }

    fn close(&self) {
        let mut pending = self.pending.lock();
        pending.closed = true;
        pending.senders.clear();
    }

    fn register(&self, sender: oneshot::Sender<Result<(), String>>) -> Option<u64> {
        let mut pending = self.pending.lock();
        if pending.closed {
            return None;
        }
        pending.next_id += 1;
        let id = pending.next_id;
        pending.senders.insert(id, sender);
        Some(id)
    }
}

/// Removes a request from the pending map, even if its future is dropped.
struct PendingGuard<'a> {
    channel: &'a Channel,
    id: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.channel.pending.lock().senders.remove(&self.id);
    }
}

async fn dispatch_responses(channel: Arc<Channel>) {
    let mut buffer = [0; message::MESSAGE_BYTES_MAX];
    loop {
        match message::receive(&channel.socket, &mut buffer).await {
            Ok((length, _)) if length > 0 => {
                if let Some((id, response)) = message::decode_response(&buffer[..length])
                    && let Some(sender) = channel.pending.lock().senders.remove(&id)
                {
                    // The caller may have stopped waiting.
                    let _ = sender.send(response);
                }
            }
            _closed => break,
        }
    }

    channel.close();
}
