//! Filesystem operations and host programs, run so that an unresponsive filesystem never blocks an async thread.

use std::{ffi::OsStr, fs, io, os::unix::fs::DirBuilderExt, path::Path, process::Stdio, time::Duration};

use fs_utils::ignore_not_found;
use mount_utils::mounts;
use rustix::mount::UnmountFlags;
use tokio::process::Command;

use super::Error;

/// The time limit of a program or a call to a driver, as in Kubernetes.
pub(super) const OPERATION_TIMEOUT: Duration = Duration::from_secs(120);
/// Appended to `PATH`, which lacks these directories under some init systems and after `su`.
const SYSTEM_PATH: &str = "/usr/sbin:/sbin:/usr/bin:/bin";

pub(super) const MOUNT: Program = Program { name: "mount", package: "util-linux" };

/// A program of the host, and the package that provides it.
#[derive(Clone, Copy)]
pub(super) struct Program {
    pub name: &'static str,
    pub package: &'static str,
}

impl Program {
    pub async fn run(self, arguments: &[&OsStr]) -> Result<(), Error> {
        let Self { name: program, package } = self;
        if !rustix::process::geteuid().is_root() {
            return Err(Error::NotRoot);
        }

        let path = std::env::var("PATH").map_or(SYSTEM_PATH.to_owned(), |path| format!("{path}:{SYSTEM_PATH}"));
        let mut command = Command::new(program);
        command.args(arguments).env_clear().env("PATH", path).stdin(Stdio::null()).kill_on_drop(true);

        let mut exit_code = None;
        let output = match tokio::time::timeout(OPERATION_TIMEOUT, command.output()).await {
            Ok(Ok(output)) if output.status.success() => return Ok(()),
            Ok(Ok(output)) => {
                exit_code = output.status.code();
                format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim())
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                return Err(Error::NotInstalled { program, package });
            }
            Ok(Err(error)) => error.to_string(),
            Err(_elapsed) => format!("timed out after {OPERATION_TIMEOUT:?}"),
        };
        Err(Error::Command { program, exit_code, output })
    }
}

/// Runs `work` on a blocking thread. Its error reads `failed to ACTION PATH`.
pub(super) async fn blocking<T: Send + 'static>(
    action: &'static str,
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let owned = path.to_owned();
    component_base::blocking::run(move || work(&owned)).await.map_err(Error::io(action, path))
}

pub(super) async fn is_mounted(path: &Path) -> Result<bool, Error> {
    blocking("inspect", path, mounts::is_mount_point).await
}

pub(super) async fn create_dir(path: &Path) -> Result<(), Error> {
    blocking("create", path, |path| match fs::DirBuilder::new().recursive(true).mode(0o750).create(path) {
        // A stale mount cannot be inspected, and its driver must get the chance to repair it.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created,
    })
    .await
}

/// Unmounts `path` if it is mounted. This is not lazy, so it fails while a file is open.
pub(super) async fn unmount(path: &Path) -> Result<(), Error> {
    blocking("unmount", path, |path| {
        while mounts::is_mount_point(path)? {
            rustix::mount::unmount(path, UnmountFlags::NOFOLLOW)?;
        }
        Ok(())
    })
    .await
}

/// Removes a former mount point, and up to `parents` empty directories above it. Contents are never deleted.
pub(super) async fn remove_mount_point(path: &Path, parents: usize) -> Result<(), Error> {
    if is_mounted(path).await? {
        return Err(Error::StillMounted(path.to_owned()));
    }

    blocking("remove", path, move |path| {
        // The mount point of a block volume is a file.
        if ignore_not_found(fs::remove_dir(path).or_else(|_| fs::remove_file(path))).is_err() {
            tracing::warn!(path = %path.display(), "keeping a mount point that is not empty");
        }

        for parent in path.ancestors().skip(1).take(parents) {
            // Other volumes may be using it.
            if ignore_not_found(fs::remove_dir(parent)).is_err() {
                break;
            }
        }
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_empty_mount_points_are_removed() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let target = root.path().join("pods/uid/volumes/mount");
        create_dir(&target).await.expect("a directory");
        fs::write(target.join("data"), "").expect("a file");
        remove_mount_point(&target, 2).await.expect("it is skipped");

        fs::remove_file(target.join("data")).expect("the file still exists");
        remove_mount_point(&target, 2).await.expect("removal succeeds");
        assert_eq!(fs::read_dir(root.path().join("pods")).expect("it is kept").count(), 0);
    }
}
