//! Memory, CPU time, file descriptors and disk writes of processes, read from `/proc`.

use std::{
    collections::HashMap,
    fmt, fs,
    time::{Duration, Instant},
};

use crate::{
    Arguments,
    deadline::{DEADLINE, STEP_TIMEOUT, with_timeout},
    error::BenchError,
    report::{Report, progress},
};

/// `USER_HZ`, the unit of CPU time in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;
/// The share of a core below which a cluster counts as idle.
const IDLE_CPU: f64 = 0.15;
const IDLE_SAMPLE: Duration = Duration::from_millis(500);

/// A set of processes, which is looked up again for every reading.
#[derive(Debug, Clone)]
pub enum Processes {
    /// These processes and their descendants.
    Trees(Vec<u32>),
    /// These processes, without their descendants.
    Listed(Vec<u32>),
    /// The processes with this command name.
    Named(String),
    /// Every process on this host.
    All,
}

/// Combined resource usage of a set of processes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    /// Proportional set size (PSS) in bytes, which counts shared pages once.
    pub memory: f64,
    /// The part of the PSS that is not backed by files, such as the binary.
    pub anonymous_memory: f64,
    /// The PSS of the Coracle runtime and its workers.
    pub runtime_memory: f64,
    /// Cumulative user and system time in seconds.
    pub cpu: f64,
    /// The CPU time of the Coracle runtime and its workers.
    pub runtime_cpu: f64,
    /// Cumulative bytes written to disk.
    pub written: f64,
    pub descriptors: f64,
    pub processes: usize,
}

/// The cost of one step, in seconds.
#[derive(Debug, Clone, Copy)]
pub struct Cost {
    pub time: f64,
    /// Includes the background work that the step caused.
    pub cpu: f64,
}

impl Cost {
    pub fn record(&self, report: &mut Report, what: &str) {
        report.record(format!("{what}: time"), "s", self.time);
        report.record(format!("{what}: CPU"), "s", self.cpu);
    }
}

/// The cumulative context switches of each thread, by its ID.
pub struct ContextSwitches(HashMap<u32, f64>);

impl ContextSwitches {
    /// The increase since `earlier`. Threads that have exited in between do not count.
    pub fn since(&self, earlier: &Self) -> f64 {
        self.0.iter().map(|(thread, count)| count - earlier.0.get(thread).unwrap_or(&0.0)).sum()
    }
}

impl Processes {
    pub fn pids(&self) -> Vec<u32> {
        let all = numbered_entries("/proc").into_iter();
        match self {
            Self::All => all.collect(),
            Self::Listed(pids) => pids.clone(),
            Self::Named(name) => all.filter(|&pid| read(pid, "comm").trim() == name).collect(),
            Self::Trees(roots) => {
                let parents: Vec<(u32, u64)> = all.map(|pid| (pid, stat(pid, 4..5))).collect();
                let mut pids = roots.clone();
                let mut visited = 0;
                while let Some(&pid) = pids.get(visited) {
                    pids.extend(parents.iter().filter(|(_, parent)| *parent == u64::from(pid)).map(|(child, _)| child));
                    visited += 1;
                }
                pids
            }
        }
    }

    /// The PID of the Coracle runtime.
    pub fn runtime(&self) -> Option<u32> {
        self.pids().into_iter().find(|&pid| is_runtime(pid))
    }

    /// The PIDs of the Coracle runtime's Wasm workers.
    pub fn workers(&self) -> Vec<u32> {
        self.pids().into_iter().filter(|&pid| is_worker(pid)).collect()
    }

    /// Splits a node's current processes by their role, and names each group.
    pub fn by_role(&self) -> [(&'static str, Self); 3] {
        let (workers, others): (Vec<u32>, Vec<u32>) = self.pids().into_iter().partition(|&pid| is_worker(pid));
        let (runtime, others): (Vec<u32>, Vec<u32>) = others.into_iter().partition(|&pid| is_runtime(pid));
        [
            ("server and agent", Self::Listed(others)),
            ("runtime", Self::Listed(runtime)),
            ("workers", Self::Listed(workers)),
        ]
    }

    /// Counts both voluntary and involuntary switches.
    pub fn context_switches(&self) -> ContextSwitches {
        let mut threads = HashMap::new();
        for pid in self.pids() {
            for thread in numbered_entries(&format!("/proc/{pid}/task")) {
                let status = read(pid, &format!("task/{thread}/status"));
                let count = field(&status, "voluntary_ctxt_switches:") + field(&status, "nonvoluntary_ctxt_switches:");
                // A thread that has just exited reads as zero.
                if count > 0.0 {
                    threads.insert(thread, count);
                }
            }
        }
        ContextSwitches(threads)
    }

    /// Cumulative CPU time in seconds. Much cheaper than [`Self::usage`], for which the kernel walks the page tables.
    pub fn cpu(&self) -> f64 {
        self.pids().into_iter().map(cpu).sum()
    }

    /// Like [`Self::cpu`], plus the time of the children that these processes have reaped, such as a compiler.
    pub fn cpu_with_exited_children(&self) -> f64 {
        self.pids().into_iter().map(|pid| stat(pid, 14..18)).sum::<u64>() as f64 / TICKS_PER_SECOND
    }

    pub fn usage(&self) -> Usage {
        let mut total = Usage::default();
        for pid in self.pids() {
            let maps = read(pid, "smaps_rollup");
            let memory = field(&maps, "Pss:") * 1024.0;
            let cpu = cpu(pid);
            total.processes += 1;
            total.memory += memory;
            total.anonymous_memory += field(&maps, "Pss_Anon:") * 1024.0;
            total.cpu += cpu;
            total.written += field(&read(pid, "io"), "write_bytes:");
            total.descriptors += fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count) as f64;
            if is_runtime(pid) || is_worker(pid) {
                total.runtime_memory += memory;
                total.runtime_cpu += cpu;
            }
        }
        total
    }

    /// Sleeps for `period`, and returns the CPU usage during it as a share of one core.
    pub async fn cpu_share(&self, period: Duration) -> f64 {
        // Without exited children, the total would drop whenever one exits.
        let before = self.cpu_with_exited_children();
        let started = Instant::now();
        tokio::time::sleep(period).await;
        (self.cpu_with_exited_children() - before) / started.elapsed().as_secs_f64()
    }

    /// Waits for background work to end, but at most for [`DEADLINE`].
    pub async fn until_idle(&self) {
        let started = Instant::now();
        while self.cpu_share(IDLE_SAMPLE).await > IDLE_CPU {
            if started.elapsed() > DEADLINE {
                return progress(&format!("the cluster is still busy after {} s; continuing", DEADLINE.as_secs()));
            }
        }
    }

    /// Runs `step`, and waits for the background work that it caused. The processes should be idle beforehand.
    pub async fn cost_of<T>(
        &self,
        what: &str,
        step: impl Future<Output = Result<T, BenchError>>,
    ) -> Result<(T, Cost), BenchError> {
        let cpu_before = self.cpu();
        let started = Instant::now();
        let output = with_timeout(STEP_TIMEOUT, what, step).await?;
        let time = started.elapsed().as_secs_f64();

        self.until_idle().await;
        Ok((output, Cost { time, cpu: self.cpu() - cpu_before }))
    }

    /// Returns the usage `--settle-seconds` after background work has ended.
    pub async fn settled_usage(&self, arguments: &Arguments) -> Usage {
        self.until_idle().await;
        tokio::time::sleep(Duration::from_secs(arguments.settle_seconds)).await;
        self.usage()
    }
}

/// Lists the PIDs, for attaching a profiler.
impl fmt::Display for Processes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |pid| {
            let name = if is_runtime(pid) { "runtime".to_owned() } else { read(pid, "comm") };
            format!("{} has PID {pid}", name.trim())
        };
        f.write_str(&self.pids().into_iter().map(describe).collect::<Vec<_>>().join(", "))
    }
}

/// Returns the process or thread IDs in a directory of `/proc`.
fn numbered_entries(dir: &str) -> Vec<u32> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect()
}

/// Returns a file of `/proc/PID`, or an empty string if the process has exited.
fn read(pid: u32, file: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default()
}

fn field(text: &str, name: &str) -> f64 {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok()).unwrap_or_default()
}

/// Sums fields of `/proc/PID/stat`, numbered as in proc(5).
fn stat(pid: u32, fields: std::ops::Range<usize>) -> u64 {
    let stat = read(pid, "stat");
    // The second field, the command name in parentheses, may contain any character.
    let from_third = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace();
    from_third.skip(fields.start - 3).take(fields.len()).filter_map(|field| field.parse::<u64>().ok()).sum()
}

fn cpu(pid: u32) -> f64 {
    stat(pid, 14..16) as f64 / TICKS_PER_SECOND
}

fn is_runtime(pid: u32) -> bool {
    has_arguments(pid, ["runtime", "serve"])
}

fn is_worker(pid: u32) -> bool {
    has_arguments(pid, ["runtime", "worker"])
}

fn has_arguments(pid: u32, first: [&str; 2]) -> bool {
    read(pid, "cmdline").split('\0').skip(1).take(2).eq(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_switches_count_new_threads_and_ignore_exited_ones() {
        let before = ContextSwitches(HashMap::from([(1, 10.0), (2, 500.0)]));
        let after = ContextSwitches(HashMap::from([(1, 13.0), (3, 4.0)]));
        assert_eq!(after.since(&before), 7.0);
    }
}
