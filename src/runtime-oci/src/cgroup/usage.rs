//! Cgroup resource usage.

use std::{fs, path::Path};

use super::Cgroup;

/// The CPU and memory usage of a cgroup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Cumulative CPU time in nanoseconds.
    pub cpu_ns: u64,
    /// Memory usage in bytes, including the page cache.
    pub memory_bytes: u64,
    /// Memory usage minus inactive file pages, in bytes. These cannot be reclaimed immediately.
    pub working_set_bytes: u64,
    /// Anonymous memory (RSS) in bytes.
    pub anonymous_bytes: u64,
    /// Cumulative page faults.
    pub page_faults: u64,
    /// Cumulative major page faults.
    pub major_page_faults: u64,
}

impl Cgroup {
    /// Reads a control file. It is empty if no hierarchy has it.
    pub(super) fn read(&self, name: &str) -> String {
        self.file(name).and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default()
    }

    pub(super) fn read_number(&self, name: &str) -> Option<u64> {
        self.read(name).trim().parse().ok()
    }

    /// Reads the current usage. Values that cannot be read are zero.
    pub fn usage(&self) -> Usage {
        let number = |name: &str| self.read_number(name);
        let memory = self.read("memory.stat");
        // Cgroup v1 reports hierarchical totals under `total_` keys.
        let part = |names: [&str; 2]| names.iter().find_map(|name| parse_keyed(&memory, name)).unwrap_or(0);
        let memory_bytes = number("memory.current").or_else(|| number("memory.usage_in_bytes")).unwrap_or(0);
        let cpu_ns = number("cpuacct.usage").unwrap_or_else(|| {
            let microseconds = self.file("cpu.stat").and_then(|path| read_keyed(&path, "usage_usec"));
            microseconds.unwrap_or(0).saturating_mul(1_000)
        });

        Usage {
            cpu_ns,
            memory_bytes,
            working_set_bytes: memory_bytes.saturating_sub(part(["total_inactive_file", "inactive_file"])),
            anonymous_bytes: part(["total_rss", "anon"]),
            page_faults: part(["total_pgfault", "pgfault"]),
            major_page_faults: part(["total_pgmajfault", "pgmajfault"]),
        }
    }
}

/// Reads the value of `name` from a flat-keyed file (`name number` lines).
pub(super) fn read_keyed(path: &Path, name: &str) -> Option<u64> {
    parse_keyed(&fs::read_to_string(path).ok()?, name)
}

pub(super) fn parse_keyed(text: &str, name: &str) -> Option<u64> {
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    pairs.filter(|(known, _)| *known == name).find_map(|(_, number)| number.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_must_match_exactly() {
        let text = "oom 3\noom_kill 2\noom_group_kill 1\n";
        assert_eq!(parse_keyed(text, "oom_kill"), Some(2));
        assert_eq!(parse_keyed(text, "kill"), None);
    }
}
