//! Relayed byte streams to the kubelet of a node behind NAT, in the manner of TURN for TCP (RFC 6062).
//!
//! ```text
//!   caller                        relay                          target
//!     ── GET /tunnel/relay/target ──►
//!                                   ── Callback(ID) ───────────────►    on the connection that the target keeps open
//!                                   ◄── GET /tunnel/callback/ID ────    on a new connection
//!     ◄═══════════════ TLS between the caller and the target's kubelet ═══════════════►
//! ```
//!
//! The relay copies ciphertext, so it can neither read nor forge the traffic.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, copy_bidirectional_with_sizes},
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::timeout,
};

use super::{PacketTunnel, connect::DIAL_TIMEOUT, peer::Peer};
use crate::{
    Caller,
    capsule::Capsule,
    dial::{self, DialError, Stream},
    server::{CALLBACK_PATH_PREFIX, Rejection, Session},
};

/// Maximum streams that a node relays or is the target of. Each takes two file descriptors.
const STREAMS_MAX: usize = 4096;
/// One TLS record.
const BUFFER_BYTES: usize = 16 << 10;

pub struct RelayState {
    streams: Arc<Semaphore>,
    next_id: AtomicU64,
    /// The requests that wait for a callback, by target and ID.
    pending: Mutex<HashMap<(String, u64), oneshot::Sender<Stream>>>,
}

impl Default for RelayState {
    fn default() -> Self {
        Self { streams: Arc::new(Semaphore::new(STREAMS_MAX)), next_id: AtomicU64::new(0), pending: Mutex::default() }
    }
}

impl RelayState {
    fn acquire(&self) -> Result<OwnedSemaphorePermit, Rejection> {
        self.streams.clone().try_acquire_owned().map_err(|_| Rejection::Overloaded("relayed streams"))
    }

    fn expect_callback(&self, target: &str) -> (u64, oneshot::Receiver<Stream>) {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        let mut pending = self.pending.lock();
        // Removes the requests that timed out or were cancelled.
        pending.retain(|_, sender| !sender.is_closed());
        pending.insert((target.to_owned(), id), sender);
        (id, receiver)
    }
}

impl PacketTunnel {
    /// On the relay: requests a callback from `target`, and joins it to the caller's stream.
    pub async fn accept_relay(&self, caller: &Caller, target: &str) -> Result<Session, Rejection> {
        let caller_deleted = match caller {
            Caller::Node(_) => self.calling_peer(caller)?.deleted.clone(),
            Caller::ControlPlane => Default::default(),
        };
        let not_connected = || Rejection::NotConnected(target.to_owned());
        let peer = self.peer(target).ok_or_else(not_connected)?;
        let connection = peer.direct_connection().ok_or_else(not_connected)?;
        let permit = self.relay.acquire()?;

        let (id, callback) = self.relay.expect_callback(target);
        connection.send(Capsule::Callback(id));
        let callback = timeout(DIAL_TIMEOUT, callback).await.ok().and_then(Result::ok).ok_or_else(not_connected)?;

        Ok(Box::new(|stream| {
            async move {
                tokio::select! {
                    () = splice(stream, callback, permit) => {}
                    () = caller_deleted.cancelled() => {}
                    () = peer.deleted.cancelled() => {}
                }
            }
            .boxed()
        }))
    }

    /// On the relay: accepts the target's new connection.
    pub fn accept_callback(&self, caller: &Caller, id: u64) -> Result<Session, Rejection> {
        let key = (self.calling_peer(caller)?.name.clone(), id);
        let request = self.relay.pending.lock().remove(&key).ok_or(Rejection::UnknownCallback)?;

        Ok(Box::new(|stream| async move { drop(request.send(stream)) }.boxed()))
    }

    /// On the target: connects `relay` to this node's kubelet, which authenticates the caller as it does any client.
    pub(super) fn call_back(&self, relay: &Peer, id: u64) {
        let nodes = self.context.nodes();
        let (Some(local), Some(remote)) = (nodes.get(&self.context.node_name), nodes.get(&relay.name)) else { return };
        let Ok(permit) = self.relay.acquire() else { return };
        let local = local.clone();
        let remote = remote.clone();
        let dialer = self.context.dialer.clone();

        let callback = async move {
            let path = format!("{CALLBACK_PATH_PREFIX}{id}");
            let connect = async { tokio::try_join!(dialer.upgrade(&remote, &path), dial::connect_tcp(&local)) };
            match timeout(DIAL_TIMEOUT, connect).await.map_err(DialError::from).flatten() {
                Ok((stream, kubelet)) => splice(stream, kubelet, permit).await,
                Err(error) => tracing::debug!(node = remote.name, %error, "failed to call a relay back"),
            }
        };
        self.context
            .tasks
            .isolated()
            .spawn("tunnel-callback", relay.deleted.clone().run_until_cancelled_owned(callback).map(drop));
    }
}

async fn splice(mut left: Stream, mut right: impl AsyncRead + AsyncWrite + Unpin, _permit: OwnedSemaphorePermit) {
    // Both ends see a failure as the end of their TLS session.
    let _ = copy_bidirectional_with_sizes(&mut left, &mut right, BUFFER_BYTES, BUFFER_BYTES).await;
}
