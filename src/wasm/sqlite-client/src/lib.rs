//! SQLite on the cluster's page store. SQL runs in this process, and committed pages are replicated.
//!
//! ```text
//!  Connection    a SQLite connection, whose caller provides a snapshot or the write lock before each transaction
//!     ├─ vfs         SQLite's file interface; it commits in the second phase of SQLite's commit
//!     └─ file        a snapshot, overlaid with the pages that the transaction has written
//!  Database      shared by a process's connections to one database
//!     ├─ cache       the pages of the latest known version
//!     ├─ write       the write lock and commits
//!     └─ rpc         retries the calls of `sqlite_proto` through failovers
//! ```
//!
//! A read costs one round trip to the leader, which concurrent reads share and a [read lease](read_lease) saves, plus one for each run of pages
//! that is not cached. A write costs one for the lock and one for the commit.
//!
//! The other uses of SQLite's C interface are here too: [`SqliteFile`] opens a local file in a guest's directory, and
//! [`with_quota`] and [`with_accounting`] limit a statement's disk space and memory.

#[cfg(target_os = "linux")]
mod allocator;
pub mod authorizer;
mod cache;
#[cfg(target_os = "linux")]
mod confined;
mod connection;
mod copy;
mod database;
mod file;
mod math;
pub mod migrations;
mod nonblocking;
mod page_buffer;
mod rpc;
pub mod schema_record;
pub mod splitter;
pub mod statement;
mod statement_cache;
#[cfg(test)]
mod tests;
mod vfs;
mod write;

#[cfg(target_os = "linux")]
pub use self::{
    allocator::{Accounting, with_accounting},
    confined::{SqliteFile, initialize, with_quota},
};
pub use self::{
    connection::{Access, Connection, configure},
    database::{Database, Snapshot},
    nonblocking::without_blocking,
    rpc::{Transport, list},
    statement_cache::StatementCache,
    write::{Commit, WriteLock},
};

/// A failed operation. Only after [`Error::UnknownOutcome`] may the transaction have committed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The transaction lost the write lock, and another one committed first.
    #[error("database is locked: the transaction lost its lock in a failover and was rolled back; run it again")]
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
