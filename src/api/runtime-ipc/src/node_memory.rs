//! Measures the node's memory, on which the kubelet's eviction and the runtime's admission of streams must agree.

use std::fs;

/// The limit, usage and statistics files of the root cgroup, and the key of its inactive page cache, for v2 and v1.
const CGROUP_FILES: [[&str; 4]; 2] = [
    ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory.current", "/sys/fs/cgroup/memory.stat", "inactive_file "],
    [
        "/sys/fs/cgroup/memory/memory.limit_in_bytes",
        "/sys/fs/cgroup/memory/memory.usage_in_bytes",
        "/sys/fs/cgroup/memory/memory.stat",
        "total_inactive_file ",
    ],
];

/// A node's memory in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Memory {
    /// The part that is free or reclaimable.
    pub available: u64,
    /// The RAM, or the limit of the enclosing cgroup if that is lower.
    pub capacity: u64,
}

/// Measures the host, or the enclosing cgroup if its limit is lower.
pub fn read() -> Option<Memory> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let host = Memory { available: meminfo(&text, "MemAvailable")?, capacity: meminfo(&text, "MemTotal")? };

    let cgroup = CGROUP_FILES.iter().find_map(|[limit, used, statistics, cached]| {
        let read = |path: &str| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
        let limit = read(limit)?;
        let used = read(used)?;
        let statistics = fs::read_to_string(statistics).ok()?;
        let cached = statistics.lines().find_map(|line| line.strip_prefix(cached)?.trim().parse().ok()).unwrap_or(0);
        Some(Memory { available: limit.saturating_sub(used.saturating_sub(cached)), capacity: limit })
    });
    match cgroup.filter(|cgroup| cgroup.capacity < host.capacity) {
        Some(cgroup) => Some(Memory { available: cgroup.available.min(host.available), ..cgroup }),
        None => Some(host),
    }
}

/// Returns a field of `/proc/meminfo` in bytes.
pub fn meminfo(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kibibytes.checked_mul(1024)
}
