//! Memory, CPU time and disk writes of processes, read from `/proc`.

use std::{collections::HashMap, fs, path::Path};

/// Combined resource usage of a set of processes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    /// Proportional set size (PSS) in bytes, which counts shared pages once.
    pub memory: u64,
    /// Cumulative CPU time in clock ticks.
    pub ticks: u64,
    /// Cumulative bytes written to disk.
    pub written: u64,
    /// Number of processes.
    pub processes: usize,
}

/// `USER_HZ`, the unit of CPU time in `/proc`.
pub const TICKS_PER_SECOND: f64 = 100.0;

fn fields(text: &str) -> HashMap<&str, u64> {
    let field = |line: &'_ str| -> Option<(usize, u64)> {
        let colon = line.find(':')?;
        Some((colon, line[colon + 1..].split_whitespace().next()?.parse().ok()?))
    };
    text.lines().filter_map(|line| field(line).map(|(colon, value)| (&line[..colon], value))).collect()
}

/// Sums the usage of all processes whose command name is `name`.
pub fn usage(name: &str) -> Usage {
    usage_where(|command| command == name)
}

/// Sums the usage of all processes on this host.
pub fn usage_of_all() -> Usage {
    usage_where(|command| !command.is_empty())
}

fn usage_where(matches: impl Fn(&str) -> bool) -> Usage {
    let mut total = Usage::default();
    for entry in fs::read_dir("/proc").into_iter().flatten().filter_map(Result::ok) {
        if matches(fs::read_to_string(entry.path().join("comm")).unwrap_or_default().trim()) {
            total.add(&entry.path());
        }
    }
    total
}

/// Returns the usage of the process with the given PID.
pub fn usage_of(process: u32) -> Usage {
    let mut usage = Usage::default();
    usage.add(&Path::new("/proc").join(process.to_string()));
    usage
}

impl Usage {
    /// Adds the process with the `/proc/PID` directory `process`.
    fn add(&mut self, process: &Path) {
        let read = |file: &str| fs::read_to_string(process.join(file)).unwrap_or_default();
        self.processes += 1;
        self.memory += fields(&read("smaps_rollup")).get("Pss").copied().unwrap_or_default() * 1024;
        self.written += fields(&read("io")).get("write_bytes").copied().unwrap_or_default();
        let stat = read("stat");
        // The command name, in parentheses, may contain any character.
        let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
        let ticks = after_name.split_whitespace().skip(11).take(2).filter_map(|field| field.parse::<u64>().ok());
        self.ticks += ticks.sum::<u64>();
    }
}
