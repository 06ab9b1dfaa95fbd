//! Admits the services' writes to the servers' disks, and accounts for the space that admitted ones have yet to use.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use futures::{FutureExt, future::BoxFuture};
use storage::{AdmissionError, Demand};

/// A value is stored twice: in the Raft log and in the keyspace.
const COPIES: u64 = 2;
/// The keys and records that accompany a write.
const OVERHEAD_BYTES: u64 = 4 << 10;

type Admit = dyn Fn(Demand) -> BoxFuture<'static, Result<(), AdmissionError>> + Send + Sync;

/// A shared handle to the disks of a store's members. The default admits everything.
#[derive(Clone)]
pub struct Disks {
    admit: Arc<Admit>,
    /// The bytes of the writes that are being admitted or replicated.
    in_flight: Arc<AtomicU64>,
    /// The bytes that large transactions will write when they commit.
    promised: Arc<AtomicU64>,
}

/// The purpose of a write, which decides the space that it may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// It adds data. It must leave the reserves, and the space that was promised.
    Grow,
    /// It is part of a large transaction that frees more than it writes. It must leave the space that was promised.
    Shrink,
    /// It may be a deletion, or it finishes an admitted transaction. It may use both.
    Essential,
}

/// Bytes that count against later admissions until this is dropped.
#[derive(Debug)]
pub struct Reservation {
    total: Arc<AtomicU64>,
    bytes: u64,
}

impl Disks {
    /// Creates a handle that decides with `admit`, such as `RaftStore::admit`.
    pub fn new(
        admit: impl Fn(Demand) -> BoxFuture<'static, Result<(), AdmissionError>> + Send + Sync + 'static,
    ) -> Self {
        Self { admit: Arc::new(admit), in_flight: Arc::default(), promised: Arc::default() }
    }

    /// Admits a write of values with this many bytes. Hold the reservation until the write is applied.
    pub async fn admit(&self, bytes: u64, purpose: Purpose) -> Result<Reservation, AdmissionError> {
        let reservation = Reservation::new(&self.in_flight, bytes + OVERHEAD_BYTES);
        let promised = if purpose == Purpose::Essential { 0 } else { self.promised.load(Ordering::Relaxed) };
        let bytes = COPIES * (self.in_flight.load(Ordering::Relaxed) + promised);
        (self.admit)(Demand { bytes, may_overdraw: purpose != Purpose::Grow }).await?;
        Ok(reservation)
    }

    /// Sets space aside for values that will be written later. The next admission checks that it exists.
    pub fn promise(&self, bytes: u64) -> Reservation {
        Reservation::new(&self.promised, bytes)
    }
}

impl Default for Disks {
    fn default() -> Self {
        Self::new(|_| async { Ok(()) }.boxed())
    }
}

impl Reservation {
    fn new(total: &Arc<AtomicU64>, bytes: u64) -> Self {
        total.fetch_add(bytes, Ordering::Relaxed);
        Self { total: total.clone(), bytes }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
