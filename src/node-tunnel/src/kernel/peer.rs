//! The connections to one peer, and the choice between them.

use std::{mem, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::connection::Connection;
use crate::capsule::Capsule;

/// Both nodes can dial at once, and connections from before a restart take time to fail. Beyond this many, the oldest is closed.
const CONNECTIONS_MAX: usize = 4;

/// The route of a connection, in ascending order of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Path {
    Relayed,
    Direct,
}

/// Another node. Packets are received on all its connections, and sent on the newest one with the best [`Path`].
#[derive(Debug, Default)]
pub struct Peer {
    pub name: String,
    /// Cancelled when the Node is deleted.
    pub deleted: CancellationToken,
    state: Mutex<State>,
    connected: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Oldest first.
    connections: Vec<(Path, Arc<Connection>)>,
    /// Queues packets while there is no connection, and becomes the next one.
    pending: Arc<Connection>,
    is_dialing: bool,
}

impl State {
    fn best(&self) -> Option<&(Path, Arc<Connection>)> {
        self.connections.iter().filter(|(_, connection)| !connection.is_closed()).max_by_key(|(path, _)| *path)
    }
}

impl Peer {
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Sends or queues a packet. Returns whether the caller must dial the peer, and then call [`Self::finish_dialing`].
    #[must_use]
    pub fn send_packet(&self, packet: &[u8]) -> bool {
        let mut state = self.state.lock();
        if let Some((_, connection)) = state.best() {
            connection.send(Capsule::Datagram(packet));
            return false;
        }

        state.pending.send(Capsule::Datagram(packet));
        !mem::replace(&mut state.is_dialing, true)
    }

    pub fn finish_dialing(&self) {
        self.state.lock().is_dialing = false;
    }

    /// Discards the packets that wait for a connection, and returns whether there were any.
    pub fn discard_pending(&self) -> bool {
        self.state.lock().pending.discard()
    }

    pub fn direct_connection(&self) -> Option<Arc<Connection>> {
        self.state.lock().best().filter(|(path, _)| *path == Path::Direct).map(|(_, connection)| connection.clone())
    }

    /// Adds a connection, which takes over the pending packets.
    pub fn register(&self, path: Path) -> Arc<Connection> {
        let mut state = self.state.lock();
        state.connections.retain(|(_, connection)| !connection.is_closed());
        if state.connections.len() >= CONNECTIONS_MAX {
            state.connections.remove(0).1.close();
        }

        let connection = mem::take(&mut state.pending);
        state.connections.push((path, connection.clone()));
        self.connected.notify_waiters();
        connection
    }

    /// Waits until there is a connection, whichever node dials it.
    pub async fn connected(&self) {
        let registered = self.connected.notified();
        if self.state.lock().best().is_none() {
            registered.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a packet, and returns the indexes of the connections that got it.
    fn receivers(peer: &Peer, connections: &[Arc<Connection>]) -> Vec<usize> {
        assert!(!peer.send_packet(b"packet"), "the peer is connected");
        (0..connections.len()).filter(|index| connections[*index].discard()).collect()
    }

    #[test]
    fn first_packet_starts_one_dial_and_waits_for_the_connection() {
        let peer = Peer::new("n2");

        assert!(peer.send_packet(b"first"));
        assert!(!peer.send_packet(b"second"));
        assert!(peer.register(Path::Direct).discard(), "the connection has the packets");
        assert!(!peer.discard_pending());
    }

    #[test]
    fn newest_direct_connection_is_preferred() {
        let peer = Peer::new("n2");
        let connections = [Path::Direct, Path::Direct, Path::Relayed].map(|path| peer.register(path));

        for expected in [1, 0, 2] {
            assert_eq!(receivers(&peer, &connections), [expected]);
            connections[expected].close();
        }
        assert!(peer.send_packet(b"packet"), "no connection is left");
    }

    #[test]
    fn oldest_connection_is_closed_at_the_limit() {
        let peer = Peer::new("n2");

        let connections = [(); CONNECTIONS_MAX + 1].map(|()| peer.register(Path::Direct));

        assert_eq!(connections.map(|connection| connection.is_closed()), [true, false, false, false, false]);
    }
}
