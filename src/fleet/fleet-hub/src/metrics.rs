//! The gauges of a fleet. Every server computes them from its cache when it is scraped.

use std::{fmt, sync::Arc};

use component_base::metrics::Metrics;
use fleet::{
    progress::{self, Progress, SiteState},
    rollout::Phase,
};
use prometheus_client::{collector::Collector, encoding::DescriptorEncoder, metrics::MetricType};

use crate::cache::Cache;

type Series = Vec<(Vec<(&'static str, String)>, usize)>;

struct FleetCollector(Arc<Cache>);

pub fn register(metrics: &Metrics, cache: Arc<Cache>) {
    metrics.register("coracle_fleet", |registry| registry.register_collector(Box::new(FleetCollector(cache))));
}

impl fmt::Debug for FleetCollector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("FleetCollector")
    }
}

impl Collector for FleetCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let rollouts = self.0.rollouts.borrow().clone().unwrap_or_default();
        let mut states = Series::new();
        let mut problems = Series::new();
        let mut phases = Series::new();

        // No value needs escaping, because the CRD restricts the names of channels.
        for (channel, sites) in self.0.followers() {
            let Some(rollout) = rollouts.get(&channel) else { continue };
            let labels = |name, value: String| vec![("channel", channel.to_string()), (name, value)];
            let sites = Vec::from_iter(sites.iter().map(|site| Progress::in_rollout(site, &channel, &rollout.status)));

            let counts = progress::count(&sites);
            states.extend(
                SiteState::ALL.map(|it| (labels("state", it.to_string()), counts.get(&it).copied().unwrap_or(0))),
            );
            phases.extend(
                Phase::CURRENT.map(|it| (labels("phase", it.to_string()), usize::from(it == rollout.status.phase))),
            );
            for site in sites.into_iter().filter(|site| site.state.is_unhealthy() || site.state == SiteState::Offline) {
                problems.push(([labels("state", site.state.to_string()), vec![("site", site.name)]].concat(), 1));
            }
        }

        for (name, help, series) in [
            ("sites", "The sites of each channel by their state.", states),
            ("site_problem", "1 for each site that is Failed, Degraded or Offline on a channel.", problems),
            ("rollout_phase", "1 for the phase of each channel's rollout, and 0 for the others.", phases),
        ] {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (labels, value) in series {
                family.encode_family(&labels)?.encode_gauge(&i64::try_from(value).unwrap_or(i64::MAX))?;
            }
        }
        Ok(())
    }
}
