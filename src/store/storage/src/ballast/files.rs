//! The files that hold the reserve.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
};

use fs_utils::ignore_not_found;
use rustix::fs::{FallocateFlags, fallocate};

use crate::wal;

/// The directory of the spare inodes, within the database directory.
const INODES_DIR: &str = "ballast-inodes";
/// The step in which the ballast grows on a full disk. A failed `fallocate` may allocate nothing, even if most of it
/// fits.
const GROWTH_BYTES: u64 = 256 << 10;
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

pub(super) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn unless_disk_full(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if is_disk_full(&error) { Ok(()) } else { Err(error) })
}

/// A file that only occupies space.
#[derive(Debug)]
pub(super) struct BallastFile {
    path: PathBuf,
}

impl BallastFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path }
    }

    pub(super) fn size(&self) -> u64 {
        fs::metadata(&self.path).map_or(0, |file| file.len())
    }

    /// Grows the file to `size`, or until the disk is full.
    pub(super) fn grow_to(&mut self, size: u64) -> io::Result<()> {
        let start = self.size();
        if start >= size {
            return Ok(());
        }

        unless_disk_full(File::options().create(true).truncate(false).write(true).open(&self.path).and_then(|file| {
            let fits = fallocate(&file, FallocateFlags::empty(), start, size - start).is_ok();
            let mut offset = if fits { size } else { start };
            while offset < size {
                let length = GROWTH_BYTES.min(size - offset);
                allocate(&file, offset, length)?;
                offset += length;
            }
            file.sync_all()
        }))
    }

    /// Releases up to `bytes`, and returns how many.
    pub(super) fn shrink_by(&mut self, bytes: u64) -> u64 {
        let size = self.size();
        let released = bytes.min(size);
        if released == 0 {
            return 0;
        }

        // Some filesystems reuse the blocks only once the truncation is durable.
        let truncate = |file: File| file.set_len(size - released).and_then(|()| file.sync_all());
        match File::options().write(true).open(&self.path).and_then(truncate) {
            Ok(()) => released,
            Err(error) => {
                tracing::error!(path = %self.path.display(), %error, "failed to release ballast");
                0
            }
        }
    }

    pub(super) fn remove(self) -> io::Result<()> {
        ignore_not_found(fs::remove_file(self.path))
    }
}

fn allocate(file: &File, offset: u64, length: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), offset, length) {
        Err(rustix::io::Errno::OPNOTSUPP) => {
            file.write_all_at(&vec![0; usize::try_from(length).map_err(io::Error::other)?], offset)
        }
        allocated => Ok(allocated?),
    }
}

/// Empty files that only occupy inodes, numbered from 0.
#[derive(Debug)]
pub(super) struct SpareInodes {
    dir: PathBuf,
    count: u64,
}

impl SpareInodes {
    pub(super) fn open(database_dir: &Path) -> Self {
        let dir = database_dir.join(INODES_DIR);
        let count = fs::read_dir(&dir).map_or(0, |files| files.count() as u64);
        Self { dir, count }
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Creates files until there are `count`, or the disk is full.
    pub(super) fn grow_to(&mut self, count: u64) -> io::Result<()> {
        if self.count >= count {
            return Ok(());
        }

        unless_disk_full(fs::create_dir_all(&self.dir).and_then(|()| {
            while self.count < count {
                File::create(self.dir.join(self.count.to_string()))?;
                self.count += 1;
            }
            Ok(())
        }))
    }

    /// Releases up to `count` inodes.
    pub(super) fn shrink_by(&mut self, count: u64) {
        for _ in 0..count.min(self.count) {
            self.count -= 1;
            if let Err(error) = ignore_not_found(fs::remove_file(self.dir.join(self.count.to_string()))) {
                tracing::error!(path = %self.dir.display(), %error, "failed to release a spare inode");
            }
        }
    }

    pub(super) fn remove(self) -> io::Result<()> {
        ignore_not_found(fs::remove_dir_all(self.dir))
    }
}

/// The WAL file that RocksDB appends to.
pub(super) struct WalFile(File);

impl WalFile {
    pub(super) fn newest(database_dir: &Path) -> Option<Self> {
        let (_, path) = wal::files(database_dir).max()?;
        File::options().write(true).open(path).ok().map(Self)
    }

    /// Returns the bytes that are allocated beyond the end of the file.
    pub(super) fn preallocated(&self) -> u64 {
        self.0.metadata().map_or(0, |file| (file.blocks() * STAT_BLOCK_BYTES).saturating_sub(file.len()))
    }

    /// Allocates `bytes` beyond the end of the file, without changing its length.
    pub(super) fn preallocate(&self, bytes: u64) -> io::Result<()> {
        Ok(fallocate(&self.0, FallocateFlags::KEEP_SIZE, self.0.metadata()?.len(), bytes)?)
    }
}
