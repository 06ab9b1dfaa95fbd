//! Extracts an archive.

use std::{
    fs::File,
    io::{self, BufReader, Read},
    path::Path,
};

use rustix::fs::{FallocateFlags, fallocate, syncfs};
use tar::Archive;

const BUFFER_BYTES: usize = 1 << 20;

/// Durably extracts `archive` into the empty directory `dir`. No entry can leave `dir`, and owners are set only as root.
///
/// A writable `archive` is erased as it is read, so that the disk need not hold the volume twice. This blocks.
pub fn unpack(archive: File, dir: &Path) -> io::Result<()> {
    let mut archive = Archive::new(BufReader::with_capacity(BUFFER_BYTES, ErasingReader { file: archive, offset: 0 }));
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(rustix::process::geteuid().is_root());
    archive.unpack(dir)?;
    Ok(syncfs(File::open(dir)?)?)
}

struct ErasingReader {
    file: File,
    offset: u64,
}

impl Read for ErasingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        // Not every filesystem supports holes.
        let _ =
            fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, self.offset, count as u64);
        self.offset += count as u64;
        Ok(count)
    }
}
