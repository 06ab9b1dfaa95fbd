//! The guest store's Prometheus metrics, collected at scrape time. There are none until it exists.

use std::fmt;

use component_base::metrics::Metrics;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::gauge::ConstGauge,
};
use storage::Store;
use tokio::sync::watch;

use crate::State;

pub(crate) fn register(metrics: &Metrics, state: watch::Receiver<State>) {
    metrics.register("coracle_guest_store", |registry| registry.register_collector(Box::new(StateCollector(state))));
}

struct StateCollector(watch::Receiver<State>);

impl fmt::Debug for StateCollector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("StateCollector")
    }
}

impl Collector for StateCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let state = self.0.borrow().clone();
        if matches!(state, State::Closed) {
            return Ok(());
        }

        let mut gauge = |name, help, value: u64| {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)
        };
        let is_serving = matches!(&state, State::Serving(services) if services.store.check_serving().is_ok());
        gauge("in_service", "Whether this server's replica is usable and has a quorum", is_serving.into())?;

        let Some(store) = state.store() else { return Ok(()) };
        let voters = store.members().iter().filter(|member| member.voter).count();
        gauge("voters", "Servers that count towards the quorum", voters as u64)?;
        gauge("is_leader", "Whether this server is the leader", store.leadership().borrow().is_some().into())?;
        gauge("bytes", "Size of all key versions in bytes", *store.keyspace().size_changes().borrow())
    }
}
