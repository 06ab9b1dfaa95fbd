//! Distributes accepted connections over the threads, and enforces the connection limit.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use futures::future::{AbortHandle, Abortable};
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::{net::TcpStream, time::Instant};
use tokio_util::task::TaskTracker;

use super::{Client, Listener, activity::Activity, connection, threads::Thread};
use crate::Shared;

pub struct Server {
    shared: Arc<Shared>,
    threads: Vec<Thread>,
    connections: Arc<Mutex<Connections>>,
    tasks: TaskTracker,
    started: Instant,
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
        Ok(Self { shared, threads, connections: Arc::default(), tasks: TaskTracker::new(), started: Instant::now() })
    }

    /// Serves a connection. At the limit it replaces the one that has waited longest for a request, so that idle and slow clients
    /// cannot lock others out. It is closed if all have a request in flight.
    pub fn serve(&self, listener: &Arc<Listener>, socket: TcpStream, peer: SocketAddr) -> io::Result<()> {
        // The socket moves to another thread's event loop.
        let socket = socket.into_std()?;
        let ip = HeaderValue::try_from(peer.ip().to_canonical().to_string()).map_err(io::Error::other)?;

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
            peer_ip: peer.ip(),
            ip,
            server_name: OnceLock::new(),
            upgraded: Mutex::new(None),
            upgraded_request: Mutex::new(None),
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
        clients.for_each(|(client, _)| client.activity.drain());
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
        let evicted = waiting.min().and_then(|(_, id)| self.open.remove(&id));
        evicted.inspect(|(_, abort)| abort.abort()).is_some()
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
