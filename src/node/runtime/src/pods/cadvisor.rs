//! The metrics of cAdvisor that CRI's container stats lack. All are read when they are requested.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use cri::v1::{self, MetricType};

use super::{Container, Sandbox, network::NetworkMode, stats::Measured};
use crate::workload::Workload;

/// A metric's name and help text. As in Prometheus, the names of counters end in `_total`.
type Family = (&'static str, &'static str);

const CACHE: Family = ("container_memory_cache", "Page cache in bytes.");
const SWAP: Family = ("container_memory_swap", "Swap usage in bytes.");
const PEAK: Family = ("container_memory_max_usage_bytes", "Highest memory usage in bytes.");
const OOM_KILLS: Family = ("container_oom_events_total", "Processes killed for lack of memory.");
const LAST_SEEN: Family = ("container_last_seen", "Last time a container was seen by the exporter.");
const CPU_PERIOD: Family = ("container_spec_cpu_period", "CPU period of the container, in microseconds.");
const CPU_QUOTA: Family = ("container_spec_cpu_quota", "CPU quota of the container, in microseconds per period.");
const CPU_SHARES: Family = ("container_spec_cpu_shares", "CPU share of the container.");
const MEMORY_LIMIT: Family = ("container_spec_memory_limit_bytes", "Memory limit for the container, or 0.");
const SWAP_LIMIT: Family = ("container_spec_memory_swap_limit_bytes", "Memory and swap limit for the container, or 0.");
const RESERVATION: Family =
    ("container_spec_memory_reservation_limit_bytes", "Memory reservation limit for the container, or 0.");
const THROTTLING: [Family; 3] = [
    ("container_cpu_cfs_periods_total", "CPU quota periods in which the container was runnable."),
    ("container_cpu_cfs_throttled_periods_total", "CPU quota periods in which the container was throttled."),
    ("container_cpu_cfs_throttled_seconds_total", "Whole seconds for which the container was throttled."),
];
const DISK_IO: [Family; 4] = [
    ("container_fs_reads_total", "Completed reads."),
    ("container_fs_writes_total", "Completed writes."),
    ("container_fs_reads_bytes_total", "Bytes read."),
    ("container_fs_writes_bytes_total", "Bytes written."),
];
/// With their columns in `/proc/net/dev`.
const NETWORK: [(Family, usize); 8] = [
    (("container_network_receive_bytes_total", "Bytes received."), 0),
    (("container_network_receive_packets_total", "Packets received."), 1),
    (("container_network_receive_errors_total", "Errors while receiving."), 2),
    (("container_network_receive_packets_dropped_total", "Packets dropped while receiving."), 3),
    (("container_network_transmit_bytes_total", "Bytes transmitted."), 8),
    (("container_network_transmit_packets_total", "Packets transmitted."), 9),
    (("container_network_transmit_errors_total", "Errors while transmitting."), 10),
    (("container_network_transmit_packets_dropped_total", "Packets dropped while transmitting."), 11),
];

/// The kernel's values for a cgroup that sets none.
const DEFAULT_CPU_PERIOD: u64 = 100_000;
const DEFAULT_CPU_SHARES: u64 = 1024;

pub(super) fn descriptors() -> impl Iterator<Item = v1::MetricDescriptor> {
    let describe = |label_keys: &'static [&str]| {
        move |(name, help): Family| v1::MetricDescriptor {
            name: name.to_owned(),
            help: help.to_owned(),
            label_keys: label_keys.iter().map(|key| (*key).to_owned()).collect(),
        }
    };

    let spec = [CPU_PERIOD, CPU_QUOTA, CPU_SHARES, MEMORY_LIMIT, SWAP_LIMIT, RESERVATION];
    let plain = [CACHE, SWAP, PEAK, OOM_KILLS, LAST_SEEN].into_iter().chain(THROTTLING).chain(spec);
    let plain = plain.map(describe(&["container", "id", "image", "name", "namespace", "pod"]));
    let disk_io = DISK_IO.map(describe(&["container", "id", "image", "name", "namespace", "pod", "device"]));
    let network = NETWORK.map(|(family, _)| family).map(describe(&["id", "interface", "name", "namespace", "pod"]));
    plain.chain(disk_io).chain(network)
}

fn metric<'a>((name, _): Family, labels: impl IntoIterator<Item = &'a str>, value: u64, timestamp: i64) -> v1::Metric {
    let metric_type = if name.ends_with("_total") { MetricType::Counter } else { MetricType::Gauge };
    v1::Metric {
        name: name.to_owned(),
        timestamp,
        metric_type: metric_type.into(),
        label_values: labels.into_iter().map(str::to_owned).collect(),
        value: Some(v1::UInt64Value { value }),
    }
}

/// Returns cAdvisor's `id` label: the container's cgroup. A Wasm container has none, and gets a path of the same form.
pub(super) fn cgroup_path(container: &Container, workload: &Workload) -> PathBuf {
    match workload {
        Workload::Linux(container) => container.cgroup_path().to_owned(),
        Workload::Wasm(_) => format!("/coracle/wasm/kubepods/pod{}/{}", container.sandbox.uid(), container.id()).into(),
    }
}

/// Returns the `container_spec_*` values. As in cAdvisor, there is no quota without a CPU limit.
fn spec_values(container: &Container) -> impl Iterator<Item = (Family, u64)> + use<> {
    let resources = container.resources.lock().clone().unwrap_or_default();
    let positive = |number: i64| u64::try_from(number).ok().filter(|number| *number > 0);
    let memory = positive(resources.memory_limit_in_bytes).unwrap_or(0);
    let values = [
        (CPU_PERIOD, positive(resources.cpu_period).unwrap_or(DEFAULT_CPU_PERIOD)),
        (CPU_SHARES, positive(resources.cpu_shares).unwrap_or(DEFAULT_CPU_SHARES)),
        (MEMORY_LIMIT, memory),
        (SWAP_LIMIT, positive(resources.memory_swap_limit_in_bytes).unwrap_or(memory)),
        (RESERVATION, resources.unified.get("memory.low").and_then(|bytes| bytes.parse().ok()).unwrap_or(0)),
    ];
    values.into_iter().chain(positive(resources.cpu_quota).map(|quota| (CPU_QUOTA, quota)))
}

pub(super) fn container_metrics(measured: &Measured, timestamp: i64) -> Vec<v1::Metric> {
    let Measured { container, workload, report } = measured;
    let pod = &container.sandbox.record.metadata;
    let image = container.record.status().image.unwrap_or_default();
    let image = if image.user_specified_image.is_empty() { image.image } else { image.user_specified_image };
    let id = cgroup_path(container, workload);
    let id = id.to_string_lossy();
    let labels = [container.record.metadata.name.as_str(), &id, &image, container.id(), &pod.namespace, &pod.name];
    let plain = |(family, value): (Family, u64)| metric(family, labels, value, timestamp);
    let throttling = |periods: u64, throttled_periods: u64, time: Duration| {
        THROTTLING.into_iter().zip([periods, throttled_periods, time.as_secs()]).map(plain)
    };

    let seconds = Duration::from_nanos(timestamp.unsigned_abs()).as_secs();
    let mut metrics: Vec<_> = spec_values(container).chain([(LAST_SEEN, seconds)]).map(plain).collect();
    match &**workload {
        Workload::Wasm(_) => {
            let stats = report.stats.unwrap_or_default();
            metrics.extend([(CACHE, stats.code_bytes), (PEAK, stats.peak_memory_bytes)].map(plain));
            if let Some(totals) = stats.throttling {
                metrics.extend(throttling(totals.periods, totals.throttled_periods, totals.throttled_time));
            }
        }
        Workload::Linux(container) => {
            let counters = container.counters();
            metrics.extend([(CACHE, counters.cache_bytes), (PEAK, counters.peak_memory_bytes)].map(plain));
            metrics.extend([(SWAP, counters.swap_bytes), (OOM_KILLS, counters.oom_kills)].map(plain));
            if counters.periods > 0 {
                metrics.extend(throttling(counters.periods, counters.throttled_periods, counters.throttled_time));
            }

            for (device, io) in &counters.disks {
                let values = DISK_IO.into_iter().zip([io.reads, io.writes, io.read_bytes, io.written_bytes]);
                let labels = || labels.into_iter().chain([device.as_str()]);
                metrics.extend(values.map(|(family, value)| metric(family, labels(), value, timestamp)));
            }
        }
    }
    metrics
}

/// Returns the counters of the Pod's interfaces, if it has a network namespace of its own. `cgroup` is that of one of its containers.
pub(super) fn network_metrics(sandbox: &Sandbox, cgroup: &Path, timestamp: i64) -> Vec<v1::Metric> {
    // A locked namespace is being created or removed.
    let namespace = match sandbox.network.try_lock().as_deref() {
        Ok(NetworkMode::Namespace(namespace)) => namespace.clone(),
        _ => return Vec::new(),
    };
    let table = namespace.enter(|| std::fs::read_to_string("/proc/thread-self/net/dev"));
    let table = table.and_then(|table| table).unwrap_or_default();

    let pod = &sandbox.record.metadata;
    let id = cgroup.parent().unwrap_or(cgroup).to_string_lossy();
    let mut metrics = Vec::new();
    let interfaces = table.lines().filter_map(|line| line.trim_start().split_once(':'));
    for (interface, columns) in interfaces.filter(|(interface, _)| *interface != "lo") {
        let columns: Vec<u64> = columns.split_whitespace().map_while(|column| column.parse().ok()).collect();
        let values = NETWORK.into_iter().filter_map(|(family, index)| Some((family, *columns.get(index)?)));
        let labels = [&*id, interface, sandbox.id(), &pod.namespace, &pod.name];
        metrics.extend(values.map(|(family, value)| metric(family, labels, value, timestamp)));
    }
    metrics
}
