//! `/stats/summary`: CPU and memory usage of the node and its Pods.

use std::collections::HashMap;

use component_base::rate::{RateWindow, SAMPLE_INTERVAL};
use cri::{labels, v1};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::handlers::Api;
use crate::{context::Context, node, pod::traits::PodExt, status::seconds};

/// Periodic samples of cumulative CPU time, from which usage rates are derived.
pub struct Usage {
    node: Mutex<RateWindow>,
    /// Per-container samples, for runtimes that report no rate (containerd before 1.7). `None` until first needed.
    containers: Mutex<Option<HashMap<String, RateWindow>>>,
}

impl Usage {
    /// Takes the first node sample at `now`.
    pub fn new(now: Timestamp) -> Self {
        Self { node: Mutex::new(RateWindow::new(nanosecond(now), busy_ns())), containers: Mutex::default() }
    }

    /// Samples periodically until the task is cancelled.
    pub async fn count(&self, context: &Context) {
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            self.node.lock().add(nanosecond(context.config.clock.now()), busy_ns());
            if self.containers.lock().is_none() {
                continue;
            }
            match containers(context).await {
                Ok(stats) => self.sample_containers(&stats, nanosecond(context.config.clock.now())),
                Err(status) => tracing::debug!(%status, "failed to list container stats"),
            }
        }
    }

    /// Adds a sample for each container and drops containers that no longer exist.
    fn sample_containers(&self, stats: &[v1::ContainerStats], now: i64) {
        let mut known = self.containers.lock();
        let mut before = known.take().unwrap_or_default();
        let counted = stats.iter().filter_map(|stats| {
            let used = stats.cpu?.usage_core_nano_seconds?.value;
            let mut counts = before.remove(id(stats)).unwrap_or(RateWindow::new(now, used));
            counts.add(now, used);
            Some((id(stats).to_owned(), counts))
        });
        *known = Some(counted.collect());
    }

    /// Fills in `usage_nano_cores` if the runtime reports only cumulative CPU time.
    fn fill_cpu_rate(&self, stats: &mut v1::ContainerStats, now: i64) {
        let id = id(stats).to_owned();
        let Some(cpu) = stats.cpu.as_mut().filter(|cpu| cpu.usage_nano_cores.is_none()) else { return };
        let Some(used) = cpu.usage_core_nano_seconds else { return };
        let mut known = self.containers.lock();
        let counts = known.get_or_insert_default().entry(id).or_insert(RateWindow::new(now, used.value));
        cpu.usage_nano_cores = counts.rate(now, used.value).map(|value| v1::UInt64Value { value });
    }
}

fn id(stats: &v1::ContainerStats) -> &str {
    stats.attributes.as_ref().map(|attributes| attributes.id.as_str()).unwrap_or_default()
}

async fn containers(context: &Context) -> Result<Vec<v1::ContainerStats>, tonic::Status> {
    let request = v1::ListContainerStatsRequest { filter: None };
    let mut stats = context.cri.runtime.clone().list_container_stats(request).await?.into_inner().stats;
    // containerd also lists exited containers, without usage.
    stats.retain(|stats| stats.cpu.is_some());
    Ok(stats)
}

fn nanosecond(time: Timestamp) -> i64 {
    i64::try_from(time.as_nanosecond()).unwrap_or(i64::MAX)
}

/// Builds the upstream Summary API response.
pub(super) async fn summary(api: &Api) -> Result<Value, tonic::Status> {
    let context = &api.context;
    let all_stats = containers(context).await?;
    let now = context.config.clock.now();
    let mut by_pod: HashMap<String, Vec<v1::ContainerStats>> = HashMap::new();
    for mut stats in all_stats {
        api.usage.fill_cpu_rate(&mut stats, nanosecond(now));
        let uid = stats.attributes.as_ref().and_then(|attributes| attributes.labels.get(labels::POD_UID)).cloned();
        by_pod.entry(uid.unwrap_or_default()).or_default().push(stats);
    }

    let mut rendered = Vec::new();
    for snapshot in api.pods.all() {
        let pod = &snapshot.pod;
        let containers = by_pod.remove(pod.uid()).unwrap_or_default();
        let start = snapshot.status().and_then(|status| status.start_time.clone());
        rendered.push(json!({
            "podRef": {"name": pod.name(), "namespace": pod.namespace(), "uid": pod.uid()},
            "startTime": start,
            "cpu": sum(now, &containers, cpu),
            "memory": sum(now, &containers, memory),
            "containers": containers.iter().map(|stats| {
                let record = snapshot.observed.containers.iter().find(|container| container.id == id(stats));
                json!({
                    "name": record.map(|record| record.name.clone()),
                    "startTime": record.and_then(|record| seconds(record.started_at)),
                    "cpu": with_time(now, cpu(stats)),
                    "memory": with_time(now, memory(stats)),
                })
            }).collect::<Vec<_>>(),
        }));
    }

    Ok(json!({"node": node(api, now), "pods": rendered}))
}

type Fields = Vec<(&'static str, u64)>;

fn cpu(stats: &v1::ContainerStats) -> Fields {
    let cpu = stats.cpu.unwrap_or_default();
    let fields = [("usageNanoCores", cpu.usage_nano_cores), ("usageCoreNanoSeconds", cpu.usage_core_nano_seconds)];
    present(fields)
}

fn memory(stats: &v1::ContainerStats) -> Fields {
    let memory = stats.memory.unwrap_or_default();
    present([
        ("usageBytes", memory.usage_bytes),
        ("workingSetBytes", memory.working_set_bytes),
        ("rssBytes", memory.rss_bytes),
    ])
}

fn present<const N: usize>(fields: [(&'static str, Option<v1::UInt64Value>); N]) -> Fields {
    fields.into_iter().filter_map(|(name, value)| Some((name, value?.value))).collect()
}

fn with_time(now: Timestamp, fields: Fields) -> Value {
    let mut rendered = json!({"time": now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()});
    for (name, value) in fields {
        rendered[name] = json!(value);
    }
    rendered
}

fn sum(now: Timestamp, containers: &[v1::ContainerStats], of: fn(&v1::ContainerStats) -> Fields) -> Value {
    let mut total: Fields = Vec::new();
    for (name, value) in containers.iter().flat_map(of) {
        match total.iter_mut().find(|(known, _)| *known == name) {
            Some((_, sum)) => *sum += value,
            None => total.push((name, value)),
        }
    }
    with_time(now, total)
}

fn node(api: &Api, now: Timestamp) -> Value {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let bytes = |name: &str| node::meminfo(&meminfo, name).unwrap_or(0);
    let available = bytes("MemAvailable");
    let used = bytes("MemTotal").saturating_sub(available);
    let busy = busy_ns();
    let rate = api.usage.node.lock().rate(nanosecond(now), busy);
    let cpu = rate.map(|rate| ("usageNanoCores", rate)).into_iter().chain([("usageCoreNanoSeconds", busy)]).collect();
    let memory = vec![("availableBytes", available), ("usageBytes", used), ("workingSetBytes", used)];
    json!({
        "nodeName": api.context.config.node_name,
        "cpu": with_time(now, cpu),
        "memory": with_time(now, memory),
    })
}

/// Returns the total busy time of all CPUs since boot, in nanoseconds.
fn busy_ns() -> u64 {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    // The fields are in 10 ms jiffies. Skip idle and iowait, and the guest times, which user and nice already include.
    let jiffies = stat.lines().next().unwrap_or_default().split_whitespace().skip(1).enumerate();
    let busy = jiffies.filter(|(index, _)| ![3, 4, 8, 9].contains(index));
    busy.filter_map(|(_, text)| text.parse::<u64>().ok()).sum::<u64>().saturating_mul(10_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn used(id: &str, nanoseconds: u64) -> v1::ContainerStats {
        let value = |value| Some(v1::UInt64Value { value });
        v1::ContainerStats {
            attributes: Some(v1::ContainerAttributes { id: id.to_owned(), ..Default::default() }),
            cpu: Some(v1::CpuUsage { usage_core_nano_seconds: value(nanoseconds), ..Default::default() }),
            ..Default::default()
        }
    }

    #[test]
    fn cpu_rate_is_derived_from_cumulative_usage() {
        const SECOND: i64 = 1_000_000_000;
        let usage = Usage::new(Timestamp::UNIX_EPOCH);
        let rate = |nanoseconds, at| {
            let mut stats = used("c", nanoseconds);
            usage.fill_cpu_rate(&mut stats, at);
            stats.cpu.and_then(|cpu| cpu.usage_nano_cores).map(|rate| rate.value)
        };
        assert_eq!(rate(5, 0), None, "no earlier sample");
        assert_eq!(rate(25, 2 * SECOND), Some(10));

        usage.sample_containers(&[used("c", 105)], 10 * SECOND);
        usage.sample_containers(&[used("c", 105)], 20 * SECOND);
        assert_eq!(rate(115, 21 * SECOND), Some(0), "10 in 11 seconds");
        usage.sample_containers(&[], 30 * SECOND);
        assert_eq!(rate(200, 31 * SECOND), None, "the samples of a removed container are dropped");
    }
}
