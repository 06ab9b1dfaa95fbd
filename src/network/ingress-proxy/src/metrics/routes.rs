//! Request metrics by route.
//!
//! The compiled routes of one API object own its series. A new routing table is compiled while the old one exists, so the values
//! carry over, and they disappear with the object's last route.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, NoLabelSet},
    metrics::MetricType,
};

use super::{STATUS_CLASSES, status_class};
use crate::Shared;

/// The upper bounds of the duration histogram. The last one stands for infinity.
const BUCKET_MILLIS: [u64; 13] = [1, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 10_000, 60_000, u64::MAX];

/// Records the requests of a route, without a lock or an allocation.
#[derive(Clone)]
pub struct Observer(Option<Arc<Series>>);

/// Renders the series of all routes.
#[derive(Debug, Clone, Default)]
pub struct RouteCollector(Arc<Mutex<BTreeMap<String, Weak<Series>>>>);

/// prometheus-client's histogram takes a lock for each observation.
struct Series {
    owner: String,
    collector: RouteCollector,
    requests: [AtomicU64; STATUS_CLASSES.len()],
    /// Not cumulative.
    buckets: [AtomicU64; BUCKET_MILLIS.len()],
    total_micros: AtomicU64,
    response_bytes: AtomicU64,
}

impl Observer {
    /// Records nothing unless `owner` is `KIND/NAMESPACE/NAME`. An older controller publishes no owner.
    pub fn new(shared: &Shared, owner: &str) -> Self {
        Self((owner.split('/').count() == 3).then(|| shared.metrics.routes.series(owner)))
    }

    pub fn owner(&self) -> Option<&str> {
        self.0.as_ref().map(|series| series.owner.as_str())
    }

    pub fn observe(&self, status: u16, duration: Duration, response_bytes: u64) {
        let Some(series) = &self.0 else { return };
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = BUCKET_MILLIS.partition_point(|bound| *bound < micros.div_ceil(1000));

        series.requests[status_class(status)].fetch_add(1, Relaxed);
        series.buckets[bucket].fetch_add(1, Relaxed);
        series.total_micros.fetch_add(micros, Relaxed);
        series.response_bytes.fetch_add(response_bytes, Relaxed);
    }
}

impl RouteCollector {
    fn series(&self, owner: &str) -> Arc<Series> {
        let mut by_owner = self.0.lock();
        by_owner.get(owner).and_then(Weak::upgrade).unwrap_or_else(|| {
            let series = Arc::new(Series {
                owner: owner.to_owned(),
                collector: self.clone(),
                requests: Default::default(),
                buckets: Default::default(),
                total_micros: AtomicU64::new(0),
                response_bytes: AtomicU64::new(0),
            });
            by_owner.insert(owner.to_owned(), Arc::downgrade(&series));
            series
        })
    }
}

impl Series {
    fn labels(&self) -> [(&'static str, &str); 3] {
        let mut parts = self.owner.split('/');
        ["kind", "namespace", "name"].map(|label| (label, parts.next().unwrap_or_default()))
    }
}

impl Drop for Series {
    fn drop(&mut self) {
        let mut by_owner = self.collector.0.lock();
        // The owner may already have a new series.
        if by_owner.get(&self.owner).is_some_and(|series| series.strong_count() == 0) {
            by_owner.remove(&self.owner);
        }
    }
}

impl Collector for RouteCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        // Dropping a series takes the lock, so they are filtered after it is released.
        let mut all: Vec<_> = self.0.lock().values().filter_map(Weak::upgrade).collect();
        // Most routes of a large cluster get no request on this node.
        all.retain(|series| series.requests.iter().any(|count| count.load(Relaxed) > 0));

        let help = "Completed requests by route and status class";
        let mut family = encoder.encode_descriptor("route_requests", help, None, MetricType::Counter)?;
        for series in &all {
            let [kind, namespace, name] = series.labels();
            for (class, count) in STATUS_CLASSES.into_iter().zip(&series.requests) {
                let labels = [kind, namespace, name, ("code", class)];
                family.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&count.load(Relaxed), None)?;
            }
        }

        let help = "Time from the head of a request to the end of its response";
        let mut family =
            encoder.encode_descriptor("route_request_duration_seconds", help, None, MetricType::Histogram)?;
        for series in &all {
            let seconds =
                |millis| if millis == u64::MAX { f64::INFINITY } else { Duration::from_millis(millis).as_secs_f64() };
            let counts = series.buckets.iter().map(|count| count.load(Relaxed));
            let buckets: Vec<_> = BUCKET_MILLIS.into_iter().map(seconds).zip(counts).collect();
            let count = buckets.iter().map(|(_, count)| count).sum();
            let sum = Duration::from_micros(series.total_micros.load(Relaxed)).as_secs_f64();
            family.encode_family(&series.labels())?.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }

        let help = "Bytes of response bodies by route";
        let mut family = encoder.encode_descriptor("route_response_bytes", help, None, MetricType::Counter)?;
        for series in &all {
            let bytes = series.response_bytes.load(Relaxed);
            family.encode_family(&series.labels())?.encode_counter::<NoLabelSet, _, u64>(&bytes, None)?;
        }
        Ok(())
    }
}
