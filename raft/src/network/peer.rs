//! The persistent connections to a peer.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;

use super::{PeerError, RejectReason, connection::Connection, handshake::LocalNode};
use crate::Server;

/// Selects one of the two connections to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Channel {
    /// For small, latency-sensitive messages: votes, heartbeats and read index requests.
    Control,
    /// For potentially large messages: log entries and proposals.
    Bulk,
}

/// All peers that this member has contacted.
pub(crate) struct Peers {
    local: Arc<LocalNode>,
    all: Mutex<HashMap<u64, Arc<Peer>>>,
}

impl Peers {
    pub(crate) fn new(local: Arc<LocalNode>) -> Self {
        Self { local, all: Mutex::default() }
    }

    /// Returns the peer with this ID, re-creating it if its metadata has changed.
    pub(crate) fn get(&self, id: u64, server: &Server) -> Arc<Peer> {
        let mut all = self.all.lock();
        match all.get(&id) {
            Some(peer) if peer.server == *server => peer.clone(),
            _ => {
                let peer = Arc::new_cyclic(|this| Peer {
                    this: this.clone(),
                    id,
                    server: server.clone(),
                    local: self.local.clone(),
                    control: Mutex::new(State::Down),
                    bulk: Mutex::new(State::Down),
                    logged_rejection: Mutex::new(None),
                });
                all.insert(id, peer.clone());
                peer
            }
        }
    }
}

/// Backoff after a failed connection attempt.
const FAILURE_BACKOFF: Duration = Duration::from_millis(50);
/// Backoff after a rejected handshake, which usually needs an operator to fix.
const REJECTION_BACKOFF: Duration = Duration::from_millis(500);

/// Backoff during shutdown: Raft keeps retrying until it has stopped.
const SHUTDOWN_BACKOFF: Duration = Duration::from_millis(5);

/// A remote member and the connections to it.
pub(crate) struct Peer {
    this: Weak<Self>,
    pub(crate) id: u64,
    pub(super) server: Server,
    pub(super) local: Arc<LocalNode>,
    control: Mutex<State>,
    bulk: Mutex<State>,
    /// The last rejection that was logged.
    logged_rejection: Mutex<Option<RejectReason>>,
}

type DialFuture = Shared<BoxFuture<'static, Result<Connection, Arc<PeerError>>>>;

enum State {
    Down,
    Dialling(DialFuture),
    Up(Connection),
}

impl Peer {
    /// Returns an open connection, dialling if needed. Concurrent callers share one attempt.
    pub(crate) async fn connection(&self, channel: Channel) -> Result<Connection, Arc<PeerError>> {
        let dialled = {
            let mut state = self.state(channel).lock();
            match &*state {
                State::Up(connection) if connection.is_open() => return Ok(connection.clone()),
                State::Dialling(dialled) => dialled.clone(),
                State::Up(_) | State::Down => {
                    let this = self.this.upgrade().expect("a `Peer` is always inside an `Arc`");
                    // Dial in a separate task, so that the attempt continues for the next caller if this one times out.
                    let dialling = self.local.runtime.spawn(async move { this.dial(channel).await });
                    let dialled = dialling
                        .map(|done| done.unwrap_or_else(|_| Err(Arc::new(PeerError::Closing))))
                        .boxed()
                        .shared();
                    *state = State::Dialling(dialled.clone());
                    dialled
                }
            }
        };
        dialled.await
    }

    fn state(&self, channel: Channel) -> &Mutex<State> {
        match channel {
            Channel::Control => &self.control,
            Channel::Bulk => &self.bulk,
        }
    }

    async fn dial(self: Arc<Self>, channel: Channel) -> Result<Connection, Arc<PeerError>> {
        let dialled = self.connect(channel, false).await.map_err(Arc::new);
        // Back off here, because callers retry immediately and would otherwise spin.
        match dialled.as_ref().err().map(|error| &**error) {
            None => {}
            Some(PeerError::Closing) => tokio::time::sleep(SHUTDOWN_BACKOFF).await,
            Some(PeerError::Rejected { .. }) => self.back_off(REJECTION_BACKOFF).await,
            Some(_) => self.back_off(FAILURE_BACKOFF).await,
        }

        *self.state(channel).lock() = match &dialled {
            Ok(connection) => State::Up(connection.clone()),
            Err(_) => State::Down,
        };
        dialled
    }

    async fn back_off(&self, delay: Duration) {
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = self.local.closing.cancelled() => {}
        }
    }

    /// Opens a dedicated connection. With `repair`, it is for a snapshot, which the peer accepts even when it is out of
    /// service.
    pub(super) async fn dial_dedicated(&self, repair: bool) -> Result<Connection, PeerError> {
        self.connect(Channel::Bulk, repair).await
    }

    async fn connect(&self, channel: Channel, repair: bool) -> Result<Connection, PeerError> {
        let dialled = tokio::select! {
            dialled = Connection::dial(&self.local, self.id, &self.server, channel, repair) => dialled,
            () = self.local.closing.cancelled() => Err(PeerError::Closing),
        };

        match &dialled {
            Ok(_) => {
                *self.logged_rejection.lock() = None;
                if !repair {
                    self.local.mark_recovered(self.id);
                }
            }
            Err(PeerError::Rejected { reason, message }) => {
                if *reason == RejectReason::OutOfService {
                    self.local.mark_corrupt(self.id);
                }
                // Log once, not on every heartbeat.
                if self.logged_rejection.lock().replace(*reason) != Some(*reason) {
                    tracing::error!(server = self.id, "peer handshake was rejected: {message}");
                }
            }
            Err(error) => tracing::debug!(server = self.id, %error, "failed to connect to peer"),
        }

        dialled
    }
}
