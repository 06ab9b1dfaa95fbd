//! Gives a Pod's `fsGroup` access to the existing contents of a persistent volume.
//!
//! Other Pods may be changing the volume, so each entry is opened without following symlinks and changed through its
//! descriptor.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fs, io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

use fs_utils::confined_dir::proc_fd_path;
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::pod::PodExt;
use parking_lot::Mutex;
use rustix::{
    fs::{FileType, Gid, Mode, OFlags, Stat, chmod, chown, fstat, open, openat},
    io::Errno,
};

use super::ownership::Owners;

const FILE_BITS: u32 = 0o660;
const DIRECTORY_BITS: u32 = 0o2770;
/// Each level holds a file descriptor.
const MAX_DEPTH: usize = 512;

/// A Pod's `fsGroup` and `fsGroupChangePolicy`.
#[derive(Debug, Clone, Copy)]
pub struct FsGroup {
    gid: u32,
    on_root_mismatch: bool,
}

impl FsGroup {
    /// Returns `None` if the Pod has no `fsGroup`, or the node does not run as root.
    pub fn of(pod: &Pod) -> Option<Self> {
        let policy = pod.pod_spec()?.security_context.as_ref()?.fs_group_change_policy.as_deref();
        Some(Self { gid: Owners::applicable(pod).group?, on_root_mismatch: policy == Some("OnRootMismatch") })
    }

    /// Changes everything under `root`. This blocks. `root` is changed last, so that an interrupted pass is repeated.
    pub fn apply(self, root: &Path) -> io::Result<()> {
        let root = open(root, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        if self.on_root_mismatch && self.matches(&fstat(&root)?, DIRECTORY_BITS) {
            return Ok(());
        }

        let mut stack = vec![(names(&root)?, root)];
        while let Some((pending, dir)) = stack.last_mut() {
            let Some(name) = pending.pop() else {
                self.change(dir, DIRECTORY_BITS)?;
                stack.pop();
                continue;
            };

            let entry = match openat(&*dir, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
                Err(Errno::NOENT) => continue,
                entry => entry?,
            };
            match FileType::from_raw_mode(fstat(&entry)?.st_mode) {
                FileType::Symlink => {}
                FileType::Directory if stack.len() >= MAX_DEPTH => {
                    return Err(io::Error::other(format!("directories are nested more than {MAX_DEPTH} deep")));
                }
                FileType::Directory => stack.push((names(&entry)?, entry)),
                _ => self.change(&entry, FILE_BITS)?,
            }
        }
        Ok(())
    }

    fn matches(self, stat: &Stat, bits: u32) -> bool {
        stat.st_gid == self.gid && stat.st_mode & bits == bits
    }

    fn change(self, entry: &OwnedFd, bits: u32) -> io::Result<()> {
        let stat = fstat(entry)?;
        if self.matches(&stat, bits) {
            return Ok(());
        }

        let path = proc_fd_path(entry);
        match chown(&path, None, Some(Gid::from_raw(self.gid)))
            .and_then(|()| chmod(&path, Mode::from_raw_mode(stat.st_mode | bits)))
        {
            // As upstream, a Pod starts on an export with root squashing, or with read-only snapshots in it.
            Err(Errno::PERM | Errno::ROFS | Errno::OPNOTSUPP) => Ok(()),
            changed => Ok(changed?),
        }
    }
}

fn names(dir: &OwnedFd) -> io::Result<Vec<OsString>> {
    fs::read_dir(proc_fd_path(dir))?.map(|entry| Ok(entry?.file_name())).collect()
}

/// The directories of `local` volumes that each Pod uses. Ownership is never changed under a running Pod.
#[derive(Debug, Default)]
pub struct DirectoryUsers(Mutex<BTreeMap<String, BTreeSet<PathBuf>>>);

impl DirectoryUsers {
    /// Returns whether a Pod uses the directory with this canonical path.
    pub fn is_in_use(&self, dir: &Path) -> bool {
        self.0.lock().values().any(|dirs| dirs.contains(dir))
    }

    pub(super) fn add(&self, pod_uid: &str, dir: PathBuf) {
        self.0.lock().entry(pod_uid.to_owned()).or_default().insert(dir);
    }

    pub(super) fn remove(&self, pod_uid: &str) {
        self.0.lock().remove(pod_uid);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    fn private_file(path: PathBuf) -> PathBuf {
        fs_utils::files::write_private(&path, b"").expect("a file");
        path
    }

    fn group_and_mode(path: &Path) -> (u32, u32) {
        path.metadata().map(|metadata| (metadata.gid(), metadata.mode() & 0o7777)).expect("it exists")
    }

    #[test]
    fn group_gets_access_to_everything_but_symlink_targets() {
        test_support::require_root!();
        let temp = tempfile::tempdir().expect("a temporary directory");
        let volume = temp.path().join("volume");
        fs_utils::files::create_private_dir(&volume.join("dir")).expect("a directory");
        let inside = private_file(volume.join("dir/file"));
        let outside = private_file(temp.path().join("outside"));
        symlink(&outside, volume.join("file-link")).expect("a link");
        symlink(temp.path(), volume.join("dir-link")).expect("a link");

        FsGroup { gid: 7, on_root_mismatch: false }.apply(&volume).expect("it succeeds");

        assert_eq!(group_and_mode(&volume), (7, 0o2770));
        assert_eq!(group_and_mode(&volume.join("dir")), (7, 0o2770));
        assert_eq!(group_and_mode(&inside), (7, 0o660));
        assert_eq!(group_and_mode(&outside), (0, 0o600));
    }

    #[test]
    fn on_root_mismatch_skips_a_volume_whose_root_matches() {
        test_support::require_root!();
        let volume = tempfile::tempdir().expect("a temporary directory");
        let apply = |gid| FsGroup { gid, on_root_mismatch: true }.apply(volume.path()).expect("it succeeds");
        apply(7);
        let file = private_file(volume.path().join("file"));

        apply(7);
        assert_eq!(group_and_mode(&file), (7, 0o600));
        apply(8);
        assert_eq!(group_and_mode(&file), (8, 0o660));
    }
}
