//! An endpoint and its pooled connections.

use std::{
    net::SocketAddr,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::time::sleep;

use super::{AffinityKey, affinity::truncate, http1, http2};

/// A connection that is unused for one whole interval is closed, so it is idle for less than two. That is shorter than most
/// servers' keep-alive timeouts (5 s in Node.js and Apache), which avoids sending a request just as the server closes.
const REAP_INTERVAL: Duration = Duration::from_secs(2);
/// How long other endpoints are preferred after a failed connect.
const EJECTION_TIME: Duration = Duration::from_secs(5);

pub struct Endpoint {
    pub address: SocketAddr,
    /// One per thread, because a socket is registered with one thread's event loop. The locks are therefore uncontended. They
    /// are allocated with the first connection, since most endpoints of a large cluster never get one from this node.
    pools: OnceLock<Box<[CacheAligned<Mutex<Pool>>]>>,
    threads: usize,
    is_ejected: AtomicBool,
    affinity_key: AffinityKey,
    affinity_id: OnceLock<u64>,
}

#[derive(Default)]
#[repr(align(128))]
struct CacheAligned<T>(T);

#[derive(Default)]
struct Pool {
    /// A stack of idle connections, so that surplus ones sink to the bottom.
    #[expect(clippy::vec_box, reason = "connections move in and out for every request")]
    http1: Vec<Box<http1::Connection>>,
    /// The lowest height of the stack in this interval. The connections below it were not used.
    http1_unused: usize,
    http2: Vec<Arc<http2::Connection>>,
    has_reaper: bool,
}

impl Endpoint {
    /// With zero `threads`, connections are not reused.
    pub fn new(address: SocketAddr, threads: usize, affinity_key: AffinityKey) -> Arc<Self> {
        Arc::new(Self {
            address,
            pools: OnceLock::new(),
            threads,
            is_ejected: AtomicBool::new(false),
            affinity_key,
            affinity_id: OnceLock::new(),
        })
    }

    /// The endpoint's part of an affinity cookie.
    pub fn affinity_id(&self) -> u64 {
        *self.affinity_id.get_or_init(|| {
            let keyed = Sha256::new().chain_update(self.affinity_key.to_bytes());
            truncate(keyed.chain_update(self.address.to_string()))
        })
    }

    pub fn take_http1(&self, thread: usize) -> Option<Box<http1::Connection>> {
        let mut pool = self.pools.get()?.get(thread)?.0.lock();
        let connection = pool.http1.pop();
        pool.http1_unused = pool.http1_unused.min(pool.http1.len());
        connection
    }

    pub fn put_http1(self: &Arc<Self>, thread: usize, connection: Box<http1::Connection>) {
        self.add(thread, |pool| pool.http1.push(connection));
    }

    /// Returns a connection that has capacity for another stream.
    pub fn share_http2(&self, thread: usize) -> Option<Arc<http2::Connection>> {
        let mut pool = self.pools.get()?.get(thread)?.0.lock();
        pool.http2.retain(|connection| connection.is_usable());
        pool.http2.iter().find(|connection| connection.has_capacity()).cloned()
    }

    pub fn put_http2(self: &Arc<Self>, thread: usize, connection: Arc<http2::Connection>) {
        self.add(thread, |pool| pool.http2.push(connection));
    }

    pub fn is_ejected(&self) -> bool {
        self.is_ejected.load(Ordering::Relaxed)
    }

    /// Records a failed connect. Returns false if the endpoint was already ejected.
    pub fn eject(self: &Arc<Self>) -> bool {
        if self.is_ejected.swap(true, Ordering::Relaxed) {
            return false;
        }
        let endpoint = Arc::downgrade(self);
        tokio::spawn(async move {
            sleep(EJECTION_TIME).await;
            if let Some(endpoint) = endpoint.upgrade() {
                endpoint.restore();
            }
        });
        true
    }

    pub fn restore(&self) {
        self.is_ejected.store(false, Ordering::Relaxed);
    }

    fn add(self: &Arc<Self>, thread: usize, add: impl FnOnce(&mut Pool)) {
        let pools = self.pools.get_or_init(|| (0..self.threads).map(|_| CacheAligned::default()).collect());
        let Some(pool) = pools.get(thread) else { return };
        let mut pool = pool.0.lock();
        add(&mut pool);
        if !pool.has_reaper {
            pool.has_reaper = true;
            tokio::spawn(reap(Arc::downgrade(self), thread));
        }
    }
}

/// Closes unused connections until the pool is empty.
async fn reap(endpoint: Weak<Endpoint>, thread: usize) {
    loop {
        sleep(REAP_INTERVAL).await;
        let Some(endpoint) = endpoint.upgrade() else { return };
        let Some(pools) = endpoint.pools.get() else { return };
        let pool = &mut *pools[thread].0.lock();

        pool.http1.drain(..pool.http1_unused);
        pool.http1_unused = pool.http1.len();
        pool.http2.retain(http2::Connection::take_was_used);

        if pool.http1.is_empty() && pool.http2.is_empty() {
            pool.has_reaper = false;
            return;
        }
    }
}
