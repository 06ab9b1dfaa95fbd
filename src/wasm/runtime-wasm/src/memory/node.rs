//! Detects that the node is running out of RAM, which bounds the streams of containers without `limits.memory`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use runtime_ipc::node_memory::{Memory, Source};

/// A query repeats a measurement that is older than this.
const MEASUREMENT_TTL: Duration = Duration::from_millis(50);
/// Memory is low if less than the RAM divided by this is available.
const RESERVE_DIVISOR: u64 = 10;
/// Above the kubelet's default eviction threshold.
const RESERVE_BYTES_MIN: u64 = 128 << 20;

/// The latest measurement of the node's memory.
pub(crate) struct NodeMemory {
    source: Arc<Source>,
    latest: Mutex<Option<(Instant, bool)>>,
}

impl NodeMemory {
    pub fn new(source: Arc<Source>) -> Self {
        Self { source, latest: Mutex::default() }
    }

    pub fn is_low(&self) -> bool {
        let mut latest = self.latest.lock();
        if latest.is_none_or(|(measured_at, _)| measured_at.elapsed() >= MEASUREMENT_TTL) {
            *latest = Some((Instant::now(), self.source.read().is_some_and(is_below_reserve)));
        }
        latest.is_some_and(|(_, is_low)| is_low)
    }
}

fn is_below_reserve(memory: Memory) -> bool {
    memory.available < (memory.capacity / RESERVE_DIVISOR).max(RESERVE_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_a_tenth_of_the_ram_with_a_minimum() {
        let is_low =
            |total: u64, available: u64| is_below_reserve(Memory { available: available << 20, capacity: total << 20 });

        assert_eq!([is_low(512, 120), is_low(512, 140)], [true, false]);
        assert_eq!([is_low(8000, 700), is_low(8000, 900)], [true, false]);
    }
}
