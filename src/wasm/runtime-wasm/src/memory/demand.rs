//! Decides how much of the node's memory an allocation must leave available.
//!
//! The floor rises with a container's usage beyond its request, so a runaway instance stops first and leaves memory to all others.
//! Unused requests are not set aside, because idle Pods would then strand most of the node. On a node of 512 MiB to 4 GiB the floor is:
//!
//! | Container | To start or grow | To resume |
//! |---|---|---|
//! | Within its request | 16 MiB | 0 to 16 MiB |
//! | Beyond its request | 64 to 128 MiB | 0 to 96 MiB |

use crate::Limits;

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
    /// The bytes that are newly allocated. Zero if an instance resumes.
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
        let reserve = (capacity / RESERVE_DIVISOR).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX).min(capacity / 4);
        if self.growth == 0 {
            // An instance whose memory is resident takes nothing from others, so it runs even on a full node.
            let most = if self.is_within_request() { reserve / 8 } else { reserve / 4 * 3 };
            return self.untouched.saturating_mul(SIZE_WEIGHT).min(most);
        }
        if self.is_within_request() {
            return reserve / 8;
        }

        let touched = self.size.saturating_sub(self.untouched);
        let weight = touched.saturating_add(self.growth).saturating_mul(SIZE_WEIGHT);
        reserve / 2 + weight.min(self.excess).min(reserve / 2)
    }

    /// Returns whether even an empty node would deny the demand.
    pub fn exceeds(&self, capacity: u64) -> bool {
        self.untouched.saturating_add(self.floor(capacity)) > capacity
    }
}

/// Inverts the kubelet's formula for `oom_score_adj`. The result is rounded up, by at most 0.2 % of the node's `capacity`.
pub(super) fn request_bytes(limits: &Limits, capacity: u64) -> u64 {
    let oom_score_adj = limits.oom_score_adj;
    match oom_score_adj {
        // The score of a Guaranteed or node-critical container does not depend on its request.
        ..=-1 => limits.memory_bytes.unwrap_or(0),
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

        assert_eq!([floor(200, 0), floor(1, 1), floor(1, 200), floor(20, 20), floor(200, 200)], [16, 65, 68, 84, 128]);
    }

    #[test]
    fn floor_to_resume_follows_the_untouched_memory() {
        let floor = |mebibytes, excess| Demand { growth: 0, ..growth(mebibytes, excess) }.floor(512 * MIB) / MIB;

        assert_eq!([floor(0, 200), floor(2, 200), floor(200, 200), floor(200, 0)], [0, 8, 96, 16]);
    }

    #[test]
    fn request_follows_the_qos_class() {
        let request = |oom_score_adj, memory_bytes| {
            request_bytes(&Limits { memory_bytes, oom_score_adj, ..Limits::default() }, 512 * MIB)
        };

        assert_eq!([-997, 0, 1000].map(|score| request(score, Some(MIB))), [MIB, 0, 0]);
        assert_eq!(request(-997, None), 0);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(60), ..ProptestConfig::default() })]

        #[test]
        fn burstable_request_is_never_underestimated(capacity in 256 * MIB..1 << 40, millionths in 0..990_000_u64) {
            let request = capacity * millionths / 1_000_000;
            let score = (1000 - (request * 1000 / capacity).cast_signed()).min(999);

            let estimate = request_bytes(&Limits { oom_score_adj: score, ..Limits::default() }, capacity);

            prop_assert!((request..=request + capacity / 499).contains(&estimate), "{estimate}");
        }
    }
}
