//! The kubelet directory, `/var/lib/kubelet` by default, whose layout plugins and their manifests depend on.
//!
//! It holds only sockets and mount points, and is separate from the kubelet's own root directory. So the recursive
//! deletion of a Pod's files can never reach a mounted volume. A symlink in each of the two directories points to the
//! other.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use fs_utils::files::create_private_dir;
use mount_utils::mounts;

/// The subdirectory for registration sockets.
pub(super) const REGISTRY: &str = "plugins_registry";
/// The subdirectory for the sockets of device plugins, and the one on which they register.
pub(super) const DEVICE_PLUGINS: &str = "device-plugins";
pub(super) const POD_RESOURCES: &str = "pod-resources";
/// The symlink from the kubelet directory to its owner's root directory.
const OWNER_LINK: &str = "coracle-owner";
/// The symlink from the root directory to the kubelet directory.
const CLAIM_LINK: &str = "kubelet-dir";
/// Entries that Kubernetes' kubelet creates.
const FOREIGN_ENTRIES: [&str; 5] =
    ["config.yaml", "cpu_manager_state", "memory_manager_state", "pki", "device-plugins/kubelet_internal_checkpoint"];

/// The reason that the node cannot serve the kubelet directory.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Plugins need mount privileges.
    #[error("kubelet plugins require a node that runs as root")]
    NotRoot,
    /// Another kubelet or node has claimed the directory.
    #[error("{} belongs to another kubelet: uninstall that, or choose another directory with --kubelet-dir", .0.display())]
    Foreign(PathBuf),
    /// The directory contains the root directory, or is inside it.
    #[error("{} overlaps the node's own files: choose another directory with --kubelet-dir", .0.display())]
    Overlap(PathBuf),
    /// A filesystem operation failed.
    #[error("failed to prepare {}: {source}", path.display())]
    Io {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl DirectoryError {
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { path: path.to_owned(), source }
    }
}

/// Returns the kubelet directory that the kubelet with the root directory `root` owns, if it has claimed one.
pub fn claimed_kubelet_dir(root: &Path) -> Option<PathBuf> {
    let dir = root.join(CLAIM_LINK).canonicalize().ok()?;
    let is_owner = dir.join(OWNER_LINK).canonicalize().ok()? == root.canonicalize().ok()?;
    (is_owner && !has_foreign_entries(&dir)).then_some(dir)
}

/// Claims `dir`, and gives it the shared propagation through which a driver's mounts reach the host.
pub(super) fn prepare(dir: &Path, root: &Path) -> Result<(), DirectoryError> {
    if !rustix::process::geteuid().is_root() {
        return Err(DirectoryError::NotRoot);
    }

    claim(dir, root)?;
    for subdir in ["pods", "plugins", REGISTRY].map(|name| dir.join(name)) {
        create_private_dir(&subdir).map_err(DirectoryError::io(&subdir))?;
    }
    mounts::ensure_shared(dir).map_err(DirectoryError::io(dir))
}

/// Returns whether this node could claim `dir`.
pub(super) fn is_available(dir: &Path, root: &Path) -> bool {
    rustix::process::geteuid().is_root() && root.canonicalize().is_ok_and(|root| !is_taken(dir, &root))
}

fn claim(dir: &Path, root: &Path) -> Result<(), DirectoryError> {
    let dir = create_private_dir(dir).and_then(|()| dir.canonicalize()).map_err(DirectoryError::io(dir))?;
    let root = root.canonicalize().map_err(DirectoryError::io(root))?;
    if dir.starts_with(&root) || root.starts_with(&dir) {
        return Err(DirectoryError::Overlap(dir));
    }

    if is_taken(&dir, &root) {
        return Err(DirectoryError::Foreign(dir));
    }

    link(&root, &dir.join(OWNER_LINK)).map_err(DirectoryError::io(&dir))?;
    link(&dir, &root.join(CLAIM_LINK)).map_err(DirectoryError::io(&root))
}

/// `root` must be canonical.
fn is_taken(dir: &Path, root: &Path) -> bool {
    let has_other_owner = match fs::read_link(dir.join(OWNER_LINK)) {
        // An owner that no longer exists was uninstalled or moved.
        Ok(owner) => owner.canonicalize().is_ok_and(|owner| owner != root),
        Err(_unclaimed) => fs::read_dir(dir.join("pods")).is_ok_and(|mut pods| pods.next().is_some()),
    };
    has_other_owner || has_foreign_entries(dir)
}

fn has_foreign_entries(dir: &Path) -> bool {
    FOREIGN_ENTRIES.iter().any(|name| dir.join(name).exists())
}

fn link(target: &Path, path: &Path) -> io::Result<()> {
    match fs::read_link(path) {
        Ok(current) if current == target => return Ok(()),
        Ok(_outdated) => fs::remove_file(path)?,
        Err(_missing) => {}
    }
    symlink(target, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn temp() -> tempfile::TempDir {
        tempfile::tempdir().expect("a temporary directory")
    }

    #[test]
    fn directory_has_one_owner_until_that_is_removed() {
        let [dir, first, second] = [temp(), temp(), temp()];
        claim(dir.path(), first.path()).expect("it is free");
        fs::create_dir_all(dir.path().join("pods/uid")).expect("a directory");
        claim(dir.path(), first.path()).expect("the owner restarts");
        assert!(matches!(claim(dir.path(), second.path()), Err(DirectoryError::Foreign(_))));
        assert_eq!(claimed_kubelet_dir(second.path()), None);

        drop(first);
        claim(dir.path(), second.path()).expect("the owner is gone");
        assert_eq!(claimed_kubelet_dir(second.path()), dir.path().canonicalize().ok());
    }

    #[test]
    fn directory_of_another_kubelet_is_not_changed() {
        for entry in ["cpu_manager_state", "pods/uid"] {
            let dir = temp();
            fs::create_dir_all(dir.path().join(entry)).expect("a directory");
            assert!(matches!(claim(dir.path(), temp().path()), Err(DirectoryError::Foreign(_))), "{entry}");
            assert_eq!(fs::read_dir(dir.path()).expect("the directory").count(), 1);
        }
    }

    #[test]
    fn own_root_directory_is_rejected() {
        let root = temp();
        assert!(matches!(claim(root.path(), root.path()), Err(DirectoryError::Overlap(_))));
    }
}
