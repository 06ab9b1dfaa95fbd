//! Crash-consistency tests for the store, with simulated power cuts.
//!
//! The real store runs in a child process on an in-memory FUSE file system that tracks which data and directory entries
//! have been fsynced. The power is cut before or during a random write, fsync or rename. That call and all later ones
//! fail, and a seeded part of the unsynced changes is lost. The store then restarts on the remaining state. It must
//! contain every acknowledged write and nothing that was never requested. The next cut often interrupts its recovery.
//!
//! A *life* is the sequence of starts and cuts on one disk, beginning with an empty one.
//!
//! ```text
//!  main, tests     run a number of lives from a seed
//!  bank            one life of three servers under replicated SQLite, with the hosts and the checker of `nemesis`
//!  local           one life of a local SQLite file
//!  life, server    one life of the store, or of the whole server
//!     ├─ history   the checker
//!     ├─ writer    the store's process; `protocol` defines its messages
//!     └─ mount     the FUSE file system; `power` picks the call that fails
//!         └─ disk  the durability model and its crash states
//! ```
//!
//! All choices derive from the seed, but the store is multithreaded. A seed reproduces the kinds of cuts and their call
//! numbers, but not always the interleaving of writes, so a failure also saves a copy of the disk.

#![forbid(unsafe_code)]

pub mod bank;
mod disk;
mod history;
mod life;
pub mod local;
mod mount;
mod power;
pub mod process;
mod protocol;
pub mod server;
#[cfg(test)]
mod tests;
mod writer;

pub use self::{
    life::{Failure, Plan, Tally, run_life},
    protocol::WriterConfig,
    writer::{WriterError, run as write},
};
