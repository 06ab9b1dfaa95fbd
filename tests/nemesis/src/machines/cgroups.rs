//! The cgroups of a machine's Linux containers. All machines share the host's cgroup hierarchies.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// A runtime names its cgroup `coracle/DEVICE-INODE` after its root directory, and each machine has its own device.
pub(super) struct Cgroups {
    prefix: String,
}

impl Cgroups {
    pub fn of_disk(disk: &Path) -> io::Result<Self> {
        Ok(Self { prefix: format!("/coracle/{}-", fs::metadata(disk)?.dev()) })
    }

    pub fn contains(&self, pid: i32) -> bool {
        fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|cgroups| cgroups.contains(&self.prefix))
    }

    /// Removes the empty cgroups, with cgroup v1 or v2.
    pub fn remove(&self) {
        let root = PathBuf::from("/sys/fs/cgroup");
        for hierarchy in subdirs(&root).into_iter().chain([root]) {
            for cgroup in subdirs(&hierarchy.join("coracle")) {
                if cgroup.to_string_lossy().contains(&self.prefix) {
                    remove_tree(&cgroup);
                }
            }
        }
    }
}

fn remove_tree(cgroup: &Path) {
    for child in subdirs(cgroup) {
        remove_tree(&child);
    }
    // A cgroup that is still busy does not affect the next start.
    let _ = fs::remove_dir(cgroup);
}

fn subdirs(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
}
