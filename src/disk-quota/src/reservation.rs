//! Space that is granted, but that a measurement may not show yet.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// Space for one operation. Hold it until the operation has returned, so that a concurrent measurement does not grant it again.
#[derive(Debug, Default)]
#[must_use = "hold the reservation during the write"]
pub struct Reservation(Vec<(InFlight, u64)>);

impl Reservation {
    pub(crate) fn add(&mut self, in_flight: &InFlight, bytes: u64) {
        in_flight.0.fetch_add(bytes, Ordering::AcqRel);
        self.0.push((in_flight.clone(), bytes));
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        for (in_flight, bytes) in &self.0 {
            in_flight.0.fetch_sub(*bytes, Ordering::AcqRel);
        }
    }
}

/// The sum of the live reservations on a filesystem or under a size limit.
#[derive(Debug, Clone, Default)]
pub(crate) struct InFlight(Arc<AtomicU64>);

impl InFlight {
    /// Read this before measuring. A write that completes in between then counts twice instead of not at all.
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }
}
