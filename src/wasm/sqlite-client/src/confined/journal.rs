//! A rollback journal, which stays in memory until its transaction spills.

use std::{
    fs::File,
    io::{self, Read},
    os::unix::fs::FileExt,
};

use disk_quota::{DiskQuota, Position, Purpose};

use super::directory::read_at;

/// The length of a journal's magic number, without which SQLite does not roll it back.
const MAGIC_BYTES: usize = 8;

pub enum Journal {
    Memory(Vec<u8>),
    File(File),
}

impl Journal {
    /// Continues in `file`, which is as durable as SQLite believes the journal to be.
    pub fn move_to(&mut self, file: File, quota: &DiskQuota) -> io::Result<()> {
        let Self::Memory(content) = self else { return Ok(()) };
        let mut target = Self::File(file);

        // SQLite writes the magic number between two syncs, so that it never covers records that are torn.
        let (magic, rest) = content.split_at(MAGIC_BYTES.min(content.len()));
        let was_synced = magic.iter().any(|byte| *byte != 0);
        for (offset, part) in [(magic.len(), rest), (0, magic)] {
            target.write(offset as u64, part, quota)?;
            if was_synced {
                target.sync()?;
            }
        }

        *self = target;
        Ok(())
    }

    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<bool> {
        match self {
            Self::Memory(content) => {
                let mut rest = content.get(offset as usize..).unwrap_or_default();
                Ok(rest.read(buffer)? == buffer.len())
            }
            Self::File(file) => read_at(file, offset, buffer),
        }
    }

    /// The caller limits the size in memory.
    pub fn write(&mut self, offset: u64, data: &[u8], quota: &DiskQuota) -> io::Result<()> {
        match self {
            Self::Memory(content) => {
                let range = offset as usize..offset as usize + data.len();
                content.resize(content.len().max(range.end), 0);
                content[range].copy_from_slice(data);
                Ok(())
            }
            Self::File(file) => {
                let _reservation = quota.reserve_write(&*file, Position::At(offset), data.len(), Purpose::Journal)?;
                file.write_all_at(data, offset)
            }
        }
    }

    pub fn truncate(&mut self, size: u64) -> io::Result<()> {
        match self {
            Self::Memory(content) => {
                content.truncate(size as usize);
                Ok(())
            }
            Self::File(file) => file.set_len(size),
        }
    }

    pub fn sync(&self) -> io::Result<()> {
        match self {
            Self::Memory(_) => Ok(()),
            Self::File(file) => file.sync_data(),
        }
    }

    pub fn size(&self) -> io::Result<u64> {
        match self {
            Self::Memory(content) => Ok(content.len() as u64),
            Self::File(file) => Ok(file.metadata()?.len()),
        }
    }
}
