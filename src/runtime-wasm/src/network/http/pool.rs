//! The connection pool of one container.
//!
//! hyper-util's pool does not fit here: it has no bound across origins, no per-request connect timeout, and keeps a timer running
//! when it is empty.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::connection::{Connection, Origin, Protocol};

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum pooled connections over all origins. The least recently used one is evicted.
const CONNECTIONS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Pool(Mutex<State>);

#[derive(Default)]
struct State {
    /// Ordered by expiry.
    entries: VecDeque<Entry>,
    has_reaper: bool,
}

struct Entry {
    origin: Origin,
    connection: Connection,
    expiry: Instant,
}

impl Pool {
    /// Returns the most recently used connection to `origin`. An HTTP/2 connection also stays in the pool.
    pub fn checkout(&self, origin: &Origin) -> Option<Connection> {
        let entries = &mut self.0.lock().entries;
        entries.retain(|entry| !entry.connection.is_closed());

        let index = entries.iter().rposition(|entry| entry.origin == *origin)?;
        entries[index].connection.share().or_else(|| entries.remove(index).map(|entry| entry.connection))
    }

    /// Makes a connection available for reuse: HTTP/2 at once, and HTTP/1.1 when its current exchange is complete.
    pub fn checkin(self: &Arc<Self>, origin: &Origin, mut connection: Connection) {
        let origin = origin.clone();
        let is_busy = matches!(&connection.protocol, Protocol::Http1 { sender, .. } if !sender.is_ready());
        if !is_busy {
            return self.insert(origin, connection);
        }

        let pool = Arc::downgrade(self);
        tokio::spawn(async move {
            if let Protocol::Http1 { sender, .. } = &mut connection.protocol
                && sender.ready().await.is_ok()
                && let Some(pool) = pool.upgrade()
            {
                pool.insert(origin, connection);
            }
        });
    }

    fn insert(self: &Arc<Self>, origin: Origin, connection: Connection) {
        let mut state = self.0.lock();
        if matches!(connection.protocol, Protocol::Http2(_)) {
            state.entries.retain(|entry| entry.origin != origin);
        }
        if state.entries.len() == CONNECTIONS_MAX {
            state.entries.pop_front();
        }
        state.entries.push_back(Entry { origin, connection, expiry: Instant::now() + IDLE_TIMEOUT });

        if !std::mem::replace(&mut state.has_reaper, true) {
            tokio::spawn(reap(Arc::downgrade(self)));
        }
    }

    /// Closes expired connections and returns the next expiry. The reaper must exit if there is none.
    fn remove_expired(&self) -> Option<Instant> {
        let (mut state, now) = (self.0.lock(), Instant::now());
        state.entries.retain(|entry| entry.expiry > now);

        let next = state.entries.front().map(|entry| entry.expiry);
        if next.is_none() {
            *state = State::default();
        }
        next
    }
}

async fn reap(pool: Weak<Pool>) {
    while let Some(expiry) = pool.upgrade().and_then(|pool| pool.remove_expired()) {
        tokio::time::sleep_until(expiry).await;
    }
}

#[cfg(test)]
mod tests {
    use hyper::client::conn::http1;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, DuplexStream};
    use tokio_util::task::AbortOnDropHandle;

    use super::*;

    fn origin(number: usize) -> Origin {
        Origin::new(&format!("http://host-{number}/").parse().expect("a URI"), false).expect("an origin")
    }

    /// Adds a connection to the pool and returns the server's end.
    async fn insert(pool: &Arc<Pool>, origin: Origin) -> DuplexStream {
        let (client, server) = tokio::io::duplex(64);
        let (sender, connection) = http1::handshake(TokioIo::new(client)).await.expect("a connection");
        let driver = AbortOnDropHandle::new(tokio::spawn(async move { _ = connection.await }));

        let protocol = Protocol::Http1 { sender, proxy: None, _driver: driver };
        pool.insert(origin, Connection { protocol, caller: None });
        server
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_close_and_leave_no_timer() {
        let pool = Arc::new(Pool::default());

        for _ in 0..2 {
            let (mut server, start) = (insert(&pool, origin(0)).await, Instant::now());

            assert_eq!(server.read(&mut [0]).await.expect("end of stream"), 0);
            assert_eq!(start.elapsed().as_secs(), IDLE_TIMEOUT.as_secs());
            assert_eq!(Arc::weak_count(&pool), 0, "the reaper is still running");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn full_pool_evicts_the_oldest_connection() {
        let (pool, mut servers) = (Arc::new(Pool::default()), Vec::new());

        for number in 0..=CONNECTIONS_MAX {
            servers.push(insert(&pool, origin(number)).await);
        }

        assert!(pool.checkout(&origin(0)).is_none());
        assert!((1..=CONNECTIONS_MAX).all(|number| pool.checkout(&origin(number)).is_some()));
    }
}
