//! `/stats/summary`: CPU, memory and volume usage of the node and its Pods.

use std::collections::HashMap;

use component_base::rate::{RateWindow, SAMPLE_INTERVAL};
use cri::{labels, v1};
use futures::{StreamExt, TryStreamExt, stream};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kubelet_base::{pod::PodExt, volume_source};
use parking_lot::Mutex;

use super::{
    handlers::Api,
    pod_filter::PodFilter,
    summary::{
        ContainerStats, Cpu, Memory, NodeStats, PodReference, PodStats, PvcReference, ResourceUsage, Summary,
        VolumeStats,
    },
    traffic::RequestMeters,
};
use crate::{context::Context, pod::worker::Snapshot, status::seconds};

/// Concurrent CRI calls for the stats of single Pods.
const CRI_CONCURRENCY: usize = 16;

/// Periodic samples of cumulative CPU time, from which usage rates are derived.
pub struct Usage {
    node: Mutex<RateWindow>,
    /// Per-container samples, for runtimes that report no rate (containerd before 1.7). `None` until first needed.
    containers: Mutex<Option<HashMap<String, RateWindow>>>,
    pub(super) requests: RequestMeters,
}

impl Usage {
    /// Takes the first node sample at `now`.
    pub fn new(now: Timestamp) -> Self {
        Self {
            node: Mutex::new(RateWindow::new(nanosecond(now), busy_ns())),
            containers: Mutex::default(),
            requests: RequestMeters::default(),
        }
    }

    /// Samples periodically until the task is cancelled.
    pub async fn count(&self, context: &Context) {
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            self.node.lock().add(nanosecond(context.config.clock.now()), busy_ns());
            self.requests.expire();
            if self.containers.lock().is_none() {
                continue;
            }
            match containers(context, None).await {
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

async fn containers(context: &Context, pod_uid: Option<&str>) -> Result<Vec<v1::ContainerStats>, tonic::Status> {
    let selector = pod_uid.map(|uid| [(labels::POD_UID.to_owned(), uid.to_owned())].into());
    let filter = selector.map(|label_selector| v1::ContainerStatsFilter { label_selector, ..Default::default() });
    let request = v1::ListContainerStatsRequest { filter };
    let mut stats = context.cri.runtime.clone().list_container_stats(request).await?.into_inner().stats;
    // containerd also lists exited containers, without usage.
    stats.retain(|stats| stats.cpu.is_some());
    Ok(stats)
}

fn nanosecond(time: Timestamp) -> i64 {
    i64::try_from(time.as_nanosecond()).unwrap_or(i64::MAX)
}

/// Builds the Summary API response for the node and the selected Pods.
pub(super) async fn summary(api: &Api, filter: &PodFilter) -> Result<Summary, tonic::Status> {
    let context = &api.context;
    let all_stats = match filter.uids() {
        Some(uids) => {
            let calls: Vec<_> = uids.into_iter().map(|uid| containers(context, Some(uid))).collect();
            stream::iter(calls).buffer_unordered(CRI_CONCURRENCY).try_concat().await?
        }
        None => containers(context, None).await?,
    };

    let now = context.config.clock.now();
    let mut by_pod: HashMap<String, Vec<v1::ContainerStats>> = HashMap::new();
    for mut stats in all_stats {
        api.usage.fill_cpu_rate(&mut stats, nanosecond(now));
        let uid = stats.attributes.as_mut().and_then(|attributes| attributes.labels.remove(labels::POD_UID));
        by_pod.entry(uid.unwrap_or_default()).or_default().push(stats);
    }

    let time = Time(Timestamp::from_second(now.as_second()).unwrap_or(now));
    let pods = filter.select(&api.pods);
    let pods =
        pods.iter().map(|pod| pod_stats(pod, &by_pod.remove(pod.pod.uid()).unwrap_or_default(), &time)).collect();
    Ok(Summary { node: node_stats(api, now, time), pods })
}

fn pod_stats(snapshot: &Snapshot, containers: &[v1::ContainerStats], time: &Time) -> PodStats {
    let pod = &snapshot.pod;
    let container_stats = |stats| {
        let record = snapshot.observed.containers.iter().find(|container| container.id.as_str() == id(stats));
        let image = record.and_then(|record| pod.find_container(&record.name)?.0.image.clone());
        ContainerStats {
            name: record.map(|record| record.name.clone()),
            image: image.unwrap_or_default(),
            id: id(stats).to_owned(),
            start_time: record.and_then(|record| seconds(record.started_at)),
            usage: container_usage(stats, time),
        }
    };
    let containers: Vec<_> = containers.iter().map(container_stats).collect();
    let volumes = volume_source::specified(pod).iter().filter_map(|volume| {
        let usage = snapshot.volumes.as_ref()?.mount(&volume.name)?.usage()?;
        let pvc_ref =
            volume_source::claim(pod, volume).map(|name| PvcReference { name, namespace: pod.namespace().into() });
        Some(VolumeStats { name: volume.name.clone(), time: time.clone(), pvc_ref, usage })
    });

    PodStats {
        pod_ref: PodReference { name: pod.name().into(), namespace: pod.namespace().into(), uid: pod.uid().into() },
        start_time: snapshot.status().and_then(|status| status.start_time.clone()),
        usage: ResourceUsage::sum(time, &containers),
        containers,
        volumes: volumes.collect(),
    }
}

fn container_usage(stats: &v1::ContainerStats, time: &Time) -> ResourceUsage {
    let cpu = stats.cpu.unwrap_or_default();
    let memory = stats.memory.unwrap_or_default();
    let value = |field: Option<v1::UInt64Value>| field.map(|field| field.value);

    ResourceUsage {
        cpu: Cpu {
            time: Some(time.clone()),
            usage_nano_cores: value(cpu.usage_nano_cores),
            usage_core_nano_seconds: value(cpu.usage_core_nano_seconds),
        },
        memory: Memory {
            time: Some(time.clone()),
            available_bytes: None,
            usage_bytes: value(memory.usage_bytes),
            working_set_bytes: value(memory.working_set_bytes),
            rss_bytes: value(memory.rss_bytes),
        },
    }
}

fn node_stats(api: &Api, now: Timestamp, time: Time) -> NodeStats {
    let busy = busy_ns();
    let rate = api.usage.node.lock().rate(nanosecond(now), busy);
    let cpu = Cpu { time: Some(time.clone()), usage_nano_cores: rate, usage_core_nano_seconds: Some(busy) };

    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let memory = node_memory(&meminfo, time);

    NodeStats { node_name: api.context.config.node_name.clone(), usage: ResourceUsage { cpu, memory } }
}

/// Sets every field, because Go clients of the Summary API dereference them unchecked.
fn node_memory(meminfo: &str, time: Time) -> Memory {
    let bytes = |name: &str| runtime_ipc::node_memory::meminfo(meminfo, name).unwrap_or(0);
    let available = bytes("MemAvailable");
    let used = Some(bytes("MemTotal").saturating_sub(available));
    Memory {
        time: Some(time),
        available_bytes: Some(available),
        usage_bytes: used,
        working_set_bytes: used,
        rss_bytes: Some(bytes("AnonPages")),
    }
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
    fn node_memory_has_usage_and_rss() {
        let meminfo = "MemTotal: 10 kB\nMemAvailable: 6 kB\nAnonPages: 3 kB\n";
        let memory = node_memory(meminfo, Time(Timestamp::UNIX_EPOCH));
        assert_eq!((memory.usage_bytes, memory.rss_bytes), (Some(4096), Some(3072)));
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
