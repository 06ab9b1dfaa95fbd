//! SQLite on the cluster's page store. SQL runs in this process, and committed pages are replicated.
//!
//! ```text
//!  Connection    a SQLite connection, whose caller provides a snapshot or the write lock before each transaction
//!     ├─ vfs         SQLite's file interface; it commits in the second phase of SQLite's commit
//!     └─ file        a snapshot, overlaid with the pages that the transaction has written; `readahead` fetches the others
//!  Database      shared by a process's connections to one database
//!     ├─ cache       the pages of the latest known version
//!     ├─ write       a transaction's turn with the write lock, and commits of its own
//!     ├─ tenure      group commit while the process holds that lock; `committer` does its I/O
//!     └─ rpc         retries the calls of `sqlite_proto` through failovers
//! ```
//!
//! A read costs one round trip to the leader, which concurrent reads share and a [read lease](read_lease) saves, plus one for each run of pages
//! that is not cached. Concurrent writes share one for the commit, and consecutive ones share one for the lock.
//!
//! The other uses of SQLite's C interface are here too: [`SqliteFile`] opens a local file in a guest's directory, and
//! [`with_accounting`] limits a statement's memory.

#[cfg(target_os = "linux")]
mod allocator;
pub mod authorizer;
mod cache;
mod committer;
#[cfg(target_os = "linux")]
mod confined;
mod connection;
mod copy;
mod counters;
mod database;
mod file;
mod group;
mod io_methods;
mod math;
pub mod migrations;
mod nonblocking;
mod page_buffer;
mod readahead;
mod rpc;
pub mod schema_record;
pub mod splitter;
pub mod statement;
mod statement_cache;
mod tenure;
#[cfg(test)]
mod tests;
mod vfs;
mod write;

#[cfg(target_os = "linux")]
pub use self::{
    allocator::{Accounting, with_accounting},
    confined::{CommitMode, SqliteFile, initialize},
};
pub use self::{
    connection::{Access, Connection, configure, has_other_databases},
    counters::Counters,
    database::{Database, Snapshot},
    group::Receipt,
    nonblocking::without_blocking,
    rpc::{Transport, list},
    statement_cache::StatementCache,
    write::{Commit, WriteLock},
};

/// A failed operation. Only after [`Error::UnknownOutcome`] may the transaction have committed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The transaction lost the write lock and another one committed first, or it depended on a group that failed.
    #[error(
        "database is locked: the transaction was rolled back by a failover, or because a concurrent one exceeded a quota; run it again"
    )]
    Conflict,
    /// A read has outlasted the servers' history of a page that was overwritten meanwhile.
    #[error("database is locked: the transaction's snapshot is too old; run it again")]
    SnapshotTooOld,
    /// The write lock was not available in time.
    #[error("database is locked: timed out waiting for another connection's transaction")]
    LockTimeout,
    /// A quota or the servers' disks are exhausted.
    #[error("{0}")]
    Full(String),
    /// The request is invalid, or the caller may not access the namespace.
    #[error("{0}")]
    Rejected(String),
    /// No server could run the call before the timeout, or the node is cut off.
    #[error("the replicated database is unavailable: {0}")]
    Unavailable(String),
    /// The commit was sent, but its result did not arrive. It is applied at most once.
    #[error("the transaction may or may not have been committed: {0}")]
    UnknownOutcome(Box<Error>),
}
