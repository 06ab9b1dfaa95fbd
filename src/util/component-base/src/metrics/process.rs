//! The standard `process_*` metrics of Prometheus clients, read from `/proc` at each scrape.

use std::{fmt, fs};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, NoLabelSet},
    metrics::{MetricType, family::Family, gauge::Gauge},
};
use rustix::process::{Resource, getrlimit};

use super::Metrics;

/// The unit of times in `/proc` (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

impl Metrics {
    /// Registers the metrics of the whole process: `process_*`, `kubernetes_build_info` and `coracle_task_panics`.
    pub fn register_process(&self, git_version: &'static str) {
        self.register("process", |registry| registry.register_collector(Box::new(ProcessCollector)));
        let panics = crate::panics::COUNTS.clone();
        self.register("coracle", |registry| registry.register("task_panics", "Panics by task or controller", panics));

        let mut numbers = git_version.trim_start_matches('v').split('.');
        let mut number = || numbers.next().unwrap_or_default();
        let build = Family::<_, Gauge>::default();
        build.get_or_create(&[("git_version", git_version), ("major", number()), ("minor", number())]).set(1);
        self.register("kubernetes", |registry| registry.register("build_info", "The Kubernetes version", build));
    }
}

#[derive(Debug)]
struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let stat = read("/proc/self/stat");
        let status = read("/proc/self/status");
        let seconds = |number| Some(stat_field(&stat, number)? / TICKS_PER_SECOND);
        let bytes = |key| Some(keyed_value(&status, key)? * 1024.0);

        if let Some((user, system)) = seconds(14).zip(seconds(15)) {
            let mut metric =
                encoder.encode_descriptor("cpu_seconds", "User and system CPU time.", None, MetricType::Counter)?;
            metric.encode_counter::<NoLabelSet, _, f64>(&(user + system), None)?;
        }

        let started = keyed_value(&read("/proc/stat"), "btime").zip(seconds(22)).map(|(boot, since)| boot + since);
        let open_files = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
        let open_files_max = getrlimit(Resource::Nofile).current.map(|limit| limit as f64);
        for (name, help, value) in [
            ("resident_memory_bytes", "Resident memory.", bytes("VmRSS:")),
            ("virtual_memory_bytes", "Virtual memory.", bytes("VmSize:")),
            ("start_time_seconds", "Start of the process, as a Unix time.", started),
            ("open_fds", "Open file descriptors.", open_files),
            ("max_fds", "Limit on open file descriptors.", open_files_max),
        ] {
            if let Some(value) = value {
                encoder.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)?;
            }
        }
        Ok(())
    }
}

/// Returns a field of `/proc/PID/stat`, numbered as in proc(5). The second, the command name, may contain spaces and parentheses.
fn stat_field(stat: &str, number: usize) -> Option<f64> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(number.checked_sub(3)?)?.parse().ok()
}

/// Returns the number after `key` on the line that starts with it.
fn keyed_value(lines: &str, key: &str) -> Option<f64> {
    lines.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_fields_are_counted_after_the_command_name() {
        assert_eq!(stat_field("7 (a) b) S 1 7 7 0 -1 4194560 90 0 0 0 250 50", 14), Some(250.0));
        assert_eq!(stat_field("", 14), None);
    }
}
