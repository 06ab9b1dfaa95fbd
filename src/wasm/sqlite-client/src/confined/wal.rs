//! Writes and replays a write-ahead log in [SQLite's format](https://www.sqlite.org/fileformat.html#the_write_ahead_log).

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt, sync::Arc};

use component_base::{Entropy, OsEntropy};
use disk_quota::{DiskQuota, Position, Purpose};

use super::directory::read_at;

const HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;
const LITTLE_ENDIAN_MAGIC: u32 = 0x377f_0682;
const BIG_ENDIAN_MAGIC: u32 = 0x377f_0683;
const FORMAT_VERSION: u32 = 3_007_000;

/// Whole pages of one size, by their offset in the database.
pub type Pages = BTreeMap<u64, Vec<u8>>;

/// A position in a log, after its header or a frame.
#[derive(Clone, Copy)]
struct Cursor {
    offset: u64,
    page_bytes: u32,
    /// Random bytes that distinguish the frames from those of an earlier generation.
    salt: [u8; 8],
    /// The checksum covers everything before the position.
    checksum: [u32; 2],
    is_big_endian: bool,
}

impl Cursor {
    /// Returns a header, and the position after it.
    fn start(page_bytes: u32, salt: [u8; 8]) -> (Vec<u8>, Self) {
        let mut cursor = Self { offset: HEADER_BYTES as u64, page_bytes, salt, checksum: [0; 2], is_big_endian: false };
        let mut header = [LITTLE_ENDIAN_MAGIC, FORMAT_VERSION, page_bytes, 0].map(u32::to_be_bytes).concat();
        header.extend(salt);
        cursor.add_to_checksum(&header);
        header.extend(cursor.checksum_bytes());
        (header, cursor)
    }

    /// Returns `None` if `header` is invalid.
    fn parse(header: &[u8; HEADER_BYTES]) -> Option<Self> {
        let [magic, version, page_bytes] = [0, 4, 8].map(|offset| be_u32(&header[offset..]));
        let is_big_endian = magic == BIG_ENDIAN_MAGIC;
        let salt = *header[16..].first_chunk()?;
        let mut cursor = Self { offset: HEADER_BYTES as u64, page_bytes, salt, checksum: [0; 2], is_big_endian };
        cursor.add_to_checksum(&header[..24]);

        let is_valid = (is_big_endian || magic == LITTLE_ENDIAN_MAGIC)
            && version == FORMAT_VERSION
            && page_bytes.is_power_of_two()
            && (512..=65536).contains(&page_bytes)
            && header[24..] == cursor.checksum_bytes();
        is_valid.then_some(cursor)
    }

    /// Moves past a frame, and returns its header. Only the last frame of a transaction has `database_pages`.
    fn advance(&mut self, number: u32, database_pages: u32, page: &[u8]) -> Vec<u8> {
        let mut header = [number, database_pages].map(u32::to_be_bytes).concat();
        self.add_to_checksum(&header);
        self.add_to_checksum(page);
        self.offset += (FRAME_HEADER_BYTES + page.len()) as u64;

        header.extend(self.salt);
        header.extend(self.checksum_bytes());
        header
    }

    /// Reads the next frame into `frame`. Returns its page number and `database_pages`, or `None` at the end of the valid frames.
    fn read_frame(&mut self, wal: &File, frame: &mut [u8]) -> io::Result<Option<(u32, u32)>> {
        let is_complete = read_at(wal, self.offset, frame)?;
        let (header, page) = frame.split_at(FRAME_HEADER_BYTES);
        let number = be_u32(header);
        let database_pages = be_u32(&header[4..]);
        let is_valid = is_complete && number != 0 && self.advance(number, database_pages, page) == header;
        Ok(is_valid.then_some((number, database_pages)))
    }

    fn add_to_checksum(&mut self, bytes: &[u8]) {
        let word = if self.is_big_endian { u32::from_be_bytes } else { u32::from_le_bytes };
        let [first, second] = &mut self.checksum;
        for [one, other] in bytes.as_chunks().0.as_chunks().0 {
            *first = first.wrapping_add(word(*one)).wrapping_add(*second);
            *second = second.wrapping_add(word(*other)).wrapping_add(*first);
        }
    }

    fn checksum_bytes(&self) -> [u8; 8] {
        let [first, second] = self.checksum.map(u64::from);
        (first << 32 | second).to_be_bytes()
    }
}

fn be_u32(bytes: &[u8]) -> u32 {
    bytes.first_chunk().copied().map_or(0, u32::from_be_bytes)
}

/// A log that is being written.
pub struct Wal {
    pub file: Arc<File>,
    end: Cursor,
}

impl Wal {
    /// Starts a new generation, which invalidates all frames in `file`.
    pub fn start(file: Arc<File>, page_bytes: u32) -> io::Result<Self> {
        let mut salt = [0; 8];
        OsEntropy.fill(&mut salt);
        let (header, end) = Cursor::start(page_bytes, salt);
        file.write_all_at(&header, 0)?;
        Ok(Self { file, end })
    }

    /// Returns the length that the log would have with `pages`.
    pub fn length_with(&self, pages: &Pages) -> u64 {
        self.end.offset + pages.values().map(|page| (FRAME_HEADER_BYTES + page.len()) as u64).sum::<u64>()
    }

    /// Appends a transaction, without syncing it. After a failure, the next one overwrites its frames.
    pub fn append(&mut self, pages: &Pages, database_bytes: u64, quota: &DiskQuota) -> io::Result<()> {
        let mut end = self.end;
        let in_pages = |bytes: u64| u32::try_from(bytes / u64::from(self.end.page_bytes)).map_err(io::Error::other);
        let mut frames = Vec::new();
        for (index, (offset, page)) in pages.iter().enumerate() {
            let database_pages = if index + 1 == pages.len() { in_pages(database_bytes)? } else { 0 };
            frames.extend(end.advance(in_pages(offset + page.len() as u64)?, database_pages, page));
            frames.extend(page);
        }

        let position = Position::At(self.end.offset);
        let _reservation = quota.reserve_write(&self.file, position, frames.len(), Purpose::Journal)?;
        self.file.write_all_at(&frames, self.end.offset)?;
        self.end = end;
        Ok(())
    }
}

/// Writes the committed transactions of `wal` to `database`, without syncing it. The log may be crafted.
pub fn replay(wal: &File, database: &File, quota: &DiskQuota) -> io::Result<()> {
    let mut header = [0; HEADER_BYTES];
    read_at(wal, 0, &mut header)?;
    let Some(start) = Cursor::parse(&header) else { return Ok(()) };
    let page_bytes = u64::from(start.page_bytes);
    let mut frame = vec![0; FRAME_HEADER_BYTES + start.page_bytes as usize];

    // The frames after the last commit are from an unfinished transaction.
    let mut last_commit = None;
    let mut cursor = start;
    while let Some((_, database_pages)) = cursor.read_frame(wal, &mut frame)? {
        if database_pages > 0 {
            last_commit = Some((cursor.offset, database_pages));
        }
    }
    let Some((end, database_pages)) = last_commit else { return Ok(()) };

    let mut cursor = start;
    while cursor.offset < end
        && let Some((number, _)) = cursor.read_frame(wal, &mut frame)?
    {
        if number <= database_pages {
            let offset = u64::from(number - 1) * page_bytes;
            let page = &frame[FRAME_HEADER_BYTES..];
            let _reservation = quota.reserve_write(database, Position::At(offset), page.len(), Purpose::Database)?;
            database.write_all_at(page, offset)?;
        }
    }

    let size = u64::from(database_pages) * page_bytes;
    let _reservation = quota.reserve_size(database, size)?;
    database.set_len(size)
}
