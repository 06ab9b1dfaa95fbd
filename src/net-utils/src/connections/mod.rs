//! Connection limits and timeouts for HTTP listeners.
//!
//! Every connection starts as [`Trust::Anonymous`], and moves to another pool when its client authenticates. A full pool never
//! rejects a newcomer: it closes a connection of the source IP that has the most. Unauthenticated connections therefore compete only
//! with each other, and a flood from one host displaces only its own connections.

mod activity;
mod pool;

use std::{net::IpAddr, sync::Arc};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

pub use self::activity::{InFlight, TrackedBody};
use self::{activity::Activity, pool::Pool};

/// Maximum unauthenticated connections per listener, including those in their TLS handshake.
const ANONYMOUS_MAX: usize = 1024;
/// Maximum connections of authenticated users per listener.
const USERS_MAX: usize = 10_000;

/// The most privileged identity that a connection's client has proved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trust {
    /// Not authenticated.
    Anonymous,
    /// Any authenticated user or ServiceAccount.
    User,
    /// A cluster administrator. The connection is not counted.
    Administrator,
    /// A node or server of the cluster. The connection is not counted, and may stay idle.
    Member,
}

/// Limits the connections of one listener. Clones share the limits.
#[derive(Debug, Clone)]
pub struct ConnectionLimiter(Arc<Mutex<Pools>>);

#[derive(Debug)]
struct Pools {
    anonymous: Pool,
    users: Pool,
    next_id: u64,
}

impl Pools {
    fn get(&mut self, trust: Trust) -> Option<&mut Pool> {
        match trust {
            Trust::Anonymous => Some(&mut self.anonymous),
            Trust::User => Some(&mut self.users),
            Trust::Administrator | Trust::Member => None,
        }
    }
}

impl Default for ConnectionLimiter {
    /// Lowers the limits to a sixteenth and a quarter of `RLIMIT_NOFILE` if necessary, since a process has several listeners.
    fn default() -> Self {
        let open_files = getrlimit(Resource::Nofile).current.and_then(|limit| limit.try_into().ok());
        let open_files = open_files.unwrap_or(usize::MAX);
        Self::new(ANONYMOUS_MAX.min(open_files / 16), USERS_MAX.min(open_files / 4))
    }
}

impl ConnectionLimiter {
    fn new(anonymous: usize, users: usize) -> Self {
        Self(Arc::new(Mutex::new(Pools { anonymous: Pool::new(anonymous), users: Pool::new(users), next_id: 0 })))
    }

    /// Registers an accepted connection, and evicts another one if the limit is reached.
    pub fn admit(&self, source: IpAddr) -> Connection {
        let mut pools = self.0.lock();
        pools.next_id += 1;
        let (id, activity) = (pools.next_id, Arc::new(Activity::new()));
        pools.anonymous.insert(source, id, activity.clone());
        Connection(Arc::new(Registration { limiter: self.clone(), source, id, activity }))
    }
}

/// An admitted connection. It is counted until the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Connection(Arc<Registration>);

#[derive(Debug)]
struct Registration {
    limiter: ConnectionLimiter,
    source: IpAddr,
    id: u64,
    activity: Arc<Activity>,
}

impl Connection {
    /// Runs `serve`, which owns the socket. Returns `None` if the connection is evicted first.
    pub async fn until_evicted<T>(&self, serve: impl Future<Output = T>) -> Option<T> {
        self.0.activity.evicted.run_until_cancelled(serve).await
    }

    /// Returns whether the client has yet to authenticate.
    pub fn is_anonymous(&self) -> bool {
        self.0.activity.trust() == Trust::Anonymous
    }

    /// Records that the client has authenticated. Trust is never lowered.
    pub fn promote(&self, trust: Trust) {
        let Registration { limiter, source, id, activity } = &*self.0;
        let mut pools = limiter.0.lock();
        if trust <= activity.trust() || activity.evicted.is_cancelled() {
            return;
        }

        if let Some(pool) = pools.get(activity.trust()) {
            pool.remove(*source, *id);
        }
        activity.set_trust(trust);
        if let Some(pool) = pools.get(trust) {
            pool.insert(*source, *id, activity.clone());
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(pool) = self.limiter.0.lock().get(self.activity.trust()) {
            pool.remove(self.source, self.id);
        }
    }
}

#[cfg(test)]
mod tests;
