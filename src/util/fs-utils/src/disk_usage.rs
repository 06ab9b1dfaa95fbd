//! Recursive disk usage of a directory, like `du -x`.

use std::ops::AddAssign;
#[cfg(target_os = "linux")]
use std::{collections::HashSet, ffi::CString, os::fd::OwnedFd, path::Path};

#[cfg(target_os = "linux")]
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, fstat, open, statat};
use serde::{Deserialize, Serialize};

#[cfg(target_os = "linux")]
use crate::untrusted::{is_child, open_dir};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// The walk keeps this many ancestors open. It returns to deeper ones through `..`.
const OPEN_LEVELS_MAX: usize = 32;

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
    /// Hard-linked files count once. Entries that disappear during the walk are skipped. Each directory is opened relative to its
    /// parent, so a symlink that replaces it is not followed. Blocks on disk I/O.
    pub fn measure(dir: &Path) -> Self {
        let mut walk = Walk::default();
        let root = open(dir, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        let mut stack = Vec::from_iter(root.and_then(|root| walk.read(root)).ok());

        while let Some(mut level) = stack.pop() {
            let Some(dir) = &level.dir else { continue };
            let Some(name) = level.subdirs.pop() else {
                if let Some(parent) = stack.last_mut() {
                    parent.reopen(dir);
                }
                continue;
            };

            let child = open_dir(dir, name.as_c_str()).and_then(|child| walk.read(child)).ok();
            // A leaf may lack the search permission that `..` needs.
            let child = child.filter(|child| !child.subdirs.is_empty());
            if child.is_some() && stack.len() >= OPEN_LEVELS_MAX {
                level.dir = None;
            }
            stack.push(level);
            stack.extend(child);
        }

        walk.usage
    }
}

#[cfg(target_os = "linux")]
#[derive(Default)]
struct Walk {
    usage: DiskUsage,
    hard_links: HashSet<u64>,
}

/// A directory whose entries are counted, and the subdirectories that remain to be read.
#[cfg(target_os = "linux")]
struct Level {
    dir: Option<OwnedFd>,
    stat: Stat,
    subdirs: Vec<CString>,
}

#[cfg(target_os = "linux")]
impl Walk {
    /// Counts the entries of `dir` that are on its filesystem.
    fn read(&mut self, dir: OwnedFd) -> rustix::io::Result<Level> {
        let own = fstat(&dir)?;
        let mut subdirs = Vec::new();

        for entry in Dir::read_from(&dir)?.map_while(Result::ok) {
            let name = entry.file_name();
            let stat = is_child(name).then(|| statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW).ok()).flatten();
            let Some(stat) = stat.filter(|stat| stat.st_dev == own.st_dev) else { continue };

            if FileType::from_raw_mode(stat.st_mode).is_dir() {
                subdirs.push(name.to_owned());
            } else if stat.st_nlink > 1 && !self.hard_links.insert(stat.st_ino) {
                continue;
            }
            let blocks = u64::try_from(stat.st_blocks).unwrap_or(0);
            self.usage += DiskUsage { bytes: blocks.saturating_mul(BLOCK_BYTES), inodes: 1 };
        }

        Ok(Level { dir: Some(dir), stat: own, subdirs })
    }
}

#[cfg(target_os = "linux")]
impl Level {
    /// Opens the directory if it is closed, unless `child` has moved out of it.
    fn reopen(&mut self, child: &OwnedFd) {
        if self.dir.is_none() {
            let is_same = |stat: Stat| (stat.st_dev, stat.st_ino) == (self.stat.st_dev, self.stat.st_ino);
            self.dir = open_dir(child, c"..").ok().filter(|dir| fstat(dir).is_ok_and(is_same));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn every_branch_of_a_deep_tree_is_measured() {
        let dir = tempfile::tempdir().unwrap();
        let name = "d".repeat(200);
        let mut level = open_dir(rustix::fs::CWD, dir.path()).unwrap();
        for _ in 0..100 {
            for path in ["a", "a/inner", name.as_str(), "z", "z/inner"] {
                rustix::fs::mkdirat(&level, path, Mode::RWXU).unwrap();
            }
            level = open_dir(&level, &name).unwrap();
        }

        assert_eq!(DiskUsage::measure(dir.path()).inodes, 500);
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
