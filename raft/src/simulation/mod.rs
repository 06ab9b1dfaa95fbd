//! Whole clusters of the real code in one thread, under simulated time, network and disk.
//!
//! ```text
//!  world       one step of the time after the other: machines, network, clients, and what goes wrong
//!   ├─ plan      what a seed decides
//!   ├─ host      a machine: a server process with a clock of its own; it is killed, paused, wiped
//!   ├─ net       streams that are slow, stall and break
//!   ├─ disk      below a real RocksDB: slow, full, failing, forgetful
//!   └─ client    asks, watches, and writes down what it was told
//!  observer    what every server does to log and state; `invariants` check it, one file each
//!  history     what clients were told against what was decided, by a `model` of the keyspace
//!  random      all randomness follows from the seed
//!  flaw        flaws built in on purpose: each must be found
//!  seeds       many seeds, each in a process of its own
//!  scenes      moments that a seed hardly ever hits, played on purpose
//! ```
//!
//! One seed gives one run, bit for bit. A failure prints the command that repeats it.

mod client;
mod disk;
mod flaw;
mod history;
mod host;
mod invariants;
mod model;
mod net;
mod observer;
mod plan;
mod random;
#[path = "scenarios.rs"]
mod scenes;
mod seeds;
mod world;

use std::io::Write;

use bytes::Bytes;
use tokio::sync::mpsc;

pub(crate) use self::{
    disk::SlowDisk,
    flaw::{Flaw, flawed},
    observer::{appended, applied, began, installed, opened, purged, truncated, voted},
};
use crate::Image;

/// The pieces of an image, read at once.
pub(crate) fn read_image(image: Image, to: mpsc::Sender<Result<Bytes, String>>) {
    let mut bytes = Vec::new();
    let read = image.write_to(&mut bytes).and_then(|()| bytes.flush()).map_err(|error| error.to_string());
    tokio::spawn(async move {
        let pieces: Vec<Result<Bytes, String>> = match read {
            Ok(()) => bytes.chunks(64 << 10).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect(),
            Err(error) => vec![Err(error)],
        };
        for piece in pieces {
            if to.send(piece).await.is_err() {
                return;
            }
        }
    });
}
