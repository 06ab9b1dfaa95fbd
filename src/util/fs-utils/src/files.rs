//! Owner-only files and directories, created atomically and durably.
//!
//! Windows has no modes. There they inherit their parent's ACL, which is private within a user's profile.

#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::{fs, io, path::Path};

/// Treats a missing file as success, with the default value: `()`, `None` or empty content.
///
/// # Errors
/// Any other error in `result`.
pub fn ignore_not_found<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        result => result,
    }
}

/// Returns an absolute path without `..`, which a mount namespace with only some of the host's directories can resolve too.
///
/// # Errors
/// Fails if the part up to the last `..` does not exist.
pub fn absolute_without_parents(path: &Path) -> io::Result<std::path::PathBuf> {
    let path = std::path::absolute(path)?;
    let Some(prefix) = path.ancestors().find(|ancestor| ancestor.ends_with("..")) else { return Ok(path) };

    let mut resolved = prefix.canonicalize()?;
    resolved.extend(path.components().skip(prefix.components().count()));
    Ok(resolved)
}

/// Creates a directory and its missing parents with mode 0700. Existing directories keep their mode.
///
/// The directory entry is fsynced, so files written into the directory can survive a power loss.
///
/// # Errors
/// Fails if the directory cannot be created or its parent cannot be synced.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    if !path.is_dir() {
        if let Some(parent) = path.parent().filter(|parent| *parent != Path::new("")) {
            create_private_dir(parent)?;
        }
        let builder = &mut fs::DirBuilder::new();
        #[cfg(unix)]
        builder.mode(0o700);
        match builder.create(path) {
            // Another process may have created it concurrently.
            Err(error) if !path.is_dir() => return Err(error),
            _ => {}
        }
    }

    // Sync even if it already existed: its creator may have been killed before syncing.
    match sync_parent(path) {
        // An unreadable parent belongs to another user, so the entry is not a recent one of ours.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// Fsyncs a directory, which makes its entries durable. Windows has no such call, and NTFS journals them.
///
/// # Errors
/// Fails if the directory cannot be opened or synced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    if cfg!(windows) { Ok(()) } else { fs::File::open(dir)?.sync_all() }
}

/// Fsyncs the parent directory, which makes the directory entry of `path` durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(dir) if dir != Path::new("") => sync_dir(dir),
        Some(_) => sync_dir(Path::new(".")),
        // The root has no parent.
        None => Ok(()),
    }
}

/// Atomically replaces `path` with a file of mode 0600. A power loss leaves either the old or the new content.
///
/// # Errors
/// Fails if the file cannot be written, synced or renamed.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp = path.with_extension("coracle-new");
    // A temporary file left by an earlier crash may have any mode.
    ignore_not_found(fs::remove_file(&temp))?;
    let mut options = fs::OpenOptions::new();
    #[cfg(unix)]
    options.mode(0o600);
    let mut file = options.write(true).create_new(true).open(&temp)?;
    io::Write::write_all(&mut file, bytes)?;
    file.sync_all()?;
    fs::rename(&temp, path)?;
    sync_parent(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn write_private_sets_owner_only_mode_over_existing_files() {
        let dir = tempfile::tempdir().unwrap();
        let private = dir.path().join("a/b");
        create_private_dir(&private).unwrap();
        create_private_dir(&private).unwrap();
        let file = private.join("key.pem");
        let temp = private.join("key.coracle-new");
        for (path, text) in [(&file, "old"), (&temp, "left by a crash")] {
            fs::write(path, text).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
        }

        write_private(&file, b"new").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "new");
        assert!(!temp.exists());

        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&file), mode(&private)), (0o600, 0o700));
    }
}
