//! Recursive disk usage of a directory, like `du -x`.

use std::ops::AddAssign;
#[cfg(target_os = "linux")]
use std::{collections::HashSet, path::Path};

#[cfg(target_os = "linux")]
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, open, statat};
use serde::{Deserialize, Serialize};

#[cfg(target_os = "linux")]
use crate::untrusted::{is_child, open_dir};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// Each level holds a file descriptor.
const DEPTH_MAX: usize = 512;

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
    /// Hard-linked files count once. Entries that disappear during the walk are skipped, and so are those more than 512 levels deep.
    /// Each directory is opened relative to its parent, so a symlink that replaces it is not followed. Blocks on disk I/O.
    pub fn measure(dir: &Path) -> Self {
        let mut usage = Self::default();
        let root = open(dir, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        let Ok(root) = root.and_then(Dir::new) else { return usage };
        let device = root.stat().map(|stat| stat.st_dev).ok();

        let mut hard_links = HashSet::new();
        let mut stack = vec![root];
        while let Some(dir) = stack.last_mut() {
            let (Some(Ok(entry)), Ok(parent)) = (dir.read(), dir.fd()) else {
                stack.pop();
                continue;
            };
            let name = entry.file_name();
            let stat = is_child(name).then(|| statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).ok()).flatten();
            let Some(stat) = stat.filter(|stat| Some(stat.st_dev) == device) else { continue };

            if FileType::from_raw_mode(stat.st_mode).is_dir() {
                let child = open_dir(parent, name).and_then(Dir::new).ok();
                if stack.len() < DEPTH_MAX {
                    stack.extend(child);
                }
            } else if stat.st_nlink > 1 && !hard_links.insert(stat.st_ino) {
                continue;
            }
            let blocks = u64::try_from(stat.st_blocks).unwrap_or(0);
            usage += Self { bytes: blocks.saturating_mul(BLOCK_BYTES), inodes: 1 };
        }

        usage
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn paths_longer_than_path_max_are_measured() {
        let dir = tempfile::tempdir().unwrap();
        let name = "d".repeat(200);
        let mut level = open_dir(rustix::fs::CWD, dir.path()).unwrap();
        for _ in 0..30 {
            rustix::fs::mkdirat(&level, &name, Mode::RWXU).unwrap();
            level = open_dir(&level, &name).unwrap();
        }

        assert_eq!(DiskUsage::measure(dir.path()).inodes, 30);
    }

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
