//! The client of the cluster's key-value service, for workers and the command line.
//!
//! A [`keyvalue::Client`] sends batches of operations through any transport. All protocol state is in the client and in the store, so a
//! batch can be retried through a restarted agent or another server. [`dead_letters`] are stored through it.

#![forbid(unsafe_code)]

pub mod dead_letters;
pub mod keyvalue;

/// How far one attempt of a key-value or SQLite request got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dispatch {
    /// It may have reached a server.
    Sent,
    /// It has not reached a server, but a retry may.
    Unsent,
    /// It has not reached a server, and must not be retried: the node has had no server for longer than a failover takes.
    CutOff,
}
