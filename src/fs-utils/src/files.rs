//! Files and folders that are their owner's alone, and whole or not there.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::Path,
};

/// Makes a folder, and those above it, that only its owner may enter; one that is there stays as it is. Its name outlives a
/// loss of power, and with it what is written into it.
///
/// # Errors
/// When the disk refuses.
pub fn make_private_folder(path: &Path) -> io::Result<()> {
    if !path.is_dir() {
        if let Some(parent) = path.parent().filter(|parent| *parent != Path::new("")) {
            make_private_folder(parent)?;
        }
        match fs::DirBuilder::new().mode(0o700).create(path) {
            // Somebody else may make it at the same time.
            Err(error) if !path.is_dir() => return Err(error),
            _ => {}
        }
    }
    // Also of one that is there: whoever made it may have been killed before this.
    match sync_folder_of(path) {
        // A folder that may not be read is not ours, and has been there for long.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// Makes the name of a file or folder durable.
fn sync_folder_of(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(folder) if folder != Path::new("") => fs::File::open(folder)?.sync_all(),
        Some(_) => fs::File::open(".")?.sync_all(),
        // The root has no name.
        None => Ok(()),
    }
}

/// Writes a file of mode 0600: whole or not at all, also when the machine loses power.
///
/// # Errors
/// When the disk refuses.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let staged = path.with_extension("coracle-new");
    // A staged file that an earlier crash left may have any mode.
    match fs::remove_file(&staged) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&staged)?;
    io::Write::write_all(&mut file, bytes)?;
    file.sync_all()?;
    fs::rename(&staged, path)?;
    sync_folder_of(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn what_is_written_is_its_owners_alone_whatever_was_there() {
        let folder = tempfile::tempdir().unwrap();
        let private = folder.path().join("a/b");
        make_private_folder(&private).unwrap();
        make_private_folder(&private).unwrap();
        let (file, staged) = (private.join("key.pem"), private.join("key.coracle-new"));
        for (path, text) in [(&file, "old"), (&staged, "left by a crash")] {
            fs::write(path, text).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
        }
        write_private(&file, b"new").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "new");
        assert!(!staged.exists());
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&file), mode(&private)), (0o600, 0o700));
    }
}
