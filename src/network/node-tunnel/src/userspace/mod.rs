//! The tunnel of the userspace datapath, where Pod IPs are loopback addresses that other hosts cannot reach.
//!
//! ```text
//!   service proxy ──────────────────────┐
//!   any process, redirected (redirect) ─┼─► StreamTunnel ══ mutual TLS, HTTP/2 ══► peer's kubelet ─► StreamTunnel ─► Pod
//!   rootless Wasm guests (on_demand) ───┘
//! ```
//!
//! Each TCP connection ([`tcp`]) and UDP flow ([`udp`]) is one stream of a [`connection`] to the Pod's node. That node binds the
//! client's IP, as any process may for a loopback address, so the Pod sees the original source IP.

mod connection;
mod monitored;
mod on_demand;
mod redirect;
mod tcp;
mod udp;
mod udp_listener;

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use parking_lot::Mutex;
use runtime_ipc::{mesh::Protocol, rpc};
use tokio::sync::Semaphore;

pub use self::udp::UdpSender;
use self::{connection::PeerConnection, on_demand::Listeners};
use crate::{Context, dial::Stream, server::Rejection};

/// Carries TCP connections and UDP flows to and from Pods on other hosts.
pub struct StreamTunnel {
    context: Context,
    /// UDP has its own connection to each peer, so that its flows neither use up TCP's streams nor wait behind bulk transfers.
    connections: Mutex<HashMap<(String, Protocol), Arc<PeerConnection>>>,
    outgoing_flows: Arc<Semaphore>,
    incoming_flows: Arc<Semaphore>,
}

impl StreamTunnel {
    pub(crate) fn new(context: Context) -> Arc<Self> {
        let flows = || Arc::new(Semaphore::new(udp::FLOWS_MAX));
        Arc::new(Self { context, connections: Mutex::default(), outgoing_flows: flows(), incoming_flows: flows() })
    }

    /// Starts capturing traffic that is addressed directly to remote Pod IPs.
    pub(crate) fn start(self: &Arc<Self>, guest_socket: Option<rpc::Server>) {
        let tasks = &self.context.tasks;
        let listeners = Listeners::new(self.clone());
        tasks.spawn("tunnel-connections", self.clone().prune_connections());
        tasks.spawn_graceful("tunnel-redirect", redirect::run(listeners, guest_socket));
    }

    /// Whether `pod` is on another host and is reached through the tunnel.
    pub fn is_remote(&self, pod: IpAddr) -> bool {
        self.context.nodes.borrow().tunnelled_owner(pod).is_some()
    }

    async fn open_stream(&self, protocol: Protocol, pod: SocketAddr, client: IpAddr) -> io::Result<Stream> {
        let node = self.context.nodes().tunnelled_owner(pod.ip()).cloned();
        let node = node.ok_or_else(|| io::Error::new(io::ErrorKind::HostUnreachable, "no node has this Pod IP"))?;

        let key = (node.name.clone(), protocol);
        let new = || Arc::new(PeerConnection::new(node, self.context.dialer.clone(), self.context.peers.clone()));
        let connection = self.connections.lock().entry(key).or_insert_with(new).clone();
        connection.open_stream(protocol, pod, client).await
    }

    /// Drops the connections to nodes that were deleted or changed their address.
    async fn prune_connections(self: Arc<Self>) {
        let mut nodes = self.context.nodes.clone();
        while nodes.changed().await.is_ok() {
            let table = nodes.borrow_and_update().clone();
            self.connections.lock().retain(|(name, _), connection| {
                table.get(name).is_some_and(|node| node.kubelet == connection.node().kubelet)
            });
        }
    }

    /// Checks that `pod` is on this node, so that peers cannot reach the host's own services or create loops. Returns the address to
    /// bind before connecting to it.
    fn source_address(&self, pod: SocketAddr, client: Option<IpAddr>) -> Result<Option<SocketAddr>, Rejection> {
        let nodes = self.context.nodes();
        if !nodes.is_owner(&self.context.node_name, pod.ip()) {
            return Err(Rejection::NotLocal);
        }
        Ok(client.filter(|client| nodes.tunnelled_owner(*client).is_some()).map(|client| SocketAddr::new(client, 0)))
    }
}
