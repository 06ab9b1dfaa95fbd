//! The protocol between the harness and the writer process: a configuration in, and one JSON message per line of stdout
//! out.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io::{self, Write},
    path::PathBuf,
};

use serde::{Deserialize, Serialize};

/// The prefix of each message, which distinguishes it from the test harness's own output.
const PREFIX: &str = "power-cuts: ";

/// The configuration of a writer process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WriterConfig {
    /// The store's data directory, on the disk that loses power.
    #[serde(rename = "folder")]
    pub dir: PathBuf,
    /// The index of this start within the life.
    pub start: u64,
    /// Seed for the workload.
    pub seed: u64,
    /// The number of concurrent writers.
    pub writers: u64,
    /// Raft log entries per snapshot, and entries retained after a snapshot.
    pub log: (u64, u64),
    /// Whether an additional writer overwrites a key with lazy durability.
    pub has_lazy_writer: bool,
}

/// An operation on the store. Each writer has its own keys and leases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Writes keys in one transaction.
    Put {
        /// The keys, which all get the same revision.
        keys: Vec<String>,
        /// Makes the values unique.
        stamp: u64,
        /// The minimum size of each value, in bytes.
        size: usize,
        /// The lease ID, or 0 for none.
        lease: i64,
    },
    /// Deletes an existing key.
    Delete {
        /// The key to delete.
        key: String,
    },
    /// Grants a lease.
    Grant {
        /// The ID of the new lease.
        id: i64,
    },
    /// Revokes a lease, which deletes its keys.
    Revoke {
        /// The lease ID.
        id: i64,
    },
    /// Compacts the MVCC history.
    Compact {
        /// The oldest revision that stays readable.
        revision: u64,
    },
}

/// A key with its metadata and a digest of its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyState {
    /// The key, in the form `wWRITER/NAME`.
    pub key: String,
    /// The [`digest`] of the value.
    pub digest: u64,
    /// The lease ID, or 0 for none.
    pub lease: i64,
    /// The revision of the last modification.
    pub revision: u64,
    /// The number of writes since the key was created.
    pub version: u64,
}

/// A message from the writer process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// The store is open.
    Opened {
        /// The current revision.
        revision: u64,
        /// The compacted revision.
        compacted: u64,
        /// The Raft commit index.
        committed: u64,
        /// The Raft applied index.
        applied: u64,
    },
    /// A key that the store recovered.
    #[serde(rename = "Holds")]
    Key(KeyState),
    /// The ID of a lease that the store recovered.
    #[serde(rename = "HoldsLease")]
    Lease(i64),
    /// The result of a read at a past revision.
    #[serde(rename = "Held")]
    PastKeys {
        /// The revision that was read.
        revision: u64,
        /// All keys at that revision.
        keys: Vec<KeyState>,
    },
    /// The recovered state has been reported, and the writers start.
    Ready,
    /// A writer is about to send a request.
    #[serde(rename = "Asks")]
    Request {
        /// The writer's index.
        writer: u64,
        /// The requested operation.
        op: Op,
    },
    /// The writer's last request was acknowledged.
    Acknowledged {
        /// The writer's index.
        writer: u64,
        /// The revision of the change, if the store returns one.
        revision: Option<u64>,
    },
    /// The mod revision of the lazy key, if the store recovered it.
    LazyKey(u64),
    /// A write of the lazy key was acknowledged at this revision.
    LazyAcknowledged(u64),
    /// The writer's last request failed.
    Failed {
        /// The writer's index.
        writer: u64,
        /// The store's error message.
        error: String,
    },
    /// The store was closed cleanly.
    Closed,
}

impl Message {
    /// Writes the message to stdout.
    pub fn emit(&self) {
        let line = serde_json::to_string(self).expect("strings and numbers serialize");
        // A single write keeps the line atomic. If it fails, the harness has exited and there is nowhere to report
        // that.
        let _ = io::stdout().write_all(format!("{PREFIX}{line}\n").as_bytes());
    }

    /// Parses a line of stdout. Returns `None` if it is not a message.
    pub fn parse(line: &str) -> Option<Self> {
        serde_json::from_str(line.split_once(PREFIX)?.1).ok()
    }
}

/// The deterministic value that a put writes to `key`.
pub fn value(key: &str, stamp: u64, size: usize) -> Vec<u8> {
    let unit = format!("{key}#{stamp};");
    unit.repeat(size / unit.len() + 1).into_bytes()
}

/// A hash of a value, reported instead of the value itself.
pub fn digest(value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The writer that owns `key`.
pub fn writer_of_key(key: &str) -> Option<u64> {
    key.strip_prefix('w')?.split_once('/')?.0.parse().ok()
}

/// A unique lease ID that encodes its writer.
pub fn lease_of(writer: u64, stamp: u64) -> i64 {
    i64::try_from((writer + 1) << 48 | stamp).expect("few writers")
}

/// The writer that owns the lease.
pub fn writer_of_lease(id: i64) -> Option<u64> {
    u64::try_from(id >> 48).ok()?.checked_sub(1)
}
