//! Computes the blocks that a write allocates.

use std::{io, os::fd::BorrowedFd};

use rustix::fs::{AtFlags, FileType, SeekFrom, StatxFlags, makedev, seek, statx};

/// The usual block size. Where it is larger, the next measurement corrects the estimate.
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// The unit of `stx_blocks`.
const SECTOR_BYTES: u64 = 512;

/// The start of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Position {
    /// An offset in bytes.
    At(u64),
    /// The end of the file.
    End,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct FileInfo {
    pub device: u64,
    pub size: u64,
    /// The bytes in allocated blocks.
    pub allocated: u64,
    pub is_deleted: bool,
    is_regular: bool,
}

impl FileInfo {
    pub fn of(file: BorrowedFd<'_>) -> io::Result<Self> {
        // A plain `fstat` would make NFS flush the file.
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let stat =
            statx(file, c"", flags, StatxFlags::TYPE | StatxFlags::NLINK | StatxFlags::SIZE | StatxFlags::BLOCKS)?;
        Ok(Self {
            device: makedev(stat.stx_dev_major, stat.stx_dev_minor),
            size: stat.stx_size,
            allocated: stat.stx_blocks.saturating_mul(SECTOR_BYTES),
            is_deleted: stat.stx_nlink == 0,
            is_regular: FileType::from_raw_mode(stat.stx_mode.into()) == FileType::RegularFile,
        })
    }

    /// Returns an upper bound of the bytes that writing `length` bytes allocates.
    pub fn growth(self, file: BorrowedFd<'_>, position: Position, length: u64) -> u64 {
        if length == 0 || !self.is_regular {
            return 0;
        }

        let start = match position {
            Position::At(offset) => offset,
            Position::End => self.size,
        };
        let first_block = start / BLOCK_BYTES;
        let end_block = start.saturating_add(length).div_ceil(BLOCK_BYTES);

        let first_new_block = match position {
            _ if self.allocated >= self.size => self.size.div_ceil(BLOCK_BYTES),
            // In a sparse file, everything from the next hole on may be unallocated.
            Position::At(_) => seek(file, SeekFrom::Hole(start)).map_or(first_block, |hole| hole.div_ceil(BLOCK_BYTES)),
            Position::End => first_block,
        };
        end_block.saturating_sub(first_new_block.max(first_block)).saturating_mul(BLOCK_BYTES)
    }
}
