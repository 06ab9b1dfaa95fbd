//! Cleanup of the directories of sandboxes and containers, which exist only once something is stored in them.

use std::{
    collections::{HashMap, HashSet},
    fs,
    path::Path,
};

use fs_utils::{ignore_not_found, untrusted::remove_tree};

use super::{JOURNAL, RecoveredSandbox, format_1};
use crate::state_dir::{StateDirError, io_error};

/// Removes everything under `dir` that belongs to none of `sandboxes`. A sandbox without a directory costs no syscall.
pub(super) fn remove_orphans(dir: &Path, sandboxes: &[RecoveredSandbox]) -> Result<(), StateDirError> {
    let sandboxes: HashMap<_, _> = sandboxes.iter().map(|it| (it.sandbox.id.as_str(), it)).collect();
    for name in list(dir)?.iter().filter(|name| *name != JOURNAL) {
        let dir = dir.join(name);
        let Some(sandbox) = sandboxes.get(name.as_str()) else {
            tracing::warn!(path = %dir.display(), "removing files of a sandbox without a record");
            remove(&dir)?;
            continue;
        };

        for name in list(&dir)? {
            let path = dir.join(&name);
            let is_used = name == runtime_oci::SHARED_DIR || sandbox.containers.iter().any(|it| it.record.id == name);
            if format_1::is_record_file(&name) {
                remove(&path)?;
            } else if !is_used && fs::symlink_metadata(&path).is_ok_and(|it| it.is_dir() || it.is_symlink()) {
                remove_container(&path)?;
            }
        }

        // This fails unless the directory is empty.
        let _ = fs::remove_dir(&dir);
    }
    Ok(())
}

/// Removes everything under `dir` that belongs to no container of `sandboxes`. Workers write there, so a failure is not fatal.
pub(super) fn remove_orphaned_guests(dir: &Path, sandboxes: &[RecoveredSandbox]) {
    let used: HashSet<_> = sandboxes.iter().flat_map(|it| &it.containers).map(|it| it.record.id.as_str()).collect();
    for name in list(dir).unwrap_or_default().iter().filter(|name| !used.contains(name.as_str())) {
        if let Err(error) = remove(&dir.join(name)) {
            tracing::warn!(%error, "failed to remove files of a container without a record");
        }
    }
}

/// Returns the names in `dir`, except those that are not UTF-8.
pub(super) fn list(dir: &Path) -> Result<Vec<String>, StateDirError> {
    let names = fs::read_dir(dir).and_then(|entries| {
        entries.filter_map(|entry| entry.map(|entry| entry.file_name().into_string().ok()).transpose()).collect()
    });
    names.map_err(io_error("read", dir))
}

/// Removes a container's directory, if it exists, and releases its image layers.
pub(super) fn remove_container(dir: &Path) -> Result<(), StateDirError> {
    // A symlink leads to a path that a worker controls.
    if dir.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
        && let Err(error) = images::Store::unmount_root(dir)
    {
        tracing::debug!(%error, "failed to unmount container root; detaching all mounts in its directory");
    }
    remove(dir)
}

/// Removes a file or directory if it exists. Mounts below a directory are detached first, so that their contents are
/// not deleted.
pub(super) fn remove(path: &Path) -> Result<(), StateDirError> {
    let removed = match fs::symlink_metadata(path) {
        Ok(data) if data.is_dir() => {
            mount_utils::mounts::unmount_under(path).map_err(io_error("unmount everything below", path))?;
            remove_tree(path)
        }
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    ignore_not_found(removed).map_err(io_error("remove", path))
}
