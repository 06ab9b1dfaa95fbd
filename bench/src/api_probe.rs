//! Samples the latency of API reads and writes, at a rate that does not load the cluster.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api,
    api::{ObjectMeta, PostParams},
};

use crate::{
    cluster::Cluster,
    error::BenchError,
    report::{Report, p99},
};

const NAME: &str = "probe";
const PAUSE: Duration = Duration::from_millis(2);

/// A client that alternately gets and updates one ConfigMap.
pub struct ApiProbe(Api<ConfigMap>);

/// Latency samples of API requests.
#[derive(Default)]
pub struct Samples {
    updates: Vec<Duration>,
    gets: Vec<Duration>,
}

impl ApiProbe {
    /// Creates the ConfigMap, so a cluster can have only one probe.
    pub async fn create(cluster: &Cluster) -> Result<Self, BenchError> {
        let api = cluster.api::<ConfigMap>();
        let metadata = ObjectMeta { name: Some(NAME.to_owned()), ..ObjectMeta::default() };
        api.create(&PostParams::default(), &ConfigMap { metadata, ..ConfigMap::default() }).await?;
        Ok(Self(api))
    }

    /// Adds to `samples` for `duration`.
    pub async fn sample(&self, duration: Duration, samples: &mut Samples) -> Result<(), BenchError> {
        let started = Instant::now();
        while started.elapsed() < duration {
            let before = Instant::now();
            let mut object = self.0.get(NAME).await?;
            samples.gets.push(before.elapsed());
            tokio::time::sleep(PAUSE).await;

            // An update without a change would not reach the store.
            let version = object.metadata.resource_version.clone();
            object.data = version.map(|version| [("previous".to_owned(), version)].into());
            let before = Instant::now();
            self.0.replace(NAME, &PostParams::default(), &object).await?;
            samples.updates.push(before.elapsed());
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }
}

impl Samples {
    /// Records the latencies as those of a cluster without load.
    pub fn record_quiet(&self, report: &mut Report, name: &str) {
        for (verb, times) in self.by_verb() {
            report.record_latencies(format!("{name}: API {verb}, quiet"), times);
        }
    }

    /// Records the latencies, and the ratio of their p99 to that of `quiet`.
    pub fn record_loaded(&self, report: &mut Report, name: &str, quiet: &Self) {
        for ((verb, loaded), (_, quiet)) in self.by_verb().into_iter().zip(quiet.by_verb()) {
            report.record_latencies(format!("{name}: API {verb}, loaded"), loaded);
            report.record(format!("{name}: API {verb}, ratio of p99"), "", p99(loaded) / p99(quiet));
        }
    }

    fn by_verb(&self) -> [(&'static str, &[Duration]); 2] {
        [("update", &self.updates), ("get", &self.gets)]
    }
}
