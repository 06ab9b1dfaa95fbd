//! Read leases, with which a worker serves linearizable reads of a key-value store or a SQLite database from its cache.
//!
//! ```text
//!  Holder (worker)              Table (Raft leader)
//!  acquire ───────────────────► granted unless the resource was written in the last second
//!  renew ─────────────────────► a long poll: extended after 200 ms, or denied as soon as a write arrives
//!  release ───────────────────► the write proceeds
//! ```
//!
//! No write to a resource commits while a lease on it is in use. So the result of a linearizable read that started after
//! the grant stays current until the lease ends. Safety depends only on expiry: revocation shortens a write's wait from
//! [`HONOURED_FOR`] to one round trip. Leases are not persisted, so a new leader waits that long before its first write.
//!
//! The clocks of two hosts must run within 9% of each other's rate, but need not show the same time.

#![forbid(unsafe_code)]

mod holder;
mod table;
#[cfg(test)]
mod tests;
mod uptime;

use std::time::Duration;

use prost::Message;

pub use self::{
    holder::{Holder, Miss},
    table::{Client, Table, WritePermit},
    uptime::uptime,
};

/// How long the leader honours a lease after granting or extending it. Raising it needs a new feature level.
pub const HONOURED_FOR: Duration = Duration::from_millis(350);
/// How long a holder may use such a lease. The rest of [`HONOURED_FOR`] allows for clock drift.
pub const DURATION: Duration = Duration::from_millis(300);
/// Maximum leases of a [`Table`]. Each occupies a request slot in the agent and in the servers with its long poll.
pub const LEASES_MAX: usize = 32;
/// After a write, its resource is not leased for this long. So leases delay at most one write in this time.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// A request of a [`Holder`]. The default acquires a lease.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LeaseCall {
    /// The lease to renew or release.
    #[prost(fixed64, optional, tag = "1")]
    pub id: Option<u64>,
    /// Whether the holder has stopped using the lease.
    #[prost(bool, tag = "2")]
    pub is_release: bool,
    /// The number of reads that the holder has served from its cache since its previous call, for the leader's metrics.
    #[prost(uint32, tag = "3")]
    pub hits: u32,
}

/// The response to a [`LeaseCall`]. The default denies it.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Grant {
    /// The leader assigns it, so that a duplicate of a request cannot revive a lease that has ended.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// How long the holder may use the lease, from the time at which it sent the call.
    #[prost(uint64, tag = "2")]
    pub micros: u64,
}
