//! Cgroup discovery, membership and removal.
//!
//! A host has cgroup v1, v2, or both (hybrid: v1 enforces limits and v2 exists for systemd). A [`Cgroup`] covers its
//! directory in every mounted hierarchy, so that no process stays in a cgroup of whatever started it. Otherwise,
//! stopping the runtime's systemd service would kill the Pods too.
//!
//! For the same reason the Pods are not in the subtree that systemd delegates to the service. On v2 there is another: once a service's
//! cgroup has controllers enabled for its children, systemd cannot start a process in it, so the service could not restart while it has
//! Pods. The unit's `Delegate=yes` only makes systemd keep the controllers enabled at the root.
//!
//! libcontainer sets a container's initial limits. [`limits`] sets Pod limits and updates both. [`devices`] restricts
//! device access on cgroup v2, and [`pod`] lays out a Pod's cgroups.

mod counters;
pub mod devices;
mod limits;
pub mod pod;
mod usage;
mod worker;

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use component_base::Backoff;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::{mounts::mount_table, spec::resources::Swap};

pub use counters::{Counters, DiskIo};
pub use usage::Usage;
pub use worker::WorkerCgroup;

const ROOT: &str = "/sys/fs/cgroup";
/// This file exists only in a v2 hierarchy.
const CONTROLLERS: &str = "cgroup.controllers";
/// Maximum passes over a cgroup whose processes fork faster than they are killed.
const KILL_ROUNDS_MAX: usize = 64;
/// A cgroup stays busy briefly after its last process exits. These retries add up to half a second.
const REMOVE_RETRIES_MAX: u32 = 9;
const REMOVE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(256)).without_jitter();

/// A failed cgroup operation.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    /// No cgroup hierarchy is mounted.
    #[error("no cgroups are mounted at {ROOT}")]
    NotMounted,
    /// The memory controller is off, as it is by default on Raspberry Pi OS.
    #[error(
        "the memory cgroup controller is disabled; add `cgroup_enable=memory cgroup_memory=1` to the kernel command line \
         (/boot/firmware/cmdline.txt on a Raspberry Pi) and reboot"
    )]
    NoMemoryController,
    /// No mounted controller provides this file.
    #[error("the cgroups mounted at {ROOT} have no {0}")]
    NoLimit(String),
    /// A file system operation failed.
    #[error("failed to {action} cgroup {path}: {source}")]
    Io {
        /// The operation, as a verb.
        action: &'static str,
        /// The cgroup directory or file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> CgroupError {
    let path = path.to_owned();
    move |source| CgroupError::Io { action, path, source }
}

/// Checks that the host has the controllers that the limits of Linux containers need. Nothing is changed.
///
/// # Errors
/// Returns the first that is missing.
pub fn check_cgroups() -> Result<(), CgroupError> {
    let root = Cgroup::root()?;
    match ["memory", "cpu", "pids"].into_iter().find(|controller| !root.has_controller(controller)) {
        None => Ok(()),
        Some("memory") => Err(CgroupError::NoMemoryController),
        Some(controller) => Err(CgroupError::NoLimit(format!("{controller} controller"))),
    }
}

/// A cgroup, across all mounted hierarchies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cgroup {
    /// The cgroup's path, the same in each hierarchy.
    name: PathBuf,
    /// The hierarchies' mount points: a single v2 mount, or the v1 mounts followed by the v2 mount on a hybrid host.
    mounts: Vec<PathBuf>,
}

impl Cgroup {
    /// Returns the root cgroup.
    ///
    /// # Errors
    /// Fails if no cgroup hierarchy is mounted.
    pub fn root() -> Result<Self, CgroupError> {
        let table = mount_table().map_err(failed("find", Path::new(ROOT)))?;
        let mount_points = |kind: &'static str| {
            let of_kind =
                table.iter().filter(move |mount| mount.fs_type == kind && mount.mount_point.starts_with(ROOT));
            of_kind.map(|mount| &mount.mount_point)
        };
        let mounts: Vec<PathBuf> = match mount_points("cgroup2").find(|place| *place == Path::new(ROOT)) {
            Some(unified) => vec![unified.clone()],
            None => mount_points("cgroup").chain(mount_points("cgroup2")).cloned().collect(),
        };
        if mounts.is_empty() { Err(CgroupError::NotMounted) } else { Ok(Self { name: PathBuf::from("/"), mounts }) }
    }

    /// Returns the child cgroup `name`, without creating it.
    pub fn child(&self, name: impl AsRef<Path>) -> Self {
        let name = name.as_ref();
        Self { name: self.name.join(name.strip_prefix("/").unwrap_or(name)), mounts: self.mounts.clone() }
    }

    /// Returns the path in the form of the OCI `cgroupsPath`.
    pub fn name(&self) -> &Path {
        &self.name
    }

    /// Returns whether the host has only cgroup v2.
    pub fn is_unified(&self) -> bool {
        self.mounts == [PathBuf::from(ROOT)]
    }

    /// Returns how swap is limited on this host.
    pub fn swap(&self) -> Swap {
        // `/proc/swaps` has a header and one line per swap device.
        let has_swap = fs::read_to_string("/proc/swaps").is_ok_and(|list| list.lines().count() > 1);
        match (has_swap, self.is_unified()) {
            (false, _) => Swap::Absent,
            (true, false) => Swap::WithMemory,
            (true, true) => Swap::Separate,
        }
    }

    /// Returns the controller list and directory of each v1 hierarchy.
    pub fn v1_hierarchies(&self) -> impl Iterator<Item = (&str, PathBuf)> {
        let v1_mounts = self.mounts.iter().filter(|mount| !mount.join(CONTROLLERS).exists());
        v1_mounts.filter_map(|mount| Some((mount.file_name()?.to_str()?, self.dir(mount))))
    }

    /// Returns whether limits of `controller` can be set. The v2 hierarchy of a hybrid host is not used for limits.
    pub fn has_controller(&self, controller: &str) -> bool {
        if self.is_unified() {
            let controllers = fs::read_to_string(Path::new(ROOT).join(CONTROLLERS)).unwrap_or_default();
            return controllers.split_whitespace().any(|name| name == controller);
        }
        self.v1_hierarchies().any(|(controllers, _)| controllers.split(',').any(|name| name == controller))
    }

    fn dir(&self, mount: &Path) -> PathBuf {
        mount.join(self.name.strip_prefix("/").unwrap_or(&self.name))
    }

    fn dirs(&self) -> impl DoubleEndedIterator<Item = PathBuf> {
        self.mounts.iter().map(|mount| self.dir(mount))
    }

    /// Finds the control file `name` in any hierarchy.
    fn file(&self, name: &str) -> Option<PathBuf> {
        self.dirs().map(|dir| dir.join(name)).find(|path| path.exists())
    }

    /// Returns the cgroup's v2 directory, if the host mounts v2.
    pub fn unified_dir(&self) -> Option<PathBuf> {
        self.dirs().find(|dir| dir.join(CONTROLLERS).exists())
    }

    /// Creates the cgroup if it does not exist.
    ///
    /// # Errors
    /// Fails if a directory cannot be created.
    pub fn create(&self) -> Result<(), CgroupError> {
        self.dirs().try_for_each(|dir| fs::create_dir_all(&dir).map_err(failed("create", &dir)))
    }

    /// Returns whether the cgroup exists.
    pub fn exists(&self) -> bool {
        self.dirs().any(|dir| dir.exists())
    }

    /// Creates the cgroup and, on v2, enables the CPU, memory and PID controllers in its ancestors so that it can be
    /// limited.
    ///
    /// # Errors
    /// Fails if a directory cannot be created.
    pub fn create_with_controllers(&self) -> Result<(), CgroupError> {
        self.create()?;
        if self.is_unified() {
            // Controllers must be enabled from the root down.
            let names: Vec<&Path> = self.name.ancestors().skip(1).collect();
            for name in names.into_iter().rev() {
                let outer = Path::new(ROOT).join(name.strip_prefix("/").unwrap_or(name));
                for controller in ["+cpu", "+memory", "+pids"] {
                    // A missing controller is reported later, when a limit needs it.
                    let _ = fs::write(outer.join("cgroup.subtree_control"), controller);
                }
            }
        }

        Ok(())
    }

    /// Moves a process into the cgroup, creating the cgroup if needed.
    ///
    /// # Errors
    /// Fails if the cgroup cannot be created or joined.
    pub fn enter(&self, process: i32) -> Result<(), CgroupError> {
        self.create()?;
        for (mount, dir) in self.mounts.iter().zip(self.dirs()) {
            if mount.ends_with("cpuset") {
                self.inherit_cpus(mount).map_err(failed("set the cpuset of", &dir))?;
            }
            fs::write(dir.join("cgroup.procs"), process.to_string()).map_err(failed("enter", &dir))?;
        }
        Ok(())
    }

    /// Copies the parents' cpuset down. A new v1 cpuset is empty and accepts no processes.
    fn inherit_cpus(&self, mount: &Path) -> io::Result<()> {
        for file in ["cpuset.cpus", "cpuset.mems"] {
            let mut dir = mount.to_owned();
            let mut inherited = fs::read_to_string(dir.join(file))?;
            for part in self.name.strip_prefix("/").unwrap_or(&self.name) {
                dir.push(part);
                let current = fs::read_to_string(dir.join(file))?;
                if current.trim().is_empty() {
                    fs::write(dir.join(file), inherited.trim())?;
                } else {
                    inherited = current;
                }
            }
        }

        Ok(())
    }

    /// Returns the number of OOM kills in the cgroup.
    pub fn oom_kills(&self) -> u64 {
        let counts = ["memory.events", "memory.oom_control"].iter().filter_map(|name| self.file(name));
        counts.filter_map(|path| usage::read_keyed(&path, "oom_kill")).max().unwrap_or(0)
    }

    /// Sends SIGKILL to every process in the cgroup. Does not wait for them to exit.
    pub fn kill(&self) {
        if let Some(kill) = self.file("cgroup.kill").filter(|_| self.is_unified())
            && fs::write(kill, "1").is_ok()
        {
            return;
        }

        let mut killed = BTreeSet::new();
        for _ in 0..KILL_ROUNDS_MAX {
            let fresh: Vec<i32> = self.processes().into_iter().filter(|process| killed.insert(*process)).collect();
            if fresh.is_empty() {
                return;
            }
            for process in fresh.into_iter().filter_map(Pid::from_raw) {
                // The process may have exited already.
                let _ = kill_process(process, Signal::KILL);
            }
        }
    }

    /// Returns the PIDs in the cgroup and its descendants.
    pub fn processes(&self) -> BTreeSet<i32> {
        let mut pids = BTreeSet::new();
        for dir in self.subtree() {
            let list = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            pids.extend(list.lines().filter_map(|line| line.parse::<i32>().ok()));
        }
        pids
    }

    /// Kills every process in the cgroup and removes it with its descendants. May block for half a second.
    ///
    /// # Errors
    /// Fails if a cgroup is still busy after all retries.
    pub fn remove(&self) -> Result<(), CgroupError> {
        let mut backoff = REMOVE_BACKOFF;
        loop {
            self.kill();
            let mut last_error = None;
            for dir in self.subtree() {
                if let Err(error) = fs::remove_dir(&dir)
                    && error.kind() != io::ErrorKind::NotFound
                {
                    last_error = Some(failed("remove", &dir)(error));
                }
            }

            match last_error {
                Some(last_error) if backoff.failures() == REMOVE_RETRIES_MAX => return Err(last_error),
                Some(_busy) => thread::sleep(backoff.next_delay()),
                None => return Ok(()),
            }
        }
    }

    /// Removes the cgroup unless it has processes or children.
    pub fn remove_if_empty(&self) {
        for dir in self.dirs() {
            // Failure means that it is still in use.
            let _ = fs::remove_dir(dir);
        }
    }

    /// Returns the names of the direct child cgroups.
    pub fn children(&self) -> BTreeSet<String> {
        let entries = self.dirs().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
        let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        dirs.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    /// Returns the directories of the cgroup and its descendants, children first.
    fn subtree(&self) -> impl Iterator<Item = PathBuf> {
        let entries = self.dirs().flat_map(|dir| walkdir::WalkDir::new(dir).contents_first(true)).flatten();
        entries.filter(|entry| entry.file_type().is_dir()).map(walkdir::DirEntry::into_path)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        process::Command,
    };

    use super::*;

    #[test]
    fn cgroup_is_entered_measured_killed_and_removed() {
        test_support::require_root!();
        let root = Cgroup::root().expect("cgroups are mounted");
        let outer = root.child(format!("coracle-test-{}", std::process::id()));
        let group = outer.child("inner");

        let mut child = Command::new("sh")
            .args(["-c", "read go; echo gone; read never"])
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .expect("a process");
        let pid = i32::try_from(child.id()).expect("a process id");
        group.enter(pid).expect("entered");
        assert_eq!(outer.processes(), BTreeSet::from([pid]));
        assert_eq!(outer.children(), BTreeSet::from(["inner".to_owned()]));
        assert_eq!(group.oom_kills(), 0);

        // Memory allocated before the move is not charged to the cgroup.
        child.stdin.as_mut().expect("piped").write_all(b"go\n").expect("write succeeds");
        let mut output = [0; 4];
        child.stdout.as_mut().expect("piped").read_exact(&mut output).expect("output");
        assert!(group.usage().memory_bytes > 0);

        group.kill();
        assert!(!child.wait().expect("terminated").success());
        outer.remove().expect("removal succeeds");
        assert!(outer.dirs().all(|dir| !dir.exists()));
        outer.remove().expect("removal is idempotent");
    }
}
