//! What the guard of a store has seen, for metrics.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use component_base::metrics::Metrics;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{counter::ConstCounter, gauge::ConstGauge},
};
use storage::{AlarmKind, Alarms};
use tokio::sync::{Notify, watch};

use crate::RaftStore;

/// What it counts; clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Seen(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    comparisons: AtomicU64,
    scrubs: AtomicU64,
    scrubbed_bytes: AtomicU64,
    /// Told when the disk had better be read before its time.
    suspected: Notify,
}

impl Seen {
    /// The copies were compared once more.
    pub(super) fn compared(&self) {
        self.0.comparisons.fetch_add(1, Ordering::Relaxed);
    }

    /// So many bytes of the disk were found to be as they were written.
    pub(super) fn scrubbed(&self, bytes: u64) {
        self.0.scrubs.fetch_add(1, Ordering::Relaxed);
        self.0.scrubbed_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Another server finds something wrong with what this one holds, or sends: the disk is read soon.
    pub(crate) fn suspect(&self) {
        self.0.suspected.notify_one();
    }

    /// Returns when that was said.
    pub(super) async fn suspected(&self) {
        self.0.suspected.notified().await;
    }

    /// How often the copies were compared.
    #[cfg(test)]
    pub(crate) fn comparisons(&self) -> u64 {
        self.0.comparisons.load(Ordering::Relaxed)
    }

    /// How often the disk was read through without finding damage, since the start.
    pub(crate) fn scrubs(&self) -> u64 {
        self.0.scrubs.load(Ordering::Relaxed)
    }
}

/// The metrics of a store, read when somebody asks. They do not keep it open.
#[derive(Debug)]
struct Collected {
    service: watch::Receiver<Option<Arc<str>>>,
    bytes: watch::Receiver<u64>,
    alarms: watch::Receiver<Alarms>,
    counts: Arc<Counts>,
}

impl Collector for Collected {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        let alarms = self.alarms.borrow().clone();
        let raised = |kind| signed(alarms.iter().filter(|alarm| alarm.kind == kind).count() as u64);
        let gauges = [
            (
                "in_service",
                "Whether this server's copy of the store is right, and it serves",
                i64::from(self.service.borrow().is_none()),
            ),
            ("bytes", "How many bytes the versions of keys take, uncompressed", signed(*self.bytes.borrow())),
            ("alarms_nospace", "How many servers have no room", raised(AlarmKind::NoSpace)),
            ("alarms_corrupt", "How many servers' copies are wrong", raised(AlarmKind::Corrupt)),
        ];
        for (name, help, value) in gauges {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        let counts = &self.counts;
        let counters = [
            ("comparisons", "How often this server compared its copy with the others'", &counts.comparisons),
            ("scrubs", "How often the disk was read through and held what was written", &counts.scrubs),
            ("scrubbed_bytes", "How many bytes of the disk held what was written", &counts.scrubbed_bytes),
        ];
        for (name, help, count) in counters {
            let counter = ConstCounter::new(count.load(Ordering::Relaxed));
            counter.encode(encoder.encode_descriptor(name, help, None, counter.metric_type())?)?;
        }
        Ok(())
    }
}

impl RaftStore {
    /// Shows what this store is like among `metrics`, below `coracle_store`.
    pub fn register(&self, metrics: &Metrics) {
        let collected = Collected {
            service: self.local.service.changes(),
            bytes: self.keyspace.bytes(),
            alarms: self.keyspace.alarm_changes(),
            counts: self.local.seen.0.clone(),
        };
        metrics.register("coracle_store", |registry| registry.register_collector(Box::new(collected)));
    }
}
