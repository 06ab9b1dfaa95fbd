//! Converts CRI resources to the OCI spec's `linux.resources`.

use cri::v1;
use serde_json::{Map, Value, json};

/// How swap is limited on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Swap {
    /// The host has no swap.
    Absent,
    /// Cgroup v1: one limit covers memory plus swap.
    WithMemory,
    /// Cgroup v2: swap has its own limit.
    Separate,
}

/// Returns the limit on memory plus swap. It defaults to the memory limit.
pub fn memory_and_swap(resources: &v1::LinuxContainerResources) -> i64 {
    let memsw = resources.memory_swap_limit_in_bytes;
    if memsw > 0 { memsw } else { resources.memory_limit_in_bytes }
}

/// Converts `resources`, without device rules. Zero means unset. As in Kubernetes, a memory limit also caps swap.
pub fn limits(resources: &v1::LinuxContainerResources, swap: Swap) -> Value {
    let mut all = Map::new();
    let non_zero = |pairs: &[(&str, i64)]| -> Map<String, Value> {
        let pairs = pairs.iter().filter(|(_, number)| *number != 0);
        pairs.map(|(name, number)| ((*name).to_owned(), (*number).into())).collect()
    };

    let mut cpu = non_zero(&[
        ("shares", resources.cpu_shares.max(0)),
        ("quota", resources.cpu_quota),
        ("period", resources.cpu_period.max(0)),
    ]);
    for (name, set) in [("cpus", &resources.cpuset_cpus), ("mems", &resources.cpuset_mems)] {
        if !set.is_empty() {
            cpu.insert(name.into(), set.as_str().into());
        }
    }

    let mut unified = resources.unified.clone();
    let limit = resources.memory_limit_in_bytes;
    let memsw = memory_and_swap(resources);
    let memory = match swap {
        Swap::WithMemory => non_zero(&[("limit", limit), ("swap", memsw)]),
        Swap::Absent | Swap::Separate => non_zero(&[("limit", limit)]),
    };
    if swap == Swap::Separate && limit > 0 {
        unified.entry("memory.swap.max".to_owned()).or_insert_with(|| memsw.saturating_sub(limit).max(0).to_string());
    }

    for (name, part) in [("cpu", cpu), ("memory", memory)] {
        if !part.is_empty() {
            all.insert(name.into(), part.into());
        }
    }

    let pages = resources.hugepage_limits.iter();
    let clamp = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    let pages: Vec<Value> =
        pages.map(|pages| json!({"pageSize": pages.page_size, "limit": clamp(pages.limit)})).collect();
    if !pages.is_empty() {
        all.insert("hugepageLimits".into(), pages.into());
    }

    // CRI has no PID limit field, so it arrives in `unified`. The `pids` section works on both cgroup versions.
    if let Some(pids_max) = unified.remove("pids.max") {
        all.insert("pids".into(), json!({"limit": pids_max.trim().parse().unwrap_or(-1)}));
    }
    if !unified.is_empty() {
        all.insert("unified".into(), json!(unified));
    }
    all.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_values_are_omitted() {
        assert_eq!(limits(&v1::LinuxContainerResources::default(), Swap::Separate), json!({}));
        let resources = v1::LinuxContainerResources {
            cpu_shares: 102,
            cpu_quota: 10_000,
            cpu_period: 100_000,
            memory_limit_in_bytes: 1 << 20,
            unified: [("pids.max".to_owned(), "50".to_owned())].into(),
            ..Default::default()
        };

        let expected = json!({
            "cpu": {"shares": 102, "quota": 10_000, "period": 100_000},
            "memory": {"limit": 1 << 20},
            "pids": {"limit": 50},
        });
        assert_eq!(limits(&resources, Swap::Absent), expected);
        assert_eq!(limits(&resources, Swap::WithMemory)["memory"], json!({"limit": 1 << 20, "swap": 1 << 20}));
        assert_eq!(limits(&resources, Swap::Separate)["unified"], json!({"memory.swap.max": "0"}));
    }
}
