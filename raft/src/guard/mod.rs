//! The store guards itself: against copies that differ, against a disk that changes what it holds, against running full.
//!
//! ```text
//!  digests    what the keyspace was after each of the last entries of the log
//!  verdict    which copies are right: a pure function over what servers say
//!  compare    asks the others when something has changed, and takes this server out of service when it is wrong
//!  scrub      reads through the own disk, slowly
//!  service    whether this server serves
//!  repair     the leader sends a whole snapshot to a server that is out of service
//!  space      raises the alarm when there is no room, gives room back, takes the alarm back
//!  gone       takes back the alarms of servers that are gone
//! ```
//!
//! A server whose copy is wrong answers nothing, does not lead, and does not count: the others refuse to hear it, and it
//! refuses to hear them, but for the snapshot that replaces its keyspace. It keeps who it is, its vote and its log. Where
//! nobody can say who is right (two voters, or one alone whose disk is damaged), the cluster writes nothing more until a
//! person has decided, or enough servers are there again to do so.
//!
//! Where nothing changes nothing is asked, read or written.

mod compare;
mod digests;
#[path = "stale_alarms.rs"]
mod gone;
mod repair;
mod scrub;
#[path = "metrics.rs"]
mod seen;
mod service;
mod space;
mod verdict;

use std::time::Duration;

pub(crate) use self::{digests::Digests, seen::Seen, service::Service};
use crate::RaftStore;

/// What the guard of a store heeds.
#[derive(Debug, Clone, Copy)]
pub struct Guard {
    /// How many bytes the keyspace may hold, with all versions that are not yet forgotten and before they are compressed; 0
    /// is no bound. Beyond it nothing more is put until an eighth of it is free again.
    pub quota_bytes: u64,
    /// How many bytes of the disk are kept for when it is full; 0 is none. See [`storage::Ballast::fitting`].
    pub ballast_bytes: u64,
    /// How long after a change servers compare their copies at the latest.
    pub compare: Duration,
    /// How long after one reading of the disk the next begins, where something has changed; else it takes
    /// 28 times as long.
    pub scrub: Duration,
    /// How many bytes of the disk are read in a second for that; 0 is no bound.
    pub scrub_bytes_per_second: u64,
    /// How many bytes of a snapshot are sent in a second at most; 0 is no bound.
    pub snapshot_bytes_per_second: u64,
}

impl Default for Guard {
    /// etcd's quota, no ballast, a comparison a minute and a reading of the disk in six hours.
    fn default() -> Self {
        Self {
            quota_bytes: 2 << 30,
            ballast_bytes: 0,
            compare: Duration::from_secs(60),
            scrub: Duration::from_secs(6 * 3600),
            scrub_bytes_per_second: 16 << 20,
            snapshot_bytes_per_second: 64 << 20,
        }
    }
}

/// Begins to guard `store`.
pub(crate) fn begin(store: &RaftStore, guard: Guard) {
    let tasks = store.tasks();
    tasks.spawn("raft-compare", compare::run(store.clone(), guard));
    tasks.spawn("raft-repair", repair::run(store.clone()));
    tasks.spawn("raft-scrub", scrub::run(store.clone(), guard));
    tasks.spawn("raft-space", space::run(store.clone(), guard));
    tasks.spawn("raft-gone", gone::run(store.clone()));
    tasks.spawn("raft-service", service::run(store.clone()));
}
