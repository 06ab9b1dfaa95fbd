//! Decides how much of the node's memory an allocation must leave available.
//!
//! The floor rises with a container's usage beyond its request, so a runaway instance stops first and leaves memory to all others.
//! On a node of 512 MiB to 4 GiB it is:
//!
//! | Container | Instance | Floor to resume | Floor to grow |
//! |---|---|---|---|
//! | Within its request | Any | 16 MiB | 16 MiB |
//! | Beyond its request | Up to [`SMALL_BYTES_MAX`] | 32 MiB | 32 to 96 MiB |
//! | Beyond its request | Larger | 48 MiB | 48 to 128 MiB |

/// Larger instances have their resident memory tracked, and can be reclaimed.
pub(super) const SMALL_BYTES_MAX: u64 = 16 << 20;
/// The highest floor is the node's capacity divided by this, within the following bounds.
const RESERVE_DIVISOR: u64 = 32;
/// Above the kubelet's default eviction threshold, so that a runaway request does not get a Pod evicted.
const RESERVE_BYTES_MIN: u64 = 128 << 20;
const RESERVE_BYTES_MAX: u64 = 512 << 20;
/// An instance raises its floor by at most this many times its size, so small requests succeed beside a large one in the same container.
const SIZE_WEIGHT: u64 = 4;
/// The kubelet's `oom_score_adj` for BestEffort containers.
const BEST_EFFORT_SCORE: i64 = 1000;

/// The memory that an instance needs to grow or to resume, or that the host needs for a buffer. All sizes include `growth`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    /// The bytes that are newly allocated.
    pub growth: u64,
    /// The bytes that are allocated but not resident.
    pub untouched: u64,
    /// The size of the instance, or of all of the container's host buffers.
    pub size: u64,
    /// The container's usage beyond its memory request.
    pub excess: u64,
    /// Whether the caller retries after a denial. Host allocations cannot.
    pub can_wait: bool,
}

impl Demand {
    pub fn is_within_request(&self) -> bool {
        self.excess == 0
    }

    /// Returns the bytes that must remain available on a node of `capacity` once all of the demand is resident.
    pub fn floor(&self, capacity: u64) -> u64 {
        let touched = self.size.saturating_sub(self.untouched);
        let weight = if self.growth == 0 { 0 } else { touched.saturating_add(self.growth).saturating_mul(SIZE_WEIGHT) };
        self.base_floor(capacity).saturating_add(weight.min(self.excess)).min(reserve(capacity))
    }

    /// Returns whether even an empty node would deny the demand.
    pub fn exceeds(&self, capacity: u64) -> bool {
        self.untouched.saturating_add(self.floor(capacity)) > capacity
    }

    /// Returns whether large instances of containers beyond their request must be killed for this demand.
    pub fn needs_reclaim(&self, available: u64, capacity: u64) -> bool {
        (self.is_within_request() || self.size <= SMALL_BYTES_MAX)
            && !self.exceeds(capacity)
            && available < self.untouched.saturating_add(self.base_floor(capacity))
    }

    fn base_floor(&self, capacity: u64) -> u64 {
        let eighth = reserve(capacity) / 8;
        match self.size {
            _ if self.is_within_request() => eighth,
            ..=SMALL_BYTES_MAX => 2 * eighth,
            _ => 3 * eighth,
        }
    }
}

fn reserve(capacity: u64) -> u64 {
    (capacity / RESERVE_DIVISOR).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX).min(capacity / 4)
}

/// Inverts the kubelet's formula for `oom_score_adj`. The result is rounded up, by at most 0.2 % of the node's `capacity`.
pub(super) fn request_bytes(oom_score_adj: i64, capacity: u64) -> u64 {
    match oom_score_adj {
        // A Guaranteed or node-critical container is entitled to all that its limit allows.
        ..=-1 => u64::MAX,
        1..BEST_EFFORT_SCORE => capacity.div_ceil(1000) * (BEST_EFFORT_SCORE + 1 - oom_score_adj).unsigned_abs(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    const MIB: u64 = 1 << 20;

    /// A new instance that allocates `mebibytes` at once.
    fn growth(mebibytes: u64, excess: u64) -> Demand {
        let bytes = mebibytes * MIB;
        Demand { growth: bytes, untouched: bytes, size: bytes, excess: excess * MIB, can_wait: true }
    }

    #[test]
    fn floor_rises_with_the_excess_and_the_size_of_the_instance() {
        let floor = |mebibytes, excess| growth(mebibytes, excess).floor(512 * MIB) / MIB;

        assert_eq!([floor(200, 0), floor(1, 1), floor(1, 200), floor(20, 20), floor(200, 200)], [16, 33, 36, 68, 128]);
    }

    #[test]
    fn only_small_demands_and_those_within_the_request_cause_reclaim() {
        let needs_reclaim = |mebibytes, excess| growth(mebibytes, excess).needs_reclaim(20 * MIB, 512 * MIB);

        assert_eq!([needs_reclaim(100, 0), needs_reclaim(1, 1)], [true, true]);
        assert_eq!([needs_reclaim(100, 1), needs_reclaim(700, 0), needs_reclaim(1, 0)], [false; 3]);
    }

    #[test]
    fn request_follows_the_qos_class() {
        assert_eq!([-997, 0, 1000].map(|score| request_bytes(score, 512 * MIB)), [u64::MAX, 0, 0]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(60), ..ProptestConfig::default() })]

        #[test]
        fn burstable_request_is_never_underestimated(capacity in 256 * MIB..1 << 40, millionths in 0..990_000_u64) {
            let request = capacity * millionths / 1_000_000;
            let score = (1000 - (request * 1000 / capacity).cast_signed()).min(999);

            let estimate = request_bytes(score, capacity);

            prop_assert!((request..=request + capacity / 499).contains(&estimate), "{estimate}");
        }
    }
}
