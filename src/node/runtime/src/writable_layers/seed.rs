//! Gives an empty volume the files that it would hide, as Docker does.

use std::{fs, io, os::unix::fs::MetadataExt, path::Path};

use fs_utils::{
    confined_dir::{ConfinedDir, Symlinks},
    files::write_private,
};
use rustix::fs::{Mode, OFlags};

use super::tree::{Copy, Dir};

/// Exists in a volume until its copy is complete.
const MARKER: &str = ".coracle-seeding";

/// Copies the directory at `mount_path` of the container's `root` into `volume`, unless that has files of its own.
pub fn copy_if_empty(root: &Path, mount_path: &Path, volume: &Path) -> io::Result<()> {
    let root = ConfinedDir::open(root, Symlinks::InRoot)?;
    let Ok(source) = root.open_at(mount_path, OFlags::RDONLY | OFlags::DIRECTORY).map(Dir::from) else { return Ok(()) };
    if is_empty(&source.path())? || !volume.is_dir() {
        return Ok(());
    }

    let marker = volume.join(MARKER);
    if marker.symlink_metadata().is_err() && !is_empty(volume)? {
        return Ok(());
    }

    let target = Dir::open(&volume.canonicalize()?)?;
    let metadata = volume.metadata()?;
    let has_fs_group = Mode::from_raw_mode(metadata.mode()).contains(Mode::SGID);
    let copy = if has_fs_group { Copy::SharedWith(metadata.gid()) } else { Copy::Data };

    write_private(&marker, b"")?;
    source.copy_to(&target, Path::new(""), copy)?;
    target.sync_filesystem()?;
    fs::remove_file(marker)
}

fn is_empty(dir: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(dir)?.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")))
}
