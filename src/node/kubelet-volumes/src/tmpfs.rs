//! Keeps the volumes that can hold Secrets and tokens in memory, on one tmpfs for all Pods.
//!
//! ```text
//!   <root>/pods/<uid>/volumes/kubernetes.io~secret -> <root>/tmpfs/pods/<uid>/kubernetes.io~secret
//! ```
//!
//! The tmpfs is mounted at `<root>/tmpfs/pods` while any Pod uses it, and outlives the kubelet. If the kubelet may not mount, as on a
//! rootless node, `<root>/tmpfs` is a symlink to a private directory in `/dev/shm` instead. After a reboot the symlinks dangle until the
//! volumes are set up again.

use std::{
    ffi::OsStr,
    fs::{self, DirBuilder, File},
    hash::{BuildHasher, RandomState},
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt, MetadataExt, symlink},
    path::{Path, PathBuf},
};

use fs_utils::{ignore_not_found, untrusted::remove_tree};
use kubelet_base::pod::pod_directory;
use rustix::{mount::UnmountFlags, process::geteuid};

use super::ownership::mount_tmpfs;

/// The name of the directory in the kubelet's root. A worker's Landlock rules include it.
pub const TMPFS_DIR: &str = "tmpfs";
/// The subdirectories of a Pod's `volumes` that are in memory. A nested view is a copy of its volume.
const SENSITIVE_DIRS: [&str; 3] = ["kubernetes.io~secret", "kubernetes.io~projected", "nested"];
const SHARED_MEMORY: &str = "/dev/shm";
/// Pods must not be able to take all of the node's memory with copies of a Secret.
const MOUNT_OPTIONS: &str = "size=25%,mode=755";

/// The exclusive access to a node's tmpfs.
struct Tmpfs {
    dir: PathBuf,
    pods: PathBuf,
    _lock: File,
}

impl Tmpfs {
    fn lock(root: &Path) -> io::Result<Self> {
        let lock = File::open(root)?;
        lock.lock()?;
        let dir = root.join(TMPFS_DIR);
        Ok(Self { pods: dir.join("pods"), dir, _lock: lock })
    }

    /// Whether the directory in `/dev/shm` is in use. After a reboot, another user may have taken its name.
    fn is_in_shared_memory(&self) -> bool {
        let target = fs::read_link(&self.dir).and_then(fs::symlink_metadata);
        target.is_ok_and(|target| target.is_dir() && target.uid() == geteuid().as_raw())
    }

    fn mount(&self) -> io::Result<()> {
        if self.is_in_shared_memory() {
            return Ok(());
        }
        if self.dir.is_symlink() {
            fs::remove_file(&self.dir)?;
        }

        match mount_tmpfs(&self.pods, MOUNT_OPTIONS) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                // The name must be unpredictable, because all users can create files there.
                let name = format!("coracle-volumes-{:x}", RandomState::new().hash_one(&self.dir));
                let target = Path::new(SHARED_MEMORY).join(name);
                DirBuilder::new().mode(0o700).create(&target).map_err(|source| {
                    io::Error::new(
                        source.kind(),
                        format!("{error}, and failed to use {SHARED_MEMORY} instead: {source}"),
                    )
                })?;
                remove_tree(&self.dir)?;
                symlink(target, &self.dir)
            }
            mounted => mounted,
        }
    }

    /// Removes the volumes of the Pod `uid`, or else of all Pods, and unmounts the tmpfs once it is empty.
    fn remove(&self, uid: Option<&OsStr>) -> io::Result<()> {
        if self.dir.is_symlink() && !self.is_in_shared_memory() {
            return Ok(());
        }

        match uid {
            Some(uid) => ignore_not_found(remove_tree(&self.pods.join(uid)))?,
            None => fs::read_dir(&self.pods)
                .into_iter()
                .flatten()
                .flatten()
                .try_for_each(|entry| remove_tree(&entry.path()))?,
        }
        self.unmount_if_empty();
        Ok(())
    }

    fn unmount_if_empty(&self) {
        if fs::read_dir(&self.pods).is_ok_and(|mut entries| entries.next().is_none()) {
            // This fails harmlessly if nothing is mounted.
            let _ = rustix::mount::unmount(&self.pods, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
        }
    }
}

/// Selects the location of the tmpfs for the kubelet directory `root`. This must precede the start of the runtime, because a worker's
/// Landlock rules cover only the directories that exist.
///
/// # Errors
/// Fails if neither a mount nor `/dev/shm` is possible. Each volume's setup tries again.
pub fn prepare_tmpfs(root: &Path) -> io::Result<()> {
    fs::create_dir_all(root)?;
    let tmpfs = Tmpfs::lock(root)?;
    tmpfs.mount()?;
    tmpfs.unmount_if_empty();
    Ok(())
}

/// Removes all volumes from the tmpfs, as a reboot does. All containers must have stopped.
///
/// # Errors
/// Fails if a file cannot be removed.
pub fn clear_tmpfs(root: &Path) -> io::Result<()> {
    Tmpfs::lock(root)?.remove(None)
}

/// Removes the volumes of the Pod whose directory is `pod_dir`.
pub(super) fn remove_pod(pod_dir: &Path) -> io::Result<()> {
    let (Some(root), Some(uid)) = (pod_dir.ancestors().nth(2), pod_dir.file_name()) else { return Ok(()) };
    Tmpfs::lock(root)?.remove(Some(uid))
}

/// Makes the `volume` directory of the Pod `uid` resolve to the tmpfs, if it can hold secrets.
pub(super) fn link(root: &Path, uid: &str, volume: &Path, is_trial: bool) -> io::Result<()> {
    let volumes = pod_directory(root, uid).join("volumes");
    let Some(name) = SENSITIVE_DIRS.into_iter().find(|name| volume.starts_with(volumes.join(name))) else {
        return Ok(());
    };
    let link = volumes.join(name);
    // Containers that an earlier release has started have a directory on disk mounted, and still need its updates.
    if link.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
        return Ok(());
    }

    // A failed trial returns to the previous release, whose workers may not be able to read the tmpfs.
    if is_trial && !link.is_symlink() {
        return Ok(());
    }

    // The Pod's directory comes first, because its removal also removes the Pod from the tmpfs.
    fs::create_dir_all(&volumes)?;
    let tmpfs = Tmpfs::lock(root)?;
    tmpfs.mount()?;
    let target = Path::new(uid).join(name);
    fs::create_dir_all(tmpfs.pods.join(&target))?;

    if !link.is_symlink() {
        // The data directory can be moved.
        symlink(Path::new("../../..").join(TMPFS_DIR).join("pods").join(target), link)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trial_of_an_upgrade_creates_no_symlink() {
        let root = tempfile::tempdir().unwrap();
        let secrets = pod_directory(root.path(), "uid").join("volumes/kubernetes.io~secret");

        link(root.path(), "uid", &secrets.join("token"), true).unwrap();

        assert!(!secrets.is_symlink());
    }
}
