//! Disk usage of a directory tree.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

/// The entries below a directory, and the bytes that are allocated to them.
#[derive(Default)]
pub struct DiskUsage {
    pub entries: f64,
    pub bytes: f64,
}

impl DiskUsage {
    /// Skips entries that are unreadable or are deleted meanwhile.
    pub fn of(dir: &Path) -> Self {
        let mut usage = Self::default();
        usage.add(dir);
        usage
    }

    fn add(&mut self, dir: &Path) {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            self.entries += 1.0;
            if metadata.is_dir() {
                self.bytes += metadata.blocks() as f64 * 512.0;
                self.add(&entry.path());
            } else {
                // Hard links share their blocks.
                self.bytes += metadata.blocks() as f64 * 512.0 / metadata.nlink().max(1) as f64;
            }
        }
    }
}
