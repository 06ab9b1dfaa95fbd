//! Recursive disk usage of a directory, like `du -x`.

use std::ops::AddAssign;
#[cfg(target_os = "linux")]
use std::{collections::HashSet, fs, os::unix::fs::MetadataExt, path::Path};

use serde::{Deserialize, Serialize};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Space and inodes used on a filesystem.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUsage {
    /// Allocated bytes, in whole blocks.
    pub bytes: u64,
    /// Number of files and directories.
    pub inodes: u64,
}

impl AddAssign for DiskUsage {
    fn add_assign(&mut self, other: Self) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.inodes = self.inodes.saturating_add(other.inodes);
    }
}

#[cfg(target_os = "linux")]
impl DiskUsage {
    /// Measures everything under `dir` that is on the same filesystem, excluding `dir` itself.
    ///
    /// Hard-linked files count once, and entries that disappear during the walk are skipped. Blocks on disk I/O.
    pub fn measure(dir: &Path) -> Self {
        let device = fs::metadata(dir).map(|metadata| metadata.dev()).ok();
        let mut usage = Self::default();
        let mut hard_links = HashSet::new();
        let mut pending = vec![dir.to_owned()];
        while let Some(dir) = pending.pop() {
            // Symlinks are not followed.
            let entries = fs::read_dir(dir).into_iter().flatten().flatten();
            for (entry, metadata) in entries.filter_map(|entry| entry.metadata().ok().map(|metadata| (entry, metadata)))
            {
                if Some(metadata.dev()) != device {
                    continue;
                }
                if metadata.is_dir() {
                    pending.push(entry.path());
                } else if metadata.nlink() > 1 && !hard_links.insert(metadata.ino()) {
                    continue;
                }
                usage += Self { bytes: metadata.blocks().saturating_mul(BLOCK_BYTES), inodes: 1 };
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
    fn hard_links_count_once_and_symlinks_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let counted = dir.path().join("counted");
        fs::create_dir_all(counted.join("inner")).unwrap();
        fs::write(dir.path().join("elsewhere"), vec![1; 2 << 20]).unwrap();
        symlink(dir.path(), counted.join("link")).unwrap();
        fs::write(counted.join("inner/file"), vec![1; 600 << 10]).unwrap();
        fs::hard_link(counted.join("inner/file"), counted.join("again")).unwrap();
        let usage = DiskUsage::measure(&counted);
        assert_eq!(usage.inodes, 3, "the directory, the symlink and the file");
        assert!((600 << 10..1 << 20).contains(&usage.bytes), "{usage:?}");
    }
}
