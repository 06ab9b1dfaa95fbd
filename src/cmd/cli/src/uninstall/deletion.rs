//! Deletes Coracle's files in a directory that may also hold user data, without following symlinks or entering mounts.

use std::{
    collections::BTreeMap,
    fmt, fs, io,
    path::{Path, PathBuf},
};

use fs_utils::files::ignore_not_found;

use super::{UninstallError, io_error};

/// Describes the contents of a server's directory in a plan.
pub const SERVER_DATA: &str =
    "the cluster's objects, Secrets, databases, key-value data and CAs, and the key of its snapshots";

/// The reason why a path is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    Volume,
    Server,
    MountPoint,
    Symlink,
    Unknown,
    /// The path is deleted in a later pass.
    Deferred,
}

/// The outcome for one path.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    Delete(PathBuf),
    DeleteEmptyDir(PathBuf),
    Keep(PathBuf, Reason),
}

/// Describes which paths below a directory are Coracle's.
#[derive(Debug, Default)]
pub struct Layout {
    /// Directories that are deleted if nothing in them is kept. Their other entries are unknown.
    pub dirs: Vec<PathBuf>,
    /// Files, and directories whose whole contents are Coracle's.
    pub owned: Vec<PathBuf>,
    /// Exceptions, at any depth.
    pub kept: BTreeMap<PathBuf, Reason>,
}

impl Layout {
    /// Lists the actions for `root`, children first. `root` may be a mount point.
    pub fn plan(&self, root: &Path) -> Result<Vec<Action>, UninstallError> {
        let mut actions = Vec::new();
        self.visit_dir(root, &mut actions)?;
        Ok(actions)
    }

    /// Returns whether the directory is deleted.
    fn visit_dir(&self, dir: &Path, actions: &mut Vec<Action>) -> Result<bool, UninstallError> {
        let mut is_deleted = !self.kept.contains_key(dir);
        for path in entries(dir).map_err(io_error("read", dir))? {
            is_deleted &= self.visit(path, actions)?;
        }

        actions.extend(is_deleted.then(|| Action::DeleteEmptyDir(dir.to_owned())));
        Ok(is_deleted)
    }

    /// Returns whether the path is deleted.
    fn visit(&self, path: PathBuf, actions: &mut Vec<Action>) -> Result<bool, UninstallError> {
        let Ok(metadata) = fs::symlink_metadata(&path) else { return Ok(true) };
        let is_owned = self.owned.iter().any(|owned| path.starts_with(owned));
        let has_exceptions = self.kept.keys().any(|kept| is_below(kept, &path));

        let reason = if let Some(reason) = self.kept.get(&path) {
            *reason
        } else if metadata.is_symlink() && (self.dirs.contains(&path) || self.owned.contains(&path)) {
            // The user has moved this part elsewhere, and the link is the only record of where.
            Reason::Symlink
        } else if metadata.is_dir() && (self.dirs.contains(&path) || is_owned && has_exceptions) {
            return self.visit_dir(&path, actions);
        } else if is_owned {
            actions.push(Action::Delete(path));
            return Ok(true);
        } else {
            Reason::Unknown
        };
        actions.push(Action::Keep(path, reason));
        Ok(false)
    }
}

impl Action {
    /// Applies the action. `remove_dir_all` does not follow symlinks, even if they are swapped in concurrently.
    pub fn apply(&self) -> Result<(), UninstallError> {
        match self {
            Self::Delete(path) => {
                let is_dir = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir());
                let deleted = if is_dir { fs::remove_dir_all(path) } else { fs::remove_file(path) };
                ignore_not_found(deleted).map_err(io_error("delete", path))
            }
            Self::DeleteEmptyDir(path) => delete_if_empty(path),
            Self::Keep(..) => Ok(()),
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, reason) = match self {
            Self::Delete(path) | Self::DeleteEmptyDir(path) => return write!(formatter, "Delete {}", path.display()),
            Self::Keep(path, reason) => (path, reason),
        };
        let reason = match reason {
            Reason::Volume => "a persistent volume; --delete-data deletes it",
            Reason::Server => &format!("{SERVER_DATA}; --delete-data deletes them"),
            Reason::MountPoint => "a mount point",
            Reason::Symlink => "a symlink",
            Reason::Unknown => "user data",
            Reason::Deferred => "deleted last",
        };
        write!(formatter, "Keep {} ({reason})", path.display())
    }
}

/// Deletes a directory unless it has entries, is a mount point or is a symlink.
pub fn delete_if_empty(dir: &Path) -> Result<(), UninstallError> {
    use io::ErrorKind::{DirectoryNotEmpty, NotADirectory, NotFound, ResourceBusy};

    match fs::remove_dir(dir) {
        Err(error) if !matches!(error.kind(), NotFound | DirectoryNotEmpty | ResourceBusy | NotADirectory) => {
            Err(io_error("delete", dir)(error))
        }
        _deleted_or_kept => Ok(()),
    }
}

/// Lists a directory in sorted order.
pub fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// Lists all mount points. Unlike device numbers, this also reveals bind mounts from the same file system.
pub fn mount_points() -> Result<Vec<PathBuf>, UninstallError> {
    let table = mount_utils::mounts::mount_table().map_err(io_error("read", Path::new("/proc/self/mountinfo")))?;
    Ok(table.into_iter().map(|mount| mount.mount_point).collect())
}

/// Whether `path` is a descendant of `dir`, and not `dir` itself.
pub fn is_below(path: &Path, dir: &Path) -> bool {
    path != dir && path.starts_with(dir)
}
