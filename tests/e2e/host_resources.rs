//! Finds the host resources that Pods use (processes, cgroups, mounts, network namespaces, IPs and files), to detect
//! leaks.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
};

use rustix::process::Signal;

use crate::{
    poll::{TIMEOUT, poll},
    process::signal,
};

/// Returns the PID of the runtime of the node whose `agent` directory is in `data`.
pub fn runtime_pid(data: &Path) -> Option<u32> {
    fs::read_to_string(data.join("agent/runtime/runtime.pid")).ok()?.trim().parse().ok()
}

/// Returns the PIDs of the Wasm workers of that node, with names such as `shared`.
pub fn workers(data: &Path) -> Vec<(u32, String)> {
    let worker = |file: fs::DirEntry| {
        let pid: u32 = file.file_name().to_str()?.split('_').next()?.parse().ok()?;
        Some((pid, fs::read_to_string(file.path()).ok()?))
    };
    fs::read_dir(data.join("agent/runtime/workers")).into_iter().flatten().flatten().filter_map(worker).collect()
}

/// Kills a node's runtime, which outlives its agent, and its Linux containers, which outlive both. The agent must have
/// exited. The arguments are those of [`HostResources::new`].
pub fn kill_pods(data: &Path, network: u8) {
    if let Some(pid) = runtime_pid(data) {
        // It may already have exited.
        let _ = signal(pid, Signal::KILL);
    }
    if let Some(resources) = HostResources::new(data, network) {
        resources.clear();
    }
}

/// Inspects the host resources of one cluster.
pub struct HostResources {
    agent: PathBuf,
    runtime: PathBuf,
    /// Parent cgroup of all the cluster's cgroups, in every hierarchy.
    cgroup: String,
    /// Name prefix of the Pods' network interfaces.
    links: String,
}

impl HostResources {
    /// Inspects the cluster with the given data directory and the Pod CIDR `127.NETWORK.0.0/16`. Returns `None` if its
    /// runtime has never started.
    pub fn new(data: &Path, network: u8) -> Option<Self> {
        let agent = data.join("agent");
        let runtime = agent.join("runtime");
        let data = fs::metadata(&runtime).ok()?;
        let cgroup = format!("coracle/{}-{}", data.dev(), data.ino());
        Some(Self { agent, runtime, cgroup, links: format!("coracle7f{network:02x}") })
    }

    /// Describes every resource except images, one per item. The list is empty for a cluster without Pods.
    pub fn list(&self) -> Vec<String> {
        let name = |pid: &u32| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        let processes = self.processes().into_iter().map(|pid| format!("process {pid} {}", name(&pid).trim()));
        let cgroups = self.cgroups().into_iter().filter(|cgroup| !cgroup.ends_with(&self.cgroup));
        let subdirs = ["runtime/sandboxes", "kubelet/pods"].map(|name| subdirs(&self.agent.join(name)));
        let paths = cgroups.chain(self.mounts()).chain(subdirs.into_iter().flatten());
        let paths = paths.map(|path| path.display().to_string());
        // The journal is truncated when the last sandbox is removed.
        let journal = fs::metadata(self.runtime.join("sandboxes/journal")).ok().filter(|file| file.len() > 0);
        let records = journal.map(|file| format!("{} bytes of runtime records", file.len()));
        processes.chain(paths).chain(records).chain(self.networks()).chain(self.addresses()).collect()
    }

    /// Returns every path under the agent's data directory, including the runtime's.
    pub fn files(&self) -> BTreeSet<PathBuf> {
        let mut found = BTreeSet::new();
        let mut open = vec![self.agent.clone()];
        while let Some(dir) = open.pop() {
            found.extend(fs::read_dir(&dir).into_iter().flatten().flatten().map(|entry| entry.path()));
            open.extend(subdirs(&dir));
        }
        // The offline cache, its key and the disk check's file appear a few seconds after the start, and are never removed.
        for path in ["memory/answers", "encryption", "encryption/keys", "kubelet/write-probe"] {
            found.remove(&self.agent.join(path));
        }
        // The first Wasm worker creates these, and the shared one outlasts its Pods for a while.
        let of_workers = ["workers", "published"].map(|name| self.runtime.join(name));
        found.retain(|path| *path != self.runtime.join("mqtt") && !of_workers.iter().any(|dir| path.starts_with(dir)));
        found
    }

    /// Returns the PIDs of all container processes and shims.
    pub fn processes(&self) -> Vec<u32> {
        let all = subdirs(Path::new("/proc")).into_iter();
        let pids = all.filter_map(|dir| dir.file_name()?.to_str()?.parse::<u32>().ok());
        pids.filter(|pid| self.sandbox(*pid).is_some()).collect()
    }

    /// Returns the PIDs of the shims, excluding their short-lived forks.
    pub fn shims(&self) -> Vec<u32> {
        let read = |pid: u32, file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        let mut all = self.processes();
        // The command name can contain any character. The state and the parent PID follow it.
        let parent = |pid: u32| read(pid, "stat").rsplit(')').next()?.split(' ').nth(2)?.parse::<u32>().ok();
        let pod_pids: BTreeSet<u32> = all.iter().copied().collect();
        all.retain(|pid| {
            read(*pid, "cgroup").contains("/helper\n") && parent(*pid).is_some_and(|parent| !pod_pids.contains(&parent))
        });
        all
    }

    /// Returns the PIDs of all processes in the same Pod as `process`.
    pub fn pod_processes(&self, process: u32) -> Vec<u32> {
        let sandbox = self.sandbox(process);
        let mut all = self.processes();
        all.retain(|pid| sandbox.is_some() && self.sandbox(*pid) == sandbox);
        all
    }

    /// Returns the sandbox whose cgroup contains `process`. Zombies remain in their cgroup and are ignored.
    fn sandbox(&self, process: u32) -> Option<String> {
        let read = |file: &str| fs::read_to_string(format!("/proc/{process}/{file}")).ok();
        // The state follows the command name, which can contain any character.
        if read("stat")?.rsplit(')').next()?.trim_start().starts_with('Z') {
            return None;
        }
        let cgroups = read("cgroup")?;
        let (_, inside) = cgroups.split_once(&format!("/{}/", self.cgroup))?;
        inside.split(['/', '\n']).next().map(str::to_owned)
    }

    fn cgroups(&self) -> Vec<PathBuf> {
        let root = Path::new("/sys/fs/cgroup");
        let mut found: Vec<PathBuf> = subdirs(root).into_iter().chain([root.to_owned()]).collect();
        found =
            found.into_iter().map(|hierarchy| hierarchy.join(&self.cgroup)).filter(|cgroup| cgroup.exists()).collect();
        let mut next = 0;
        while next < found.len() {
            found.extend(subdirs(&found[next]));
            next += 1;
        }
        found
    }

    fn mounts(&self) -> Vec<PathBuf> {
        let table = fs::read_to_string("/proc/self/mountinfo").expect("read mountinfo");
        let mount_points = table.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from);
        mount_points.filter(|mount_point| mount_point.starts_with(&self.agent)).collect()
    }

    /// Lists the Pods' network interfaces and the network namespaces that the runtime holds open.
    fn networks(&self) -> Vec<String> {
        let table = fs::read_to_string("/proc/self/net/dev").expect("read /proc/self/net/dev");
        let links = table.lines().filter_map(|line| line.split_once(':')).map(|(name, _)| name.trim());
        let links = links.filter(|name| name.starts_with(&self.links)).map(|name| format!("link {name}"));
        let runtime = fs::read_to_string(self.runtime.join("runtime.pid")).unwrap_or_default();
        let open = fs::read_dir(format!("/proc/{}/fd", runtime.trim())).into_iter().flatten().flatten();
        let open = open.filter_map(|entry| fs::read_link(entry.path()).ok()).map(|file| file.display().to_string());
        links.chain(open.filter(|file| file.starts_with("net:["))).collect()
    }

    /// Replays the IPAM journal and returns the allocated IPs.
    fn addresses(&self) -> BTreeSet<String> {
        let journal = fs::read_to_string(self.runtime.join("addresses")).unwrap_or_default();
        let mut allocated = BTreeSet::new();
        for line in journal.lines() {
            match line.split_once(' ') {
                Some(("+", owned)) => _ = allocated.insert(format!("address {owned}")),
                Some((_, owned)) => _ = allocated.remove(&format!("address {owned}")),
                None => {}
            }
        }
        allocated
    }

    /// Kills all Pod processes and removes their cgroups and mounts. The cluster's own processes must have exited.
    pub fn clear(&self) {
        // A killed process stays in its cgroup briefly. This runs in `Drop`, so a timeout must not panic.
        let _ = poll(TIMEOUT, || {
            let processes = self.processes();
            let cgroups = self.cgroups();
            if processes.is_empty() && cgroups.is_empty() {
                return Ok(());
            }
            for pid in processes {
                let _ = signal(pid, Signal::KILL);
            }
            cgroups.iter().rev().for_each(|cgroup| drop(fs::remove_dir(cgroup)));
            Err(())
        });
        for mount in self.mounts().iter().rev() {
            let _ = Command::new("umount").arg("-l").arg(mount).output();
        }
        // A rootless node has its Secret volumes in `/dev/shm`.
        let _ = fs::read_link(self.agent.join("kubelet/tmpfs")).and_then(fs::remove_dir_all);
    }
}

fn subdirs(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect()
}
