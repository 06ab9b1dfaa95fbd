//! The TLS backend of the kernel datapath.
//!
//! ```text
//!   Pod ─► route ─► TUN device ─► PacketTunnel ══ mutual TLS ══► peer's kubelet ─► PacketTunnel ─► TUN device ─► Pod
//! ```
//!
//! A node dials a peer when it has a packet for it ([`connect`]), and both then send on that connection until it is idle. Only the
//! connections to the few relays stay open, which lets a [`relay`] reach nodes behind NAT.

mod connect;
mod connection;
mod device;
mod packet;
mod peer;
mod relay;

use std::{collections::HashMap, sync::Arc};

use cluster_network::ClusterNetwork;
use futures::FutureExt;
use parking_lot::{Mutex, RwLock};
use tokio_util::sync::{CancellationToken, DropGuard};

pub use self::device::delete_unused_device;
use self::{
    connection::WhenIdle,
    device::Device,
    peer::{Path, Peer},
    relay::RelayState,
};
use crate::{
    Caller, Context,
    capsule::Capsule,
    dial::Stream,
    server::{Rejection, Session},
};

/// Carries IP packets between this node's TUN device and those of its peers.
pub struct PacketTunnel {
    context: Context,
    network: ClusterNetwork,
    /// `None` while the device is being set up.
    device: RwLock<Option<Arc<Device>>>,
    /// Created on first use.
    peers: Mutex<HashMap<String, Arc<Peer>>>,
    relay: RelayState,
}

impl PacketTunnel {
    pub fn start(context: Context, network: ClusterNetwork) -> Arc<Self> {
        let tunnel = Arc::new(Self {
            context,
            network,
            device: RwLock::default(),
            peers: Mutex::default(),
            relay: RelayState::default(),
        });

        tunnel.context.tasks.spawn("tunnel-device", tunnel.clone().run_device());
        tunnel.context.tasks.spawn("tunnel-peers", tunnel.clone().reconcile_peers());
        tunnel
    }

    /// Accepts a packet connection from a peer.
    pub fn accept_connection(self: &Arc<Self>, caller: &Caller, is_relayed: bool) -> Result<Session, Rejection> {
        let tunnel = self.clone();
        let peer = self.calling_peer(caller)?;
        if is_relayed {
            // The peer cannot dial this node, but the opposite direction may work.
            self.spawn_for(&peer, "tunnel-dial", self.clone().try_direct_connection(peer.clone()));
        }

        let path = if is_relayed { Path::Relayed } else { Path::Direct };
        Ok(Box::new(move |stream| tunnel.add_connection(peer, stream, path, WhenIdle::KeepOpen).boxed()))
    }

    /// Sends a packet from the TUN device to its node. A packet for an unassigned address is dropped.
    fn route(self: &Arc<Self>, packet: &[u8]) {
        let nodes = self.context.nodes();
        let Some(peer) = packet::next_hop(&nodes, packet).and_then(|name| self.peer(name)) else { return };

        if peer.send_packet(packet) {
            self.context.tasks.spawn("tunnel-dial", self.clone().connect_on_demand(peer));
        }
    }

    /// Registers a connection at once, and returns the future that runs it.
    fn add_connection(
        self: Arc<Self>,
        peer: Arc<Peer>,
        stream: Stream,
        path: Path,
        when_idle: WhenIdle,
    ) -> impl Future<Output = ()> + Send {
        let connection = peer.register(path);
        tracing::debug!(node = peer.name, ?path, "opened a tunnel connection");

        async move {
            let run = connection.run(stream, when_idle, |capsule| self.receive(&peer, capsule));
            match peer.deleted.run_until_cancelled(run).await {
                Some(Err(error)) => tracing::info!(node = peer.name, %error, "lost the tunnel connection"),
                Some(Ok(())) | None => tracing::debug!(node = peer.name, "closed a tunnel connection"),
            }
            connection.close();
            connection.discard();
        }
    }

    fn receive(self: &Arc<Self>, peer: &Arc<Peer>, capsule: Capsule<'_>) {
        match capsule {
            Capsule::Datagram(packet) => {
                if !packet::is_allowed(
                    &self.context.nodes(),
                    &self.network,
                    &self.context.node_name,
                    &peer.name,
                    packet,
                ) {
                    tracing::debug!(node = peer.name, "dropped a packet with a foreign source or destination");
                } else if let Some(device) = &*self.device.read() {
                    device.write(packet);
                }
            }
            Capsule::Callback(id) => self.call_back(peer, id),
            Capsule::Keepalive | Capsule::SlowKeepalive => {}
        }
    }

    /// Returns `None` for this node and for Nodes that do not exist.
    fn peer(&self, name: &str) -> Option<Arc<Peer>> {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get(name) {
            return Some(peer.clone());
        }

        // Checked under the lock, so that `reconcile_peers` cannot miss a deletion.
        let exists = name != self.context.node_name && self.context.nodes().get(name).is_some();
        exists.then(|| peers.entry(name.to_owned()).or_insert(Arc::new(Peer::new(name))).clone())
    }

    fn calling_peer(&self, caller: &Caller) -> Result<Arc<Peer>, Rejection> {
        let Caller::Node(name) = caller else { return Err(Rejection::Forbidden) };
        self.peer(name).ok_or_else(|| Rejection::UnknownNode(name.clone()))
    }

    /// Spawns a task that stops when the peer's Node is deleted.
    fn spawn_for(&self, peer: &Peer, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.context.tasks.spawn(name, peer.deleted.clone().run_until_cancelled_owned(task).map(drop));
    }

    /// Disconnects deleted Nodes, and keeps a connection to each current relay.
    async fn reconcile_peers(self: Arc<Self>) {
        let mut nodes = self.context.nodes.clone();
        let mut relays: HashMap<String, (Arc<Peer>, DropGuard)> = HashMap::new();

        while nodes.changed().await.is_ok() {
            let table = {
                let mut peers = self.peers.lock();
                let table = nodes.borrow_and_update().clone();
                peers.extract_if(|name, _| table.get(name).is_none()).for_each(|(_, peer)| peer.deleted.cancel());
                table
            };

            let is_relay = |name: &str| table.relays().iter().any(|relay| relay.name == name);
            relays.retain(|name, (peer, _)| is_relay(name) && !peer.deleted.is_cancelled());
            for peer in table.relays().iter().filter_map(|relay| self.peer(&relay.name)) {
                relays.entry(peer.name.clone()).or_insert_with(|| {
                    let demoted = CancellationToken::new();
                    self.spawn_for(&peer, "tunnel-relay", self.clone().stay_connected(peer.clone(), demoted.clone()));
                    (peer, demoted.drop_guard())
                });
            }
        }
    }
}
