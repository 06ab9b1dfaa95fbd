//! Distributes accepted connections over the threads, and enforces the connection limit.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use futures::future::{AbortHandle, Abortable};
use parking_lot::Mutex;
use tokio::{net::TcpStream, sync::Semaphore, task::JoinHandle, time::Instant};
use tokio_util::task::TaskTracker;

use super::{Client, Listener, Peer, activity::Activity, connection, threads::Thread};
use crate::{Shared, layer4, routing::ListenerKey};

pub struct Server {
    shared: Arc<Shared>,
    threads: Vec<Thread>,
    connections: Arc<Mutex<Connections>>,
    tasks: TaskTracker,
    started: Instant,
    /// Relayed connections are never evicted, so they must leave capacity for HTTP.
    relays: Arc<Semaphore>,
    udp_flows: Arc<Semaphore>,
}

#[derive(Default)]
struct Connections {
    next_id: usize,
    open: HashMap<usize, (Arc<Client>, AbortHandle)>,
}

impl Server {
    pub async fn start(shared: Arc<Shared>, thread_count: usize) -> io::Result<Self> {
        let mut threads = Vec::new();
        for _ in 0..thread_count {
            threads.push(Thread::spawn().await?);
        }

        let limit = shared.limits.max_connections.min(Semaphore::MAX_PERMITS);
        Ok(Self {
            shared,
            threads,
            connections: Arc::default(),
            tasks: TaskTracker::new(),
            started: Instant::now(),
            relays: Arc::new(Semaphore::new(limit - limit / 4)),
            udp_flows: Arc::new(Semaphore::new(limit)),
        })
    }

    pub fn new_listener(&self, key: ListenerKey, host_port: u16) -> Arc<Listener> {
        Arc::new(Listener::new(&self.shared, key, host_port, self.relays.clone()))
    }

    /// Relays datagrams until the task is aborted.
    pub fn serve_udp(&self, listener: &Listener, socket: std::net::UdpSocket) -> io::Result<JoinHandle<()>> {
        let runtime = &self.threads[usize::from(listener.host_port) % self.threads.len()].runtime;
        let _context = runtime.enter();
        let socket = layer4::DatagramSocket::new(socket, listener.key.to_string())?;
        Ok(runtime.spawn(layer4::relay_udp(self.shared.clone(), listener.key.clone(), socket, self.udp_flows.clone())))
    }

    /// Serves a connection. At the limit it replaces the one that has waited longest for a request, so that idle and slow clients
    /// cannot lock others out. It is closed if all have a request in flight or are relayed.
    pub fn serve(&self, listener: &Arc<Listener>, socket: TcpStream, peer: SocketAddr) -> io::Result<()> {
        // The socket moves to another thread's event loop.
        let socket = socket.into_std()?;
        let socket_peer = Peer::new(peer.ip())?;

        let mut connections = self.connections.lock();
        if connections.open.len() >= self.shared.limits.max_connections {
            self.shared.metrics.shed_connections.inc();
            if !connections.evict() {
                return Err(io::Error::other("the connection limit is reached"));
            }
        }
        let id = connections.next_id;
        connections.next_id = id.wrapping_add(1);

        let thread = id % self.threads.len();
        let client = Arc::new(Client {
            shared: self.shared.clone(),
            listener: listener.clone(),
            thread,
            socket_peer,
            proxied_peer: OnceLock::new(),
            certificate: OnceLock::new(),
            relayed_protocol: OnceLock::new(),
            server_name: OnceLock::new(),
            upgraded: Mutex::new(None),
            upgraded_request: Mutex::new(None),
            upgraded_permits: Mutex::default(),
            activity: Activity::new(self.started),
        });
        let (abort, abort_registration) = AbortHandle::new_pair();
        connections.open.insert(id, (client.clone(), abort));
        drop(connections);

        self.shared.metrics.connections.inc();
        let registration = Registration { id, connections: self.connections.clone(), shared: self.shared.clone() };
        let task = async move {
            let _registration = registration;
            if let Ok(Err(error)) = Abortable::new(connection::serve(&client, socket), abort_registration).await {
                tracing::debug!(%peer, %error, "client connection failed");
            }
        };
        self.tasks.spawn_on(task, &self.threads[thread].runtime);
        Ok(())
    }

    /// Makes a listener's connections close once their current requests are complete.
    pub fn drain(&self, listener: &Arc<Listener>) {
        let connections = self.connections.lock();
        let clients = connections.open.values().filter(|(client, _)| Arc::ptr_eq(&client.listener, listener));
        clients.for_each(|(client, _)| client.drain());
    }

    /// Closes the relayed connections that the current routing table would reject. HTTP requests are checked one by one instead.
    pub fn close_unauthorized_relays(&self) {
        let connections = self.connections.lock();
        for (client, _) in connections.open.values() {
            if client.relayed_protocol.get().is_some_and(|protocol| layer4::route(client, *protocol).is_none()) {
                client.drain();
            }
        }
    }

    /// Waits until all connections have closed.
    pub async fn closed(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Connections {
    fn evict(&mut self) -> bool {
        let waiting = self.open.iter().filter_map(|(id, (client, _))| Some((client.activity.waiting_since()?, *id)));
        let Some((_, abort)) = waiting.min().and_then(|(_, id)| self.open.remove(&id)) else { return false };
        abort.abort();
        true
    }
}

/// Unregisters a connection however its task ends.
struct Registration {
    id: usize,
    connections: Arc<Mutex<Connections>>,
    shared: Arc<Shared>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.connections.lock().open.remove(&self.id);
        self.shared.metrics.connections.dec();
    }
}
