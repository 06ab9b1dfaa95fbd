//! A stand-in for the `base2histogram` crate, which openraft uses for batch size statistics. Each histogram takes 2 KB.
//!
//! On first use, the published crate builds lookup tables for sixteen resolutions. They keep 25 MB resident, a sixth of
//! the memory budget of an idle cluster, although openraft only uses the smallest. This crate computes the bucket
//! instead and implements only the API that openraft calls. Remove it once the published crate builds its tables on
//! demand.

#![forbid(unsafe_code)]

use std::{fmt, marker::PhantomData};

/// Buckets per power of two. Each value below this has its own bucket.
const STEPS: usize = 4;
const STEP_BITS: u32 = STEPS.trailing_zeros();
const BUCKETS: usize = STEPS + (u64::BITS - STEP_BITS) as usize * STEPS;

/// A histogram with logarithmic buckets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    counts: Vec<u64>,
    samples: u64,
    marker: PhantomData<T>,
}

/// Percentiles of a histogram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PercentileStats {
    /// The number of recorded values.
    pub samples: u64,
    /// The 0.1th percentile.
    pub p0_1: u64,
    /// The 1st percentile.
    pub p1: u64,
    /// The 5th percentile.
    pub p5: u64,
    /// The 10th percentile.
    pub p10: u64,
    /// The median.
    pub p50: u64,
    /// The 90th percentile.
    pub p90: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The 99.9th percentile.
    pub p99_9: u64,
}

/// A text rendering of several named histograms.
#[derive(Debug, Clone, Default)]
pub struct AsciiChart {
    series: Vec<(String, Histogram)>,
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    pub fn new() -> Self {
        Self { counts: vec![0; BUCKETS], samples: 0, marker: PhantomData }
    }

    /// Records a value.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records a value `count` times.
    pub fn record_n(&mut self, value: u64, count: u64) {
        self.counts[bucket(value)] += count;
        self.samples += count;
    }

    /// Returns the percentiles, each rounded down to the lower bound of its bucket.
    pub fn percentile_stats(&self) -> PercentileStats {
        let at = |per_mille: u64| {
            let rank = (u128::from(self.samples) * u128::from(per_mille)).div_ceil(1000).max(1);
            let mut seen = 0_u128;
            let found = self.counts.iter().position(|count| {
                seen += u128::from(*count);
                seen >= rank
            });
            found.map_or(0, lower_bound)
        };

        PercentileStats {
            samples: self.samples,
            p0_1: at(1),
            p1: at(10),
            p5: at(50),
            p10: at(100),
            p50: at(500),
            p90: at(900),
            p99: at(990),
            p99_9: at(999),
        }
    }
}

/// Computes a value's bucket from its power of two and the bits after the leading one.
fn bucket(value: u64) -> usize {
    let Some(power) = value.checked_ilog2().filter(|power| *power >= STEP_BITS) else {
        return value as usize;
    };
    let above = (power - STEP_BITS) as usize;
    STEPS + above * STEPS + ((value >> above) as usize & (STEPS - 1))
}

/// Returns the smallest value in a bucket.
fn lower_bound(bucket: usize) -> u64 {
    let Some(above) = bucket.checked_sub(STEPS) else {
        return bucket as u64;
    };
    ((STEPS + above % STEPS) as u64) << (above / STEPS)
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { samples, p0_1, p1, p5, p10, p50, p90, p99, p99_9 } = self;
        write!(formatter, "{samples} values, 0.1 %: {p0_1}, 1 %: {p1}, 5 %: {p5}, 10 %: {p10}, ")?;
        write!(formatter, "50 %: {p50}, 90 %: {p90}, 99 %: {p99}, 99.9 %: {p99_9}")
    }
}

impl AsciiChart {
    /// Creates an empty chart.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a histogram.
    pub fn add(mut self, name: impl Into<String>, histogram: Histogram) -> Self {
        self.series.push((name.into(), histogram));
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.series
            .iter()
            .try_for_each(|(name, histogram)| writeln!(formatter, "{name}: {}", histogram.percentile_stats()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_cover_all_values_without_gaps() {
        assert_eq!(bucket(u64::MAX), BUCKETS - 1);
        for value in (0..70).chain((0..64).flat_map(|power| [1 << power, (1_u64 << power) + 1, u64::MAX >> power])) {
            let at = bucket(value);
            assert!(lower_bound(at) <= value && value - lower_bound(at) <= value / STEPS as u64, "{value}");
            assert!(at + 1 == BUCKETS || value < lower_bound(at + 1), "{value}");
        }
    }

    #[test]
    fn percentiles_match_recorded_values() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!(histogram.percentile_stats(), PercentileStats::default());
        (0..1000).for_each(|n| histogram.record(u64::from(n >= 900)));
        let stats = histogram.percentile_stats();
        assert_eq!((stats.samples, stats.p50, stats.p90, stats.p99), (1000, 0, 0, 1));
    }
}
