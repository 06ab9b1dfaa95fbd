//! The cgroup of a Wasm worker.
//!
//! It is below the cgroup of the runtime's process, so the limits of a systemd unit cover the guests. On v1 it exists only in the `pids`
//! hierarchy. On v2 it has a PID limit only if the parent has that controller enabled, which a unit cannot (see [`super`]).

use std::{fs, path::Path};

use super::{Cgroup, CgroupError, failed};

const OWN_CGROUPS: &str = "/proc/self/cgroup";
/// The worker's PID follows, because several runtimes may share a cgroup.
const PREFIX: &str = "coracle-worker-";
/// Well above what a worker's thread pools can reach, and an eighth of the kernel's default `pid_max`.
const THREADS_MAX: u32 = 4096;

/// A worker's cgroup. Drop it after the worker has been reaped, which removes it.
#[derive(Debug)]
pub struct WorkerCgroup(Cgroup);

impl WorkerCgroup {
    /// Moves the child `pid` into a new cgroup. The kernel takes about 15 ms for that, while the child keeps running.
    ///
    /// # Errors
    /// Fails if the caller may not create cgroups, as is usual without root.
    pub fn enter(pid: u32) -> Result<Self, CgroupError> {
        let parent = own_cgroup()?;
        remove_abandoned(&parent);

        let cgroup = Self(parent.child(format!("{PREFIX}{pid}")));
        cgroup.0.create()?;
        if let Some(limit) = cgroup.0.file("pids.max") {
            fs::write(&limit, THREADS_MAX.to_string()).map_err(failed("set a limit on", &limit))?;
        }
        cgroup.0.enter(pid.cast_signed())?;
        Ok(cgroup)
    }
}

impl Drop for WorkerCgroup {
    fn drop(&mut self) {
        self.0.remove_if_empty();
    }
}

/// Returns the cgroup of this process in the hierarchy that can limit PIDs.
fn own_cgroup() -> Result<Cgroup, CgroupError> {
    let mut root = Cgroup::root()?;
    let controller = if root.is_unified() { "" } else { "pids" };
    root.mounts.retain(|mount| controller.is_empty() || mount.ends_with(controller));

    let list = fs::read_to_string(OWN_CGROUPS).map_err(failed("find", Path::new(OWN_CGROUPS)))?;
    let name = find_path(&list, controller).filter(|_| !root.mounts.is_empty());
    let own = root.child(name.ok_or_else(|| CgroupError::NoLimit("pids controller".to_owned()))?);
    // A container without a cgroup namespace has its own cgroup mounted as the root.
    Ok(if own.exists() { own } else { root })
}

/// Parses lines such as `8:pids:/path`. The controller of v2 is empty.
fn find_path<'a>(list: &'a str, controller: &str) -> Option<&'a str> {
    let mut entries = list.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    entries.find_map(|(controllers, path)| (controllers == controller).then_some(path))
}

/// Removes the cgroups of workers that have outlived their runtime and exited.
fn remove_abandoned(parent: &Cgroup) {
    for name in parent.children() {
        if name.strip_prefix(PREFIX).is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            parent.child(name).remove_if_empty();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn own_cgroup_is_found_in_either_version() {
        let list = "8:pids:/system.slice/a:b.service\n1:cpu,cpuacct:/\n0::/unified\n";
        assert_eq!(find_path(list, "pids"), Some("/system.slice/a:b.service"));
        assert_eq!(find_path(list, ""), Some("/unified"));
        assert_eq!(find_path("0::/\n", "pids"), None);
    }

    #[test]
    fn worker_has_a_cgroup_below_the_runtimes_until_it_exits() {
        test_support::require_root!();
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().expect("a process");

        let worker = WorkerCgroup::enter(child.id()).expect("a cgroup");
        let cgroup = worker.0.clone();
        assert_eq!(cgroup.name().parent(), Some(own_cgroup().expect("a cgroup").name()));
        assert_eq!(Vec::from_iter(cgroup.processes()), [child.id().cast_signed()]);
        if !cgroup.is_unified() {
            assert_eq!(fs::read_to_string(cgroup.file("pids.max").expect("a limit")).expect("read"), "4096\n");
        }

        child.kill().expect("kill");
        child.wait().expect("exit");
        drop(worker);
        assert!(!cgroup.exists());
    }
}
