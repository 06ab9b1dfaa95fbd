//! Bind mounts for `subPath`, for runtimes other than Coracle's, which mount by path alone.
//!
//! A container could replace another container's subPath with a symlink to host files after the kubelet has checked it.
//! As upstream does, the kubelet therefore bind-mounts the opened subPath to a location that no container can write to,
//! and passes that to the runtime. Coracle's runtime resolves subPaths safely itself ([`mount_utils::subpath`]), even
//! without mount privileges.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use cri::v1;
use fs_utils::ignore_not_found;
use kubelet_base::rpc::RpcError;
use mount_utils::{
    mounts::detach,
    subpath::{bind_subpath, is_subpath, open_subpath},
};

/// The directory for the bind mounts, inside the Pod directory.
const SUBPATHS_DIR: &str = "volume-subpaths";

/// An error bind-mounting a subPath.
#[derive(Debug, thiserror::Error)]
pub enum SubPathError {
    /// The runtime's name could not be queried.
    #[error(transparent)]
    RuntimeVersion(#[from] RpcError),
    /// The bind mount failed.
    #[error("failed to prepare subPath for {container_path}: {source}")]
    Bind {
        /// The mount path in the container.
        container_path: String,
        /// The underlying error.
        source: io::Error,
    },
}

/// Bind-mounts each subPath in `mounts` under the `pod` directory and rewrites its host path, if the runtime needs it.
///
/// # Errors
/// Fails if a subPath no longer exists or cannot be mounted, or if the runtime's version cannot be queried.
pub async fn bind(
    cri: &cri::Clients,
    pod: &Path,
    container: &str,
    mounts: &mut [v1::Mount],
) -> Result<(), SubPathError> {
    let is_subpath = |mount: &v1::Mount| is_subpath(Path::new(&mount.host_path));
    if !mounts.iter().any(is_subpath) {
        return Ok(());
    }

    let version = cri.runtime.clone().version(v1::VersionRequest { version: "v1".to_owned() }).await;
    if version.map_err(RpcError)?.into_inner().runtime_name == cri::RUNTIME_NAME {
        return Ok(());
    }

    let dir = pod.join(SUBPATHS_DIR).join(container);
    for (number, mount) in mounts.iter_mut().enumerate().filter(|(_, mount)| is_subpath(mount)) {
        let mount_point = dir.join(number.to_string());
        bind_one(Path::new(&mount.host_path), &mount_point)
            .map_err(|source| SubPathError::Bind { container_path: mount.container_path.clone(), source })?;
        mount.host_path = mount_point.to_string_lossy().into_owned();
    }
    Ok(())
}

fn bind_one(name: &Path, mount_point: &Path) -> io::Result<()> {
    let part = open_subpath(name).ok_or(io::ErrorKind::InvalidInput)??;
    // Remove the mount of the container's previous instance.
    release(mount_point)?;
    fs::create_dir_all(mount_point.parent().unwrap_or(mount_point))?;
    bind_subpath(&part, mount_point)
}

/// Unmounts all subPaths of a Pod. This must precede removing the Pod directory, or volume data would be deleted.
///
/// # Errors
/// Fails if a mount point cannot be removed.
pub fn release_all(pod: &Path) -> io::Result<()> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries(pod.join(SUBPATHS_DIR)).flat_map(entries).try_for_each(|mount_point| release(&mount_point))
}

fn release(mount_point: &Path) -> io::Result<()> {
    while detach(mount_point).unwrap_or(false) {}
    // Never remove recursively. If the unmount failed, this fails too and the data survives.
    ignore_not_found(fs::remove_dir(mount_point).or_else(|_| fs::remove_file(mount_point)))
}

#[cfg(test)]
mod tests {
    use mount_utils::subpath::subpath_host_path;

    use super::*;

    #[test]
    fn subpath_mount_survives_symlink_swap_and_pod_removal() {
        test_support::require_root!();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let [volume, pod] = ["volume", "pod"].map(|name| dir.path().join(name));
        fs::create_dir_all(volume.join("part")).expect("a directory");
        fs::write(volume.join("part/file"), "kept").expect("write succeeds");
        let mount_point = pod.join(SUBPATHS_DIR).join("c/0");
        for name in ["part", "part", "part/file"] {
            bind_one(&subpath_host_path(&volume, Path::new(name)), &mount_point).expect("bind succeeds");
        }

        assert_eq!(fs::read_to_string(&mount_point).expect("the file"), "kept");
        bind_one(&subpath_host_path(&volume, Path::new("part")), &mount_point).expect("bind succeeds");

        // Swapping the path for a symlink must not affect the existing mount.
        fs::rename(volume.join("part"), volume.join("moved")).expect("move succeeds");
        std::os::unix::fs::symlink("/etc", volume.join("part")).expect("a link");
        assert_eq!(fs::read_to_string(mount_point.join("file")).expect("the file"), "kept");
        assert!(bind_one(&subpath_host_path(&volume, Path::new("part")), &pod.join("x")).is_err());

        release_all(&pod).expect("released");
        fs::remove_dir_all(&pod).expect("removal succeeds");
        assert_eq!(fs::read_to_string(volume.join("moved/file")).expect("the file"), "kept");
    }
}
