//! Tracks UDP clients on the node's loopback, so that a guest can reply to them.
//!
//! Datagrams from the node, including those relayed for a Service or a host port, come from 127.0.0.1, which otherwise means the Pod.

use std::{collections::HashMap, net::SocketAddr, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::network::address_policy::is_localhost;

/// How long after a client's last datagram the guest may reply; conntrack's default for UDP streams.
const REPLY_WINDOW: Duration = Duration::from_secs(120);

/// The recent loopback clients of one container.
#[derive(Debug, Default)]
pub(crate) struct UdpPeers(Mutex<HashMap<SocketAddr, Instant>>);

impl UdpPeers {
    /// Records that a datagram arrived from `peer`.
    pub fn record(&self, peer: SocketAddr) {
        if !is_localhost(peer.ip()) {
            return;
        }

        let (mut expiries, now) = (self.0.lock(), Instant::now());
        if expiries.len() == expiries.capacity() {
            expiries.retain(|_, expiry| *expiry > now);
        }
        expiries.insert(peer, now + REPLY_WINDOW);
    }

    /// Whether a datagram to `destination` is a reply.
    pub fn contains(&self, destination: SocketAddr) -> bool {
        self.0.lock().get(&destination).is_some_and(|expiry| *expiry > Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_recent_client_gets_replies() {
        let (peers, client) = (UdpPeers::default(), SocketAddr::from(([127, 0, 0, 1], 40_000)));

        peers.record(client);

        assert!(peers.contains(client));
        assert!(!peers.contains(SocketAddr::new(client.ip(), 53)));
        tokio::time::advance(REPLY_WINDOW).await;
        assert!(!peers.contains(client));
    }
}
