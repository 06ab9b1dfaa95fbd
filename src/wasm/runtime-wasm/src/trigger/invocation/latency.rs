//! A histogram of request latencies that allocates nothing until the first request.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize};

/// The inclusive upper bounds of the buckets in microseconds. One more bucket has no bound.
const BOUNDS_US: [u64; 18] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000, 60_000_000,
];

/// A cumulative histogram bucket, as in Prometheus.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencyBucket {
    /// The inclusive upper bound, or `None` for the last bucket.
    pub bound: Option<Duration>,
    /// The number of requests that took at most `bound`.
    pub count: u64,
}

#[derive(Default)]
pub(crate) struct LatencyHistogram(OnceLock<Box<[AtomicU64; BOUNDS_US.len() + 1]>>);

impl LatencyHistogram {
    pub fn observe(&self, latency: Duration) {
        let bucket = BOUNDS_US.partition_point(|bound| Duration::from_micros(*bound) < latency);
        self.0.get_or_init(Box::default)[bucket].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns no buckets before the first observation.
    pub fn buckets(&self) -> Vec<LatencyBucket> {
        let Some(counts) = self.0.get() else { return Vec::new() };
        let mut count = 0;
        let buckets = counts.iter().enumerate().map(|(index, in_bucket)| {
            count += in_bucket.load(Ordering::Relaxed);
            LatencyBucket { bound: BOUNDS_US.get(index).copied().map(Duration::from_micros), count }
        });
        buckets.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bucket_counts_the_latencies_up_to_its_bound() {
        let histogram = LatencyHistogram::default();
        assert!(histogram.buckets().is_empty());

        let edges = BOUNDS_US.into_iter().flat_map(|bound| [bound - 1, bound, bound + 1]).map(Duration::from_micros);
        let latencies: Vec<_> = edges.chain([Duration::ZERO, Duration::MAX]).collect();
        latencies.iter().for_each(|latency| histogram.observe(*latency));

        let buckets = histogram.buckets();
        assert_eq!(buckets.last(), Some(&LatencyBucket { bound: None, count: latencies.len() as u64 }));
        for LatencyBucket { bound, count } in buckets {
            let within = latencies.iter().filter(|latency| bound.is_none_or(|bound| **latency <= bound));
            assert_eq!(count, within.count() as u64, "{bound:?}");
        }
    }
}
