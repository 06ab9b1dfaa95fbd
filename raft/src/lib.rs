//! Consensus and the replicated store: openraft over RocksDB.
//!
//! A single-server cluster also writes through Raft, so growing to three servers needs no migration.
//!
//! ```text
//!  RaftStore            implements storage::Store: writes are proposed, reads and watches use the local keyspace
//!     ├─ forward        forwards writes to the leader, and gets the read index from it before a read
//!     ├─ leader_lease   optionally saves the leader's round trip to a quorum for that read index
//!     ├─ proposals      group commit
//!     ├─ membership     membership changes; rejects those that would lose the quorum
//!     ├─ leader         publishes the leader and this member's leadership; `fence` ties writes to one term
//!     ├─ election       adapts elections to slow disks
//!     ├─ availability   rejects clients and ends their watches without a quorum or while out of service
//!     ├─ outage_log     logs the loss and return of a member or the quorum, once each
//!     │
//!  openraft             orders the commands
//!     ├─ LogStore       the log and the vote; a writer thread batches appends into one sync
//!     ├─ StateMachine   applies commands to storage::Keyspace, atomically with the applied index
//!     ├─ SnapshotData   a pinned keyspace: a snapshot is free until a peer reads it
//!     └─ network        two persistent connections to each peer, over an injected transport
//!  guard                detects and repairs diverged replicas, disk corruption, a hung disk and lack of space
//!  lazy                 lets a single member defer the sync of selected keys
//!  retention            purges the log by size, and releases memory after a burst of writes
//!  erase                removes every copy of compacted values from the disk
//!  leader_tasks         lease expiry, history compaction and learner promotion
//!  survivor             disaster recovery: turns one surviving member into a new single-member cluster
//!  restore              creates a single-member cluster from a backup, or an empty one of several members
//! ```
//!
//! The log and the keyspace are column families of one RocksDB database, whose WAL orders all writes. The state after a
//! crash is a prefix of what was written, so the keyspace is never ahead of the log, and a purge never survives without
//! the state that covers the purged entries. A command is acknowledged once a quorum has synced its entry and the
//! proposing member has applied it. The applied state is not synced, because it can be rebuilt from the log. The `lazy`
//! module describes the one exception to these rules.
//!
//! Every member serves all requests. It serves watches from its own keyspace, serves reads after a read index check,
//! and forwards writes to the leader. A write whose response is lost is reported as having an unknown outcome and is
//! never retried. A failed leader is replaced within a second plus five syncs. A partitioned or paused leader
//! acknowledges no writes and serves no stale reads. Nothing depends on the wall clock.
//!
//! A single member runs no Raft timers: it becomes the leader immediately and sends no heartbeats. An idle store writes
//! nothing.

mod availability;
mod coalesce;
mod disk;
mod election;
mod entry;
mod erase;
mod error;
mod fence;
mod forward;
mod guard;
pub mod json_lines;
mod lazy;
mod leader;
mod leader_lease;
mod leader_tasks;
mod lease;
mod log;
mod member;
mod membership;
mod network;
mod outage_log;
mod progress;
mod proposals;
mod records;
mod restore;
mod retention;
mod snapshot;
mod state_machine;
mod store;
mod survivor;
mod types;

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

pub use self::{
    guard::{DeletionFilter, GuardOptions},
    lazy::LazyPrefixes,
    leader_lease::LeaderLease,
    member::{LEVEL, Member, Server, stored_identity},
    network::{Connect, NoPeers, PeerError, PeerStream, RejectReason},
    progress::Progress,
    restore::{create, restore},
    snapshot::SnapshotData,
    store::{Limits, Options, RaftStore},
    survivor::Survivor,
    types::TypeConfig,
};
