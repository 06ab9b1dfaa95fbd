//! Kills and measures processes that the nemesis did not spawn itself, such as a container runtime.
//!
//! A process belongs to a machine if it is in the machine's network namespace, or in a cgroup of its runtime.

use std::{fs, io, os::unix::fs::MetadataExt, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{Machine, cgroups::Cgroups, conditions::Condition};

/// Polling interval for the exit of a process that is not a child.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Machine {
    /// Kills the container runtime, if there is one, and waits for it to exit.
    ///
    /// # Errors
    /// Fails if `/proc` cannot be read.
    pub async fn kill_runtime(&self) -> io::Result<()> {
        let _stopping = self.conditions.begin(Condition::RuntimeStopping);
        let runtimes: Vec<Pid> = self.processes()?.into_iter().filter(|pid| is_runtime(*pid)).collect();
        kill_and_wait(&runtimes).await;
        Ok(())
    }

    /// Returns the anonymous resident memory of the container runtime and its workers, if there is one.
    pub fn runtime_memory_kib(&self) -> Option<u64> {
        let processes = self.processes().ok()?;
        let runtime = processes.iter().find(|pid| is_runtime(**pid))?;
        let workers = processes.iter().filter(|pid| is_worker(**pid)).filter_map(|pid| status_field(*pid, "RssAnon:"));
        Some(status_field(*runtime, "RssAnon:")? + workers.sum::<u64>())
    }

    /// Kills every process on the machine, and removes their cgroups and the mounts that they have made on its disk.
    ///
    /// # Errors
    /// Fails if `/proc` cannot be read or an unmount fails.
    pub async fn power_off(&self) -> io::Result<()> {
        let _stopping = self.conditions.begin(Condition::RuntimeStopping);
        // A process may fork between the listing and its death.
        loop {
            let processes = self.processes()?;
            if processes.is_empty() {
                break;
            }
            kill_and_wait(&processes).await;
        }

        Cgroups::of_disk(&self.disk)?.remove();
        for entry in fs::read_dir(&self.disk)? {
            mount_utils::mounts::unmount_under(&entry?.path())?;
        }
        Ok(())
    }

    fn processes(&self) -> io::Result<Vec<Pid>> {
        let network = fs::metadata(self.network.path())?.ino();
        let cgroups = Cgroups::of_disk(&self.disk)?;
        let mut processes = Vec::new();
        let mut workers = Vec::new();
        for entry in fs::read_dir("/proc")? {
            let entry = entry?;
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            // A process that has exited has no namespace.
            let Ok(namespace) = fs::metadata(entry.path().join("ns/net")) else { continue };
            if namespace.ino() == network || cgroups.contains(pid) {
                processes.push(Pid::from_raw(pid));
            } else if is_worker(Pid::from_raw(pid)) {
                workers.push(Pid::from_raw(pid));
            }
        }

        // A Wasm worker is in the network namespace of its Pods.
        let is_ours = |parent: u64| processes.iter().any(|pid| u64::try_from(pid.as_raw()) == Ok(parent));
        workers.retain(|worker| status_field(*worker, "PPid:").is_some_and(is_ours));
        processes.extend(workers);
        Ok(processes)
    }
}

/// Returns a number from `/proc/PID/status`.
fn status_field(pid: Pid, name: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

fn is_runtime(pid: Pid) -> bool {
    has_arguments(pid, ["runtime", "serve"])
}

fn is_worker(pid: Pid) -> bool {
    has_arguments(pid, ["runtime", "worker"])
}

fn has_arguments(pid: Pid, first: [&str; 2]) -> bool {
    let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    command_line.split('\0').skip(1).take(2).eq(first)
}

async fn kill_and_wait(processes: &[Pid]) {
    for pid in processes {
        // It may have exited since it was listed.
        let _ = kill(*pid, Signal::SIGKILL);
    }
    while !processes.iter().all(|pid| has_exited(*pid)) {
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
}

/// Whether all threads have exited, and so released the process's ports and locks. Orphans remain as zombies, because
/// the nemesis is the sandbox's init process and reaps only its own children.
fn has_exited(pid: Pid) -> bool {
    let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) else { return true };
    status.contains("State:\tZ") && status.contains("Threads:\t1\n")
}
