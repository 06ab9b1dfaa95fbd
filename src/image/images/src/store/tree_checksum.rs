//! The checksum of a directory of unpacked files. It ignores owners, modes and times, which a copy may not preserve.

use std::{
    collections::{HashMap, hash_map::Entry},
    fs::{self, File},
    io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use crc32fast::Hasher;
use serde::{Deserialize, Serialize};

use crate::compile::checksum;

/// The content of a larger tree is not read, because that would delay its first container by seconds on an SD card.
const CONTENT_BYTES_MAX: u64 = 16 << 20;

/// Two CRC-32s of a tree. The way in which they are computed is part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeChecksum {
    /// Covers the names, the sizes of files and the targets of symlinks.
    listing: u32,
    /// Covers the content of the files, unless the tree is too large.
    content: Option<u32>,
}

impl TreeChecksum {
    /// Reads the tree at `root`, without following symlinks.
    pub fn of(root: &Path) -> io::Result<Self> {
        let mut listing = Hasher::new();
        let mut files = Vec::new();
        // Hard links count once: BusyBox has hundreds.
        let mut sizes = HashMap::new();
        let mut dirs = vec![PathBuf::new()];
        while let Some(dir) = dirs.pop() {
            let mut entries = fs::read_dir(root.join(&dir))?.collect::<io::Result<Vec<_>>>()?;
            entries.sort_by_cached_key(fs::DirEntry::file_name);
            for entry in entries {
                let name = dir.join(entry.file_name());
                listing.update(name.as_os_str().as_bytes());
                listing.update(&[0]);

                let data = entry.metadata()?;
                if data.is_dir() {
                    dirs.push(name);
                } else if data.is_symlink() {
                    listing.update(fs::read_link(entry.path())?.as_os_str().as_bytes());
                } else if data.is_file() {
                    listing.update(&data.len().to_le_bytes());
                    sizes.insert(data.ino(), data.len());
                    files.push((data.ino(), name));
                }
            }
        }

        let is_small = sizes.into_values().fold(0, u64::saturating_add) <= CONTENT_BYTES_MAX;
        let content = is_small.then(|| content_checksum(root, &files)).transpose()?;
        Ok(Self { listing: listing.finalize(), content })
    }

    /// Whether both can be of the same tree. A copy that separates hard links may have become too large.
    pub fn matches(self, other: Self) -> bool {
        self.listing == other.listing && self.content.zip(other.content).is_none_or(|(own, other)| own == other)
    }
}

/// `files` has the inode number and the relative path of each file.
fn content_checksum(root: &Path, files: &[(u64, PathBuf)]) -> io::Result<u32> {
    let mut hasher = Hasher::new();
    let mut known = HashMap::new();
    for (inode, name) in files {
        let of_file = match known.entry(inode) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => *entry.insert(checksum(File::open(root.join(name))?)?),
        };
        hasher.update(&of_file.to_le_bytes());
    }
    Ok(hasher.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_checksum_matches_only_the_same_tree() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = dir.path().join("etc/motd");
        fs::create_dir(dir.path().join("etc")).expect("a directory");
        std::os::unix::fs::symlink("etc/motd", dir.path().join("link")).expect("a symlink");
        let stored: TreeChecksum =
            serde_json::from_str(r#"{"listing":2766003025,"content":2986053857}"#).expect("a checksum");
        let matches = || stored.matches(TreeChecksum::of(dir.path()).expect("a readable tree"));

        assert!(!matches(), "the file is missing");
        for content in ["hello", "hellp", "hel", ""] {
            fs::write(&file, content).expect("write succeeds");
            assert_eq!(matches(), content == "hello", "{content:?}");
        }
    }
}
