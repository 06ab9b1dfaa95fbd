//! The state of `sessionAffinity: ClientIP` for relayed connections.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// Above this number of clients, expired entries are evicted before the table grows.
const SWEEP_THRESHOLD: usize = 4096;

/// The last endpoint of each client, and the time of its last connection.
#[derive(Default)]
pub struct Affinity(Mutex<HashMap<IpAddr, (SocketAddr, Instant)>>);

impl Affinity {
    /// The endpoint that `client` used within `timeout`.
    pub fn get(&self, client: IpAddr, timeout: Duration) -> Option<SocketAddr> {
        let clients = self.0.lock();
        let (endpoint, last_used) = clients.get(&client)?;
        (last_used.elapsed() < timeout).then_some(*endpoint)
    }

    pub fn insert(&self, client: IpAddr, endpoint: SocketAddr, timeout: Duration) {
        let mut clients = self.0.lock();
        if clients.len() > SWEEP_THRESHOLD && clients.len() == clients.capacity() {
            clients.retain(|_, (_, last_used)| last_used.elapsed() < timeout);
        }
        clients.insert(client, (endpoint, Instant::now()));
    }
}
