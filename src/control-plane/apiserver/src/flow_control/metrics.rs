//! The `apiserver_flowcontrol_*` metrics.

use std::{fmt, sync::Arc};

use component_base::metrics::request_histogram;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::Counter, gauge::Gauge, histogram::Histogram},
};

use super::{FlowControl, config::Level, dispatcher::Rejection};

/// The statistics of one FlowSchema.
#[derive(Debug)]
pub struct FlowStats {
    pub dispatched: Counter,
    /// Indexed by [`Rejection`].
    rejected: [Counter; 3],
    pub queued: Gauge,
    pub executing: Gauge,
    pub seats: Gauge,
    pub waits: Histogram,
    pub executions: Histogram,
}

impl Default for FlowStats {
    fn default() -> Self {
        Self {
            dispatched: Counter::default(),
            rejected: Default::default(),
            queued: Gauge::default(),
            executing: Gauge::default(),
            seats: Gauge::default(),
            waits: request_histogram(),
            executions: request_histogram(),
        }
    }
}

impl FlowStats {
    pub fn count_rejection(&self, rejection: Rejection) {
        self.rejected[rejection as usize].inc();
    }
}

/// The name, help, additional label and value of a series.
type Series = (&'static str, &'static str, Option<(&'static str, &'static str)>, fn(&FlowStats) -> &dyn EncodeMetric);

/// Series with the same name are adjacent.
const SCHEMA_SERIES: [Series; 9] = [
    ("dispatched_requests", "Requests that got seats.", None, |stats| &stats.dispatched),
    ("rejected_requests", "Requests that got 429.", Some(("reason", "concurrency-limit")), |stats| &stats.rejected[0]),
    ("rejected_requests", "", Some(("reason", "queue-full")), |stats| &stats.rejected[1]),
    ("rejected_requests", "", Some(("reason", "time-out")), |stats| &stats.rejected[2]),
    ("current_inqueue_requests", "Requests that wait for seats.", None, |stats| &stats.queued),
    ("current_executing_requests", "Requests that occupy seats.", None, |stats| &stats.executing),
    ("current_executing_seats", "Occupied seats.", None, |stats| &stats.seats),
    ("request_wait_duration_seconds", "Time in a queue.", Some(("execute", "true")), |stats| &stats.waits),
    ("request_execution_seconds", "Time for which seats were occupied.", None, |stats| &stats.executions),
];

/// Encodes the series of the current configuration, so that those of deleted objects disappear.
#[derive(Debug)]
pub struct FlowCollector(pub Arc<FlowControl>);

impl Collector for FlowCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let config = self.0.config.load_full();
        let used: Vec<_> = config.schemas.iter().filter(|schema| is_used(&schema.stats)).collect();
        for series in SCHEMA_SERIES.chunk_by(|a, b| a.0 == b.0) {
            let (name, help, _, select) = series[0];
            let Some(first) = used.first() else { break };
            let mut family = encoder.encode_descriptor(name, help, None, select(&first.stats).metric_type())?;
            for schema in &used {
                for (_, _, extra, select) in series {
                    let mut labels =
                        vec![("flow_schema", schema.name.as_str()), ("priority_level", &schema.level.name)];
                    labels.extend(extra);
                    select(&schema.stats).encode(family.encode_family(&labels)?)?;
                }
            }
        }

        let mut limit = |name, help, seats: &dyn Fn(&Level) -> u32| {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            config.levels.iter().try_for_each(|level| {
                family.encode_family(&[("priority_level", level.name.as_str())])?.encode_gauge(&i64::from(seats(level)))
            })
        };
        limit("nominal_limit_seats", "Seats that a level can always use.", &|level| level.limits.nominal)?;
        limit("lower_limit_seats", "Seats that a level never lends.", &|level| {
            level.limits.nominal.saturating_sub(level.limits.lendable)
        })?;
        limit("current_limit_seats", "Seats that a level could use now, with borrowing.", &|level| {
            self.0.dispatcher.lock().current_limit(level.id)
        })
    }
}

fn is_used(stats: &FlowStats) -> bool {
    stats.queued.get() > 0 || stats.rejected.iter().chain([&stats.dispatched]).any(|counter| counter.get() > 0)
}
