//! A read position in a log that may be rotated at any time, also several times between two reads.
//!
//! Files are identified by their inodes, because their names change. An open file's inode is not reused.

use std::{
    io::{self, SeekFrom},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use cri::log::rotation::rotated_files;
use fs_utils::untrusted::open_regular_file;
use tokio::{
    fs::File,
    io::{AsyncReadExt, AsyncSeekExt},
};

const CHUNK_BYTES: usize = 64 << 10;
/// Limits the memory and the time that a file without newlines takes. Runtimes split lines at about 16 KiB by default.
const ENTRY_BYTES_MAX: usize = 4 << 20;

/// Reads whole entries from the files of a log, in order.
pub(super) struct Cursor {
    path: PathBuf,
    follow: bool,
    reading: Segment,
    /// The file to read after this one. Once it is known, nothing more is written to this one.
    next: Option<Segment>,
}

/// One open file of a log.
struct Segment {
    file: File,
    inode: u64,
    /// The size when the file was opened.
    size: u64,
    /// The start of the first unread entry.
    offset: u64,
}

impl Cursor {
    /// Starts at the most recently rotated file, or at the last `tail` entries. Otherwise a request right after a
    /// rotation would return nothing. Without `follow`, later entries are ignored, so that a fast writer cannot prolong
    /// the request.
    pub async fn open(path: &Path, tail: Option<usize>, follow: bool) -> io::Result<Self> {
        let current = Segment::open(path).await?;
        let mut rotated = list_rotated(path).await?;

        // Since it was opened, the current file may have been rotated, or even removed with all older ones.
        if let Some(current) = &current {
            let is_removed = current.file.metadata().await?.nlink() == 0;
            rotated = rotated.into_iter().take_while(|(_, inode)| !is_removed && *inode != current.inode).collect();
        }
        let older = match rotated.last() {
            Some((path, _)) => Segment::open(path).await?,
            None => None,
        };

        let mut segments: Vec<Segment> = older.into_iter().chain(current).collect();
        if let Some(mut lines) = tail {
            for segment in segments.iter_mut().rev() {
                let (offset, found) = tail_start(&mut segment.file, segment.size, lines).await?;
                segment.offset = offset;
                lines -= found;
            }
        }

        let mut segments = segments.into_iter();
        let reading = segments.next().ok_or(io::ErrorKind::NotFound)?;
        Ok(Self { path: path.to_owned(), follow, reading, next: segments.next() })
    }

    /// Returns the next entries, or `None` if there are none yet.
    pub async fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        loop {
            let end = if self.follow { u64::MAX } else { self.reading.size };
            if let Some(entries) = self.reading.read(end).await? {
                return Ok(Some(entries));
            }

            if let Some(next) = self.next.take() {
                self.reading = next;
                continue;
            }
            if self.follow {
                // This file may have grown just before it was rotated, so it is read once more.
                self.next = self.find_next().await?;
            }
            if self.next.is_none() {
                return Ok(None);
            }
        }
    }

    /// Opens the file that follows the one being read. If that one was removed, all remaining files are newer.
    async fn find_next(&self) -> io::Result<Option<Segment>> {
        // Open the current file first. If it is rotated meanwhile, the list includes it.
        let current = Segment::open(&self.path).await?;
        if current.as_ref().is_some_and(|current| current.inode == self.reading.inode) {
            return Ok(None);
        }

        let rotated = list_rotated(&self.path).await?;
        // Starting after the last name of the inode keeps hard links from forming a cycle.
        let position = rotated.iter().rposition(|(_, inode)| *inode == self.reading.inode);
        for (path, _) in &rotated[position.map_or(0, |position| position + 1)..] {
            if let Some(next) = Segment::open(path).await? {
                return Ok(Some(next));
            }
        }
        Ok(current)
    }
}

impl Segment {
    /// Returns `None` if the file does not exist.
    async fn open(path: &Path) -> io::Result<Option<Self>> {
        let path = path.to_owned();
        let file = match component_base::blocking::run(move || open_regular_file(&path)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => File::from_std(opened?),
        };
        let metadata = file.metadata().await?;
        Ok(Some(Self { file, inode: metadata.ino(), size: metadata.len(), offset: 0 }))
    }

    /// Reads whole entries up to the offset `end`. An incomplete entry is read again next time, because a writer that
    /// runs out of space truncates it.
    async fn read(&mut self, end: u64) -> io::Result<Option<Vec<u8>>> {
        let mut length = CHUNK_BYTES;
        loop {
            let mut entries = Vec::with_capacity(length);
            self.file.seek(SeekFrom::Start(self.offset)).await?;
            let limit = end.saturating_sub(self.offset).min(length as u64);
            (&mut self.file).take(limit).read_to_end(&mut entries).await?;

            if let Some(last) = entries.iter().rposition(|byte| *byte == b'\n') {
                entries.truncate(last + 1);
                self.offset += entries.len() as u64;
                return Ok(Some(entries));
            }
            if entries.len() < length {
                return Ok(None);
            }
            if length >= ENTRY_BYTES_MAX {
                return Err(entry_too_long());
            }
            // Other runtimes may write longer entries.
            length *= 2;
        }
    }
}

/// Lists the paths and inodes of the rotated files, oldest first.
async fn list_rotated(path: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let path = path.to_owned();
    let list = move || {
        let with_inode = |path: PathBuf| path.symlink_metadata().ok().map(|metadata| (path, metadata.ino()));
        Ok(rotated_files(&path)?.into_iter().filter_map(with_inode).collect())
    };
    component_base::blocking::run(list).await
}

/// Returns the offset of the last `lines` whole entries of the first `length` bytes, and how many were found. The size
/// of a file can end inside an entry that is being written.
async fn tail_start(file: &mut File, length: u64, lines: usize) -> io::Result<(u64, usize)> {
    let mut block = vec![0; CHUNK_BYTES];
    let mut end = length;
    let mut entry_end = length;
    let mut seen = 0;
    while end > 0 {
        if entry_end - end > ENTRY_BYTES_MAX as u64 {
            return Err(entry_too_long());
        }

        let start = end.saturating_sub(CHUNK_BYTES as u64);
        // A block is at most CHUNK_BYTES long.
        let size = usize::try_from(end - start).unwrap_or(CHUNK_BYTES);
        file.seek(SeekFrom::Start(start)).await?;
        file.read_exact(&mut block[..size]).await?;

        for offset in (0..size).rev().filter(|offset| block[*offset] == b'\n') {
            if seen == lines {
                return Ok((start + offset as u64 + 1, lines));
            }
            seen += 1;
            entry_end = start + offset as u64;
        }

        end = start;
    }

    Ok((0, seen))
}

fn entry_too_long() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("a log entry exceeds {} MiB", ENTRY_BYTES_MAX >> 20))
}
