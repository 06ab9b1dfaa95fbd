//! The last step of unpacking, which depends on the lower layers and runs once they are all unpacked.

use std::{
    fs::Metadata,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, Timespec};

use super::{
    lower,
    metadata::{copy_metadata, times},
    tree::{NodeType, node_type},
    unpack::UnpackedLayer,
};

impl UnpackedLayer {
    /// Finalizes the layer on top of `layers` (lowest first).
    ///
    /// A directory without its own tar entry inherits the metadata it has in the lower layers. A whiteout that hides
    /// nothing is removed, because overlayfs would list it in a directory that exists only in this layer. Directory
    /// mtimes are set last, since creating and removing entries changes them.
    pub fn finalize(&self, layers: &[PathBuf]) -> io::Result<()> {
        let mut modified = self.modified.clone();
        for dir in &self.tree.implied {
            // A later entry may have removed the directory.
            let Ok(fd) = self.tree.read(dir) else { continue };
            if let Some((lower_path, data)) = self.lower_entry(dir, layers)?
                && data.is_dir()
            {
                copy_metadata(fd, &lower_path, &data)?;
                modified.insert(dir.clone(), Timespec { tv_sec: data.mtime(), tv_nsec: data.mtime_nsec() });
            }
        }

        for whiteout in &self.whiteouts {
            let Some((parent, name)) = whiteout.parent().zip(whiteout.file_name()) else { continue };
            let Ok(parent) = self.tree.read(parent) else { continue };
            if node_type(&parent, name)? == Some(NodeType::Whiteout) && self.lower_entry(whiteout, layers)?.is_none() {
                rustix::fs::unlinkat(&parent, name, AtFlags::empty())?;
            }
        }

        for (dir, modified) in &modified {
            if let Ok(fd) = self.tree.read(dir) {
                rustix::fs::futimens(fd, &times(*modified))?;
            }
        }
        Ok(())
    }

    /// Returns the lower-layer file that would be visible at `path` if this layer had nothing there.
    fn lower_entry(&self, path: &Path, layers: &[PathBuf]) -> io::Result<Option<(PathBuf, Metadata)>> {
        if path.ancestors().skip(1).any(|above| self.tree.opaque.contains(above)) {
            return Ok(None);
        }
        lower::find(layers, path)
    }
}
