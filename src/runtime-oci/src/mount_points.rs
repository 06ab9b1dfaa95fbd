//! Creates the working directory and file mount points in a container's root file system before it starts.

use std::{io, path::Path};

use fs_utils::confined_dir::{ConfinedDir, Symlinks};
use rustix::{
    fs::{AtFlags, Gid, OFlags, Uid, chownat, fstat},
    io::Errno,
};

use crate::service::{LinuxError, syscall_error};

/// Creates `working_dir` and the mount points `files` in `root`. With a user namespace, they are chowned to the host
/// UID `owner`.
///
/// # Errors
/// Fails if the image is unsafe or a path cannot be created.
pub fn create(root: &Path, working_dir: &Path, files: &[&str], owner: Option<u32>) -> Result<(), LinuxError> {
    reject_symlinked_system_dirs(root)?;
    let root =
        ConfinedDir::open(root, Symlinks::InRoot).map_err(syscall_error("open the container's root file system"))?;
    let created =
        root.create_dir_all(working_dir, 0o755).map(drop).and_then(|()| chown_created(&root, working_dir, owner));
    created.map_err(syscall_error(format!("create working directory {}", working_dir.display())))?;
    files.iter().map(Path::new).try_for_each(|file| {
        let created = root.ensure_file(file).and_then(|()| chown_created(&root, file, owner));
        created.map_err(syscall_error(format!("create {}", file.display())))
    })
}

/// Chowns the newly created components of `path`. In an ID-mapped root, nothing else is owned by host root.
fn chown_created(root: &ConfinedDir, path: &Path, owner: Option<u32>) -> io::Result<()> {
    let Some(owner) = owner else { return Ok(()) };
    for ancestor in path.ancestors() {
        let fd = match root.open_at(ancestor, OFlags::PATH) {
            // A symlink redirected the path.
            Err(Errno::NOENT) => continue,
            fd => fd?,
        };
        if fstat(&fd)?.st_uid == 0 {
            let (user, group) = (Uid::from_raw(owner), Gid::from_raw(owner));
            chownat(&fd, "", Some(user), Some(group), AtFlags::EMPTY_PATH)?;
        }
    }

    Ok(())
}

/// Rejects an image in which `/dev`, `/proc` or `/sys` is a symlink. libcontainer 0.7.0 resolves `/dev` on the host and
/// would create and remove files there.
fn reject_symlinked_system_dirs(root: &Path) -> Result<(), LinuxError> {
    let is_link = |path: &&str| root.join(path).is_symlink();
    match ["dev", "proc", "sys"].into_iter().find(is_link) {
        Some(path) => Err(LinuxError::Invalid(format!("/{path} in the image must not be a symlink"))),
        None => Ok(()),
    }
}
