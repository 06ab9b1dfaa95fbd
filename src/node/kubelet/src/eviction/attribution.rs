//! Decides which Pods have caused disk pressure.
//!
//! The upstream kubelet evicts Pods until the pressure ends. If a persistent volume or a process outside the cluster
//! holds the space, that evicts every Pod and frees nothing. Here a Pod is evicted only if its own usage has grown
//! since a baseline, and Pods account for most of the space that was consumed since then.
//!
//! All quantities are either bytes or inodes.

/// Growth below both the capacity divided by this and [`MAX_NEGLIGIBLE`] never makes a Pod a writer.
const NEGLIGIBLE_DIVISOR: i64 = 100;
const MAX_NEGLIGIBLE: i64 = 16 << 20;
/// A baseline is outdated, and a writer under pressure is stopped, once the free space has changed by this fraction.
const CHANGE_DIVISOR: i64 = 4;

/// One filesystem, now and at its baseline.
#[derive(Debug, Clone, Copy)]
pub struct Change {
    pub capacity: i64,
    /// The eviction threshold.
    pub threshold: i64,
    pub available_at_baseline: i64,
    pub available: i64,
}

impl Change {
    /// Returns the largest change that is noise.
    pub fn negligible(self) -> i64 {
        (self.capacity / NEGLIGIBLE_DIVISOR).min(MAX_NEGLIGIBLE)
    }

    fn consumed(self) -> i64 {
        self.available_at_baseline.saturating_sub(self.available)
    }

    /// Returns the growth that makes a Pod a writer. Under lasting pressure, Pods may use part of the remaining space.
    fn min_growth(self) -> i64 {
        let was_low = self.available_at_baseline < self.threshold;
        let allowance = if was_low { self.available_at_baseline / CHANGE_DIVISOR } else { 0 };
        allowance.max(self.negligible()).max(1)
    }

    /// Returns whether measuring the Pods could find a writer. On a full disk the free space proves nothing, because a
    /// writer consumes whatever the store releases.
    pub fn may_have_writer(self) -> bool {
        self.consumed() >= self.min_growth() || self.available <= self.negligible()
    }

    /// Returns whether a new baseline should be taken on a filesystem that is not under pressure. There is none close
    /// to the threshold, so that even a slow writer has grown measurably when it crosses it.
    pub fn is_baseline_outdated(self) -> bool {
        let headroom = self.available.saturating_sub(self.threshold);
        let has_changed = self.consumed().saturating_abs() > (headroom / CHANGE_DIVISOR).max(self.negligible());
        has_changed && (headroom > 2 * self.negligible() || self.consumed() < 0)
    }

    /// Returns whether something other than Pods, with this `growth` each, has consumed most of the space.
    pub fn is_external(self, growth: &[i64]) -> bool {
        let total = growth.iter().fold(0_i64, |total, growth| total.saturating_add(*growth.max(&0)));
        self.consumed() > self.negligible() && total < self.consumed() / 2
    }

    /// Returns the indexes of the Pods that may be evicted: those that have grown at least half as much as any other.
    pub fn writers(self, growth: &[i64]) -> Vec<usize> {
        if self.is_external(growth) {
            return Vec::new();
        }
        let largest = growth.iter().copied().max().unwrap_or(0);
        let min_growth = self.min_growth().max(largest / 2);
        (0..growth.len()).filter(|index| growth[*index] >= min_growth).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: i64 = 1 << 20;

    /// A disk of 1000 MiB with a threshold of 50 MiB.
    fn change(before_mib: i64, now_mib: i64) -> Change {
        Change {
            capacity: 1000 * MIB,
            threshold: 50 * MIB,
            available_at_baseline: before_mib * MIB,
            available: now_mib * MIB,
        }
    }

    #[test]
    fn pod_that_consumed_the_space_is_the_only_writer() {
        assert_eq!(change(500, 0).writers(&[60 * MIB, 440 * MIB, 4096]), [1]);
    }

    #[test]
    fn pods_that_fill_the_disk_together_are_all_writers() {
        assert_eq!(change(500, 0).writers(&[100 * MIB; 5]), [0, 1, 2, 3, 4]);
    }

    #[test]
    fn no_pod_is_a_writer_if_another_process_fills_the_disk() {
        assert_eq!(change(500, 0).writers(&[100 * MIB, 0]), [0; 0]);
    }

    #[test]
    fn lasting_pressure_allows_small_writes() {
        assert!(!change(48, 40).may_have_writer());
        assert_eq!(change(48, 40).writers(&[8 * MIB]), [0; 0]);
        assert_eq!(change(48, 30).writers(&[18 * MIB]), [0]);
    }

    #[test]
    fn pod_that_consumes_the_stores_ballast_is_a_writer() {
        assert!(change(0, 0).may_have_writer());
        assert_eq!(change(0, 0).writers(&[4096, 12 * MIB]), [1]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn steady_writer_is_found_when_it_crosses_the_threshold(start in 61..1000_i64, step in MIB / 4..400 * MIB) {
            let mut disk = change(start, start);
            while disk.available >= disk.threshold {
                if disk.is_baseline_outdated() {
                    disk.available_at_baseline = disk.available;
                }
                disk.available = (disk.available - step).max(0);
            }

            prop_assert!(disk.may_have_writer());
            prop_assert_eq!(disk.writers(&[MIB, disk.consumed()]), [1]);
        }

        #[test]
        fn pod_that_has_not_grown_is_never_a_writer(before in 0..1000_i64, now in 0..50_i64, other in any::<i64>()) {
            prop_assert!(!change(before, now).writers(&[MIB, other]).contains(&0));
        }
    }
}
