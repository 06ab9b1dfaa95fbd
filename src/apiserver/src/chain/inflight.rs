//! Max-in-flight limits: 400 read-only and 200 mutating requests at a time.
//!
//! Long-running requests (watches, streams) are not counted, and members of `system:masters` are never rejected.
//! Components in the server's own process bound their concurrency themselves, and are neither counted nor rejected.

use std::sync::{Arc, OnceLock};

use auth::{UserInfo, node::node_name};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Default limit on concurrent read-only requests.
pub const READS_MAX: usize = 400;
/// Default limit on concurrent mutating requests.
pub const WRITES_MAX: usize = 200;

/// Separate concurrency limits for read-only and mutating requests.
#[derive(Debug, Clone)]
pub struct InFlight {
    reads: Arc<Semaphore>,
    writes: Arc<Semaphore>,
    /// The node whose agent runs in this process. Unlike the other components, it connects over TLS.
    local_node: Arc<OnceLock<String>>,
}

/// Occupies an in-flight slot until dropped.
#[derive(Debug)]
pub struct Permit(#[allow(dead_code, reason = "held for its drop")] Option<OwnedSemaphorePermit>);

impl InFlight {
    /// Creates a limiter with the given numbers of slots.
    pub fn new(reads: usize, writes: usize) -> Self {
        Self {
            reads: Arc::new(Semaphore::new(reads)),
            writes: Arc::new(Semaphore::new(writes)),
            local_node: Arc::default(),
        }
    }

    /// Exempts the node `name` from the limits. Only the first call has an effect.
    pub fn set_local_node(&self, name: &str) {
        self.local_node.get_or_init(|| name.to_owned());
    }

    /// Acquires a slot without waiting; `None` if the limit is reached.
    pub fn try_acquire(&self, read: bool, user: &UserInfo) -> Option<Permit> {
        if self.local_node.get().is_some_and(|local| node_name(user) == Some(local.as_str())) {
            return Some(Permit(None));
        }

        let kind = if read { &self.reads } else { &self.writes };
        match kind.clone().try_acquire_owned() {
            Ok(permit) => Some(Permit(Some(permit))),
            Err(_) if user.groups.iter().any(|group| group == "system:masters") => Some(Permit(None)),
            Err(_) => None,
        }
    }

    /// Returns the numbers of read-only and mutating requests in flight, assuming the default limits.
    pub fn current(&self) -> (usize, usize) {
        (
            READS_MAX.saturating_sub(self.reads.available_permits()),
            WRITES_MAX.saturating_sub(self.writes.available_permits()),
        )
    }
}

impl Default for InFlight {
    fn default() -> Self {
        Self::new(READS_MAX, WRITES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_rejects_all_but_system_masters() {
        let limits = InFlight::new(1, 1);
        let user = UserInfo::default();
        let permit = limits.try_acquire(true, &user).unwrap();
        assert!(limits.try_acquire(true, &user).is_none());
        assert!(limits.try_acquire(false, &user).is_some(), "writes have a separate limit");
        let admin = UserInfo { groups: vec!["system:masters".into()], ..UserInfo::default() };
        assert!(limits.try_acquire(true, &admin).is_some());
        drop(permit);
        assert!(limits.try_acquire(true, &user).is_some());
    }

    #[test]
    fn local_node_is_neither_counted_nor_rejected() {
        let limits = InFlight::new(1, 1);
        limits.set_local_node("local");
        let [local, remote] = ["local", "remote"].map(|name| UserInfo {
            name: format!("system:node:{name}"),
            groups: vec!["system:nodes".into()],
            ..UserInfo::default()
        });

        let permits = [&local, &remote, &local, &remote].map(|user| limits.try_acquire(false, user));
        assert_eq!(permits.each_ref().map(Option::is_some), [true, true, true, false]);
    }
}
