//! What folders take of their disk.

use std::{collections::HashSet, fs, ops::AddAssign, os::unix::fs::MetadataExt, path::Path};

use serde::{Deserialize, Serialize};

/// As a disk counts what it has given away.
const BLOCK_BYTES: u64 = 512;

/// A part of a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUsage {
    /// In whole blocks.
    pub bytes: u64,
    /// Files and folders.
    pub inodes: u64,
}

impl AddAssign for DiskUsage {
    fn add_assign(&mut self, other: Self) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.inodes = self.inodes.saturating_add(other.inodes);
    }
}

impl DiskUsage {
    /// What is below `folder` on its disk; a file of many names counts once. What goes meanwhile does not count. Waits for the disk.
    pub fn below(folder: &Path) -> Self {
        let device = fs::metadata(folder).map(|data| data.dev()).ok();
        let (mut usage, mut shared, mut folders) = (Self::default(), HashSet::new(), vec![folder.to_owned()]);
        while let Some(folder) = folders.pop() {
            // Links are not followed.
            let entries = fs::read_dir(folder).into_iter().flatten().flatten();
            for (entry, data) in entries.filter_map(|entry| entry.metadata().ok().map(|data| (entry, data))) {
                if Some(data.dev()) != device {
                    continue;
                }
                if data.is_dir() {
                    folders.push(entry.path());
                } else if data.nlink() > 1 && !shared.insert(data.ino()) {
                    continue;
                }
                usage += Self { bytes: data.blocks().saturating_mul(BLOCK_BYTES), inodes: 1 };
            }
        }
        usage
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_file_counts_once_and_only_where_it_is() {
        let folder = tempfile::tempdir().unwrap();
        let counted = folder.path().join("counted");
        fs::create_dir_all(counted.join("inner")).unwrap();
        fs::write(folder.path().join("elsewhere"), vec![1; 2 << 20]).unwrap();
        symlink(folder.path(), counted.join("link")).unwrap();
        fs::write(counted.join("inner/file"), vec![1; 600 << 10]).unwrap();
        fs::hard_link(counted.join("inner/file"), counted.join("again")).unwrap();
        let usage = DiskUsage::below(&counted);
        assert_eq!(usage.inodes, 3, "the folder, the link and the file");
        assert!((600 << 10..1 << 20).contains(&usage.bytes), "{usage:?}");
    }
}
