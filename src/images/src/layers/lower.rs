//! Path lookup in a stack of lower layers, with overlayfs semantics.

use std::{
    fs::{self, Metadata},
    io,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
};

use super::tree::OPAQUE;

/// Returns the file or directory visible at `path` through `layers` (lowest first). For a merged directory, returns the
/// topmost one.
pub fn find(layers: &[PathBuf], path: &Path) -> io::Result<Option<(PathBuf, Metadata)>> {
    let mut merged: Vec<(PathBuf, Metadata)> = Vec::new();
    for layer in layers.iter().rev() {
        merged.push((layer.clone(), fs::symlink_metadata(layer)?));
        if is_opaque(layer) {
            break;
        }
    }

    for name in path {
        let mut next = Vec::new();
        for (dir, _) in merged.iter().filter(|(_, data)| data.is_dir()) {
            let candidate = dir.join(name);
            let data = match fs::symlink_metadata(&candidate) {
                Ok(data) => data,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };

            // A whiteout, or a file underneath a directory, hides everything further down.
            if is_whiteout(&data) || !(data.is_dir() || next.is_empty()) {
                break;
            }

            let last = !data.is_dir() || is_opaque(&candidate);
            next.push((candidate, data));
            if last {
                break;
            }
        }

        merged = next;
    }

    Ok(merged.into_iter().next())
}

/// Returns whether `dir` is an opaque directory, which hides the lower layers' contents.
pub fn is_opaque(dir: &Path) -> bool {
    let mut value = [0; 1];
    rustix::fs::lgetxattr(dir, OPAQUE, &mut value).is_ok_and(|length| length == 1 && value == *b"y")
}

/// Returns whether a file is an overlayfs whiteout (character device 0:0).
pub fn is_whiteout(data: &Metadata) -> bool {
    data.file_type().is_char_device() && data.rdev() == 0
}
