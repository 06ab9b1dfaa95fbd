//! Deterministic simulation: whole clusters of the real code run in one thread, with simulated time, network and disks.
//!
//! ```text
//!  world       steps the hosts, network, clients and fault injection
//!   ├─ plan      the parameters derived from a seed
//!   ├─ host      a server process with its own clock, which can be killed, paused or wiped
//!   ├─ net       streams with latency, partitions and resets
//!   ├─ disk      latency, failures and power loss on top of a real RocksDB
//!   └─ client    sends requests, watches, and records the history
//!  observer    records each server's storage events, which `invariants` check
//!  history     checks the client history against the committed log, using a `model` of the keyspace
//!  random      derives all randomness from the seed
//!  wall_clock  steps the wall clock, which must have no effect
//!  flaw        injected bugs that the simulation must detect
//!  seeds       runs many seeds, each in its own process
//!  scenarios   scripted interleavings that random seeds rarely hit
//!  disk_faults scripted slow, hung and damaged disks, with deadlines for recovery
//! ```
//!
//! A seed determines a run bit for bit. A failure prints the command that reproduces it.

mod client;
mod disk;
mod disk_faults;
mod durability;
mod flaw;
mod history;
mod host;
mod invariants;
mod model;
mod net;
mod observer;
mod plan;
mod random;
mod scenarios;
mod seeds;
mod wall_clock;
mod world;

use std::io::{self, Write};

use bytes::Bytes;
use tokio::sync::mpsc;

pub(crate) use self::{
    disk::SlowDisk,
    flaw::{Flaw, flawed},
    observer::{appended, applied, installed, opened, purged, started, truncated, voted},
};
use crate::SnapshotData;

/// Serializes a snapshot without a blocking thread, and sends it in chunks.
pub(crate) fn read_snapshot(data: SnapshotData, to: mpsc::Sender<io::Result<Bytes>>) {
    let mut bytes = Vec::new();
    let read = data.write_to(&mut bytes).and_then(|()| bytes.flush());
    tokio::spawn(async move {
        let chunks: Vec<io::Result<Bytes>> = match read {
            Ok(()) => bytes.chunks(64 << 10).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect(),
            Err(error) => vec![Err(error)],
        };
        for chunk in chunks {
            if to.send(chunk).await.is_err() {
                return;
            }
        }
    });
}

/// Returns a subscriber that prints what `RUST_LOG` selects.
fn trace() -> impl tracing::Subscriber + Send + Sync {
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).without_time().finish()
}
