//! WAL recovery: distinguishes a torn tail after a power loss from corruption of synced data.
//!
//! A disk may persist unsynced writes in any order, or not at all. Anything after the last sync can be missing: a WAL
//! file can end early, even mid-record, or contain a *hole* (a zeroed sector followed by data), while the next WAL file
//! is intact. RocksDB would skip the missing part and continue, recovering later writes without earlier ones. None of
//! these writes was acknowledged, so this module truncates everything from the first gap on, in that file and all later
//! ones.
//!
//! Synced data is never lost this way. To distinguish the two cases, every write ends with a marker that holds the last
//! synced sequence number ([`with_sync_marker`]). If a later marker covers the gap, the disk has corrupted synced data,
//! and nothing is truncated. The final writes, which no marker follows, are checked by [`crate::watermark`].
//!
//! A record whose *length* field is corrupt can appear to extend past the end of the file, like a torn record. But its
//! payload is complete, so its checksum, which does not cover the length, matches for some shorter length.
//!
//! ```text
//! WAL and manifest      32 KiB blocks: record, record, …
//! record                checksum u32 │ length u16 │ type u8 │ payload    (little-endian; the type marks fragments)
//! write batch           sequence number u64 │ count u32 │ changes │ sync marker
//! ```

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, Read},
    path::{Path, PathBuf},
};

use rocksdb::WriteBatch;

use crate::StoreError;

const BLOCK: usize = 32 << 10;
const HEADER: usize = 7;
/// The offset of the record type in the header.
const TYPE_OFFSET: usize = 6;
/// The unit that a disk writes atomically.
const SECTOR: usize = 512;

/// Record types: a complete write batch, or its first or last fragment. Middle fragments have type 3.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const LAST: u8 = 4;

/// Size of a write batch's header: sequence number and count.
const BATCH_HEADER: usize = 12;
/// Prefix of a sync marker: RocksDB's tag for WAL-only log data, the length, and a label. The sequence number follows,
/// inverted, because trailing zeros would look like a hole.
const SYNC_MARKER: &[u8] = b"\x03\x0esynced";

/// Returns `batch` with a marker stating that everything up to sequence number `synced` is durable.
pub(crate) fn with_sync_marker(batch: &WriteBatch, synced: u64) -> WriteBatch {
    WriteBatch::from_data(&[batch.data(), SYNC_MARKER, &(!synced).to_le_bytes()].concat())
}

/// Returns the number and path of each WAL file of the database at `path`, in no order.
pub(crate) fn files(path: &Path) -> impl Iterator<Item = (u64, PathBuf)> + use<> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((file_number(entry.file_name().to_str()?)?, entry.path())))
}

fn file_number(name: &str) -> Option<u64> {
    name.strip_suffix(".log")?.parse().ok()
}

/// Returns the length of a WAL or manifest file without an incomplete record at its end.
pub(crate) fn complete_length(path: &Path) -> io::Result<u64> {
    Ok(Contents::read(&mut File::open(path)?)?.end)
}

/// Checks the manifest and all WAL files of the database at `path`, and truncates the torn remains of unsynced writes.
/// Everything that remains is durable.
///
/// # Errors
/// Fails if synced data is missing, a file ends in a record with a corrupt length, or on an I/O error.
pub(crate) fn repair(path: &Path) -> Result<(), StoreError> {
    if !path.exists() {
        return Ok(());
    }

    let mut logs = BTreeMap::new();
    for file in fs::read_dir(path).map_err(io_error(path))? {
        let file = file.map_err(io_error(path))?.path();
        let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if let Some(number) = file_number(&name) {
            logs.insert(number, file);
        } else if name.starts_with("MANIFEST-") {
            let contents = read(&file)?;
            if contents.tail == Tail::Torn {
                truncate(&file, contents.end)?;
            }
        }
    }

    repair_logs(&logs.into_values().collect::<Vec<PathBuf>>())
}

/// Repairs the WAL files, given oldest first.
fn repair_logs(logs: &[PathBuf]) -> Result<(), StoreError> {
    let mut next: Option<u64> = None;
    for (number, log) in logs.iter().enumerate() {
        let contents = read(log)?;
        // The previous file may have lost its tail exactly at a batch boundary. Deleted WAL files and SST ingestion
        // also leave gaps in the sequence numbers, but in those cases everything before the gap was synced.
        if let (Some(next), Some(first)) = (next, contents.first)
            && first > next
            && AfterGap::read(&logs[number..], 0)?.synced.is_some_and(|synced| synced < next)
        {
            return truncate_from(&logs[number..], 0);
        }

        next = contents.next.or(next);
        match contents.tail {
            Tail::Clean => {}
            Tail::Corrupt | Tail::BadLength { .. } => return Ok(()),
            Tail::Torn => {
                let after_gap = AfterGap::read(&logs[number..], contents.end)?;
                if after_gap.synced.zip(next.or(after_gap.first)).is_some_and(|(synced, missing)| synced >= missing) {
                    let message =
                        format!("synced data after byte {} is missing, but later writes are present", contents.end);
                    return Err(StoreError::Corrupt { file: log.display().to_string(), message });
                }
                return truncate_from(&logs[number..], contents.end);
            }
        }
    }

    Ok(())
}

/// The result of parsing a WAL or manifest file.
#[derive(Debug, Default)]
struct Contents {
    /// The sequence number of the first batch, if any.
    first: Option<u64>,
    /// The sequence number after the last complete batch.
    next: Option<u64>,
    /// The offset at which the last complete batch ends.
    end: u64,
    /// The state of the file after that offset.
    tail: Tail,
    /// The header bytes of a batch whose last fragment has not been read yet.
    batch_header: Option<Vec<u8>>,
}

/// The state of a file after its last complete batch.
#[derive(Debug, Default, PartialEq, Eq)]
enum Tail {
    #[default]
    Clean,
    /// Data is missing: the file is cut short or has a hole.
    Torn,
    /// A record is corrupt. RocksDB reports that itself.
    Corrupt,
    /// A complete record has a corrupt length field.
    BadLength { at: u64, length: usize, true_length: usize },
}

/// Syncs and parses a file. A killed process may have left data in the page cache; syncing it now means that a later
/// recovery never has to distinguish its loss from corruption.
fn read(path: &Path) -> Result<Contents, StoreError> {
    let mut file = File::open(path).map_err(io_error(path))?;
    file.sync_all().map_err(io_error(path))?;
    let contents = Contents::read(&mut file).map_err(io_error(path))?;
    let Tail::BadLength { at, length, true_length } = contents.tail else { return Ok(contents) };
    let message = format!(
        "the record at byte {at} has length {length}, which exceeds the file, but its checksum matches length \
        {true_length}"
    );
    Err(StoreError::Corrupt { file: path.display().to_string(), message })
}

impl Contents {
    fn read(from: &mut impl Read) -> io::Result<Self> {
        let mut contents = Self::default();
        let mut start = 0;
        let mut block = Vec::with_capacity(BLOCK);
        loop {
            block.clear();
            from.by_ref().take(BLOCK as u64).read_to_end(&mut block)?;

            let is_last = block.len() < BLOCK;
            let mut at = 0;
            while let Some(header) = block.get(at..at + HEADER) {
                let end = at + HEADER + length(header);
                let record = block.get(at + HEADER..end);
                if let Some(record) = record.filter(|record| checksum_matches(header, record)) {
                    if !contents.add(header[TYPE_OFFSET], record, start + end as u64) {
                        contents.tail = Tail::Corrupt;
                        return Ok(contents);
                    }
                    at = end;
                    continue;
                }

                let is_torn = record.is_none() && is_last;
                let true_length = is_torn.then(|| find_true_length(header, &block[at + HEADER..])).flatten();
                contents.tail = match true_length {
                    Some(true_length) => Tail::BadLength { at: start + at as u64, length: length(header), true_length },
                    None if is_torn || has_hole(&block, at, end) => Tail::Torn,
                    None => Tail::Corrupt,
                };
                return Ok(contents);
            }

            if is_last {
                if at < block.len() || contents.batch_header.is_some() {
                    contents.tail = Tail::Torn;
                }
                return Ok(contents);
            }
            start += BLOCK as u64;
        }
    }

    /// Adds a record that ends at offset `end`. Returns `false` for a continuation fragment without a first fragment.
    fn add(&mut self, kind: u8, record: &[u8], end: u64) -> bool {
        if matches!(kind, FULL | FIRST) {
            self.batch_header = Some(Vec::with_capacity(BATCH_HEADER));
        }

        let Some(batch_header) = &mut self.batch_header else { return false };
        batch_header.extend_from_slice(&record[..record.len().min(BATCH_HEADER - batch_header.len())]);
        if matches!(kind, FULL | LAST) {
            if let Some((first, next)) = sequence_range(batch_header) {
                self.first.get_or_insert(first);
                self.next = Some(next);
            }
            self.batch_header = None;
            self.end = end;
        }
        true
    }
}

/// The data that is still readable after a gap.
#[derive(Debug, Default)]
struct AfterGap {
    /// The sequence number of the first batch after the gap.
    first: Option<u64>,
    /// The highest sync marker after the gap.
    synced: Option<u64>,
}

impl AfterGap {
    /// Scans the first of `logs` from byte `from`, and the others completely.
    fn read(logs: &[PathBuf], from: u64) -> Result<Self, StoreError> {
        let mut after_gap = Self::default();
        let mut skipped = usize::try_from(from).unwrap_or(0);
        for log in logs {
            let bytes = fs::read(log).map_err(io_error(log))?;
            for (number, block) in bytes.chunks(BLOCK).enumerate() {
                after_gap.add(block, skipped.saturating_sub(number * BLOCK));
            }
            skipped = 0;
        }
        Ok(after_gap)
    }

    /// Searches a block for valid records at every offset, since record boundaries are unknown after a gap.
    fn add(&mut self, block: &[u8], mut at: usize) {
        while let Some(header) = block.get(at..at + HEADER) {
            let end = at + HEADER + length(header);
            let record = block.get(at + HEADER..end).filter(|_| (FULL..=LAST).contains(&header[TYPE_OFFSET]));
            let Some(record) = record.filter(|record| checksum_matches(header, record)) else {
                at += 1;
                continue;
            };

            at = end;
            if self.first.is_none() && matches!(header[TYPE_OFFSET], FULL | FIRST) {
                self.first = sequence_range(record).map(|(first, _)| first);
            }
            if matches!(header[TYPE_OFFSET], FULL | LAST) {
                self.synced = self.synced.max(sync_marker(record));
            }
        }
    }
}

/// Returns a batch's first sequence number and the one after its last.
fn sequence_range(write: &[u8]) -> Option<(u64, u64)> {
    let (first, rest) = write.split_first_chunk()?;
    let first = u64::from_le_bytes(*first);
    Some((first, first.saturating_add(u32::from_le_bytes(*rest.first_chunk()?).into())))
}

/// Returns the sequence number in a batch's sync marker.
fn sync_marker(write: &[u8]) -> Option<u64> {
    let (rest, synced) = write.split_last_chunk()?;
    rest.ends_with(SYNC_MARKER).then(|| !u64::from_le_bytes(*synced))
}

/// Whether the record contains a hole: zeros from its start to the end of that sector, or in any later sector. The
/// first case arises because previously synced data ends at a record boundary.
fn has_hole(block: &[u8], at: usize, end: usize) -> bool {
    let zeros = |from: usize, to: usize| block[from..to.min(block.len())].iter().all(|byte| *byte == 0);
    let next = (at / SECTOR + 1) * SECTOR;
    zeros(at, next) || (next..end.min(block.len())).step_by(SECTOR).any(|sector| zeros(sector, sector + SECTOR))
}

/// Truncates the first of `logs` at byte `at` and empties the others. Works newest first, so that after another power
/// loss the next start finds the same gap and resumes.
fn truncate_from(logs: &[PathBuf], at: u64) -> Result<(), StoreError> {
    logs.iter().enumerate().rev().try_for_each(|(number, log)| truncate(log, if number == 0 { at } else { 0 }))
}

/// Truncates a file durably.
fn truncate(path: &Path, at: u64) -> Result<(), StoreError> {
    let file = OpenOptions::new().write(true).open(path).map_err(io_error(path))?;
    let length = file.metadata().map_err(io_error(path))?.len();
    if length > at {
        file.set_len(at).and_then(|()| file.sync_all()).map_err(io_error(path))?;
        tracing::warn!(file = %path.display(), at, length, "truncated unsynced data left by a power loss");
    }
    Ok(())
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> StoreError {
    move |error| StoreError::Io(format!("{}: {error}", path.display()))
}

/// For a record whose header claims more bytes than `rest` has, finds a shorter length at which the checksum matches
/// and the block ends or another record starts. A false match for a torn record needs a 32-bit collision in one of at
/// most 32,768 prefixes.
fn find_true_length(header: &[u8], rest: &[u8]) -> Option<usize> {
    let mut sum = crc32c::crc32c(&header[TYPE_OFFSET..]);
    for true_length in 0..=rest.len() {
        if masked(sum) == checksum(header) && starts_with_record(&rest[true_length..]) {
            return Some(true_length);
        }
        sum = crc32c::crc32c_append(sum, rest.get(true_length..=true_length).unwrap_or_default());
    }
    None
}

/// Whether `bytes` is empty or starts with a valid or torn record.
fn starts_with_record(bytes: &[u8]) -> bool {
    let Some((header, rest)) = bytes.split_at_checked(HEADER) else { return true };
    rest.get(..length(header)).is_none_or(|record| checksum_matches(header, record))
}

/// Whether a record's checksum matches.
fn checksum_matches(header: &[u8], record: &[u8]) -> bool {
    masked(crc32c::crc32c_append(crc32c::crc32c(&header[TYPE_OFFSET..]), record)) == checksum(header)
}

fn checksum(header: &[u8]) -> u32 {
    u32::from_le_bytes([header[0], header[1], header[2], header[3]])
}

fn length(header: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([header[4], header[5]]))
}

/// Applies RocksDB's CRC-32C masking.
fn masked(sum: u32) -> u32 {
    sum.rotate_right(15).wrapping_add(0xa282_ead8)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIDDLE: u8 = 3;

    /// Appends a batch as RocksDB does, with one record for each block that it spans.
    fn add(log: &mut Vec<u8>, write: &[u8]) {
        let mut kind = FULL;
        let mut write = write;
        loop {
            let left = BLOCK - log.len() % BLOCK;
            if left < HEADER {
                log.resize(log.len() + left, 0);
                continue;
            }

            let (part, rest) = write.split_at(write.len().min(left - HEADER));
            kind = match (kind, rest.is_empty()) {
                (FULL, true) => FULL,
                (FULL, false) => FIRST,
                (_, true) => LAST,
                (_, false) => MIDDLE,
            };

            let sum = masked(crc32c::crc32c_append(crc32c::crc32c(&[kind]), part));
            let length = u16::try_from(part.len()).unwrap();
            log.extend([&sum.to_le_bytes()[..], &length.to_le_bytes(), &[kind], part].concat());
            if rest.is_empty() {
                return;
            }
            write = rest;
        }
    }

    /// Builds a batch with one sequence number and a sync marker.
    fn write(number: u64, bytes: &[u8], synced: u64) -> Vec<u8> {
        [&number.to_le_bytes()[..], &1_u32.to_le_bytes(), bytes, SYNC_MARKER, &(!synced).to_le_bytes()].concat()
    }

    fn write_logs(dir: &Path, logs: &[Vec<u8>]) {
        for (number, log) in logs.iter().enumerate() {
            fs::write(dir.join(format!("{number:06}.log")), log).unwrap();
        }
    }

    fn read_logs(dir: &Path, logs: &[Vec<u8>]) -> Vec<Vec<u8>> {
        (0..logs.len()).map(|number| fs::read(dir.join(format!("{number:06}.log"))).unwrap()).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn recovery_keeps_a_prefix_that_includes_all_synced_writes(
            writes in prop::collection::vec((0..6000_usize, prop::bool::weighted(0.15), prop::bool::weighted(0.3)), 1..50),
            lengths in prop::collection::vec(any::<prop::sample::Index>(), 50),
            whole in any::<bool>(),
            lost in prop::collection::vec(prop::bool::weighted(0.1), 1..200),
        ) {
            let mut logs = vec![Vec::new()];
            let mut ends = Vec::new();
            let mut synced = 0;
            let mut durable = Vec::new();
            for (at, (length, new_file, sync)) in writes.into_iter().enumerate() {
                if new_file {
                    logs.push(Vec::new());
                }

                let number = at as u64 + 1;
                let log = logs.last_mut().unwrap();
                add(log, &write(number, &vec![7; length], synced));
                let end = log.len();
                ends.push((logs.len() - 1, end));

                // The first write to a database is always synced.
                if sync || at == 0 {
                    synced = number;
                    durable = logs.iter().map(Vec::len).collect();
                }
            }

            durable.resize(logs.len(), 0);
            let mut left = logs.clone();
            let mut sector_lost = lost.iter().cycle();
            for ((log, durable), length) in left.iter_mut().zip(&durable).zip(&lengths) {
                if !whole {
                    log.truncate(durable + length.index(log.len() - durable + 1));
                }
                for sector in (durable / SECTOR * SECTOR..log.len()).step_by(SECTOR) {
                    if *sector_lost.next().unwrap() {
                        let end = log.len().min(sector + SECTOR);
                        log[sector.max(*durable)..end].fill(0);
                    }
                }
            }

            let dir = tempfile::tempdir().unwrap();
            write_logs(dir.path(), &left);
            repair(dir.path()).unwrap();
            let found = read_logs(dir.path(), &logs);
            for (found, log) in found.iter().zip(&logs) {
                prop_assert!(log.starts_with(found));
            }

            let present: Vec<bool> = ends.iter().map(|(log, end)| found[*log].len() >= *end).collect();
            let count = present.iter().take_while(|present| **present).count();
            prop_assert!(!present[count..].contains(&true), "{present:?}");
            prop_assert!(count as u64 >= synced, "{count} of {synced}");

            // Repair is idempotent.
            repair(dir.path()).unwrap();
            prop_assert_eq!(read_logs(dir.path(), &logs), found);
        }

        #[test]
        fn corrupt_length_is_distinguished_from_truncation(
            writes in prop::collection::vec(prop::collection::vec(1..=u8::MAX, 0..300), 1..20),
            victim: prop::sample::Index,
            bit in 0..16_usize,
            cut: prop::sample::Index,
        ) {
            let mut log = Vec::new();
            let mut heads = Vec::new();
            for (number, bytes) in writes.iter().enumerate() {
                heads.push(log.len());
                add(&mut log, &write(number as u64, bytes, 0));
            }

            let tail = |mut log: &[u8]| Contents::read(&mut log).unwrap().tail;
            let torn = &log[..cut.index(log.len())];
            let expected = if heads.contains(&torn.len()) { Tail::Clean } else { Tail::Torn };
            prop_assert_eq!(tail(torn), expected);

            let at = heads[victim.index(heads.len())];
            let true_length = length(&log[at..]);
            log[at + 4 + bit / 8] ^= 1 << (bit % 8);
            let length = length(&log[at..]);

            // If the length stays within the file, RocksDB sees a checksum mismatch.
            if at + HEADER + length > log.len() {
                prop_assert_eq!(tail(&log), Tail::BadLength { at: at as u64, length, true_length });
            } else {
                prop_assert_ne!(tail(&log), Tail::Clean);
            }
        }
    }

    /// Returns the repair error for corrupt `logs`, and asserts that nothing was truncated.
    fn repair_error(logs: &[Vec<u8>]) -> String {
        let dir = tempfile::tempdir().unwrap();
        write_logs(dir.path(), logs);
        let error = repair(dir.path()).unwrap_err().to_string();
        assert_eq!(read_logs(dir.path(), logs), logs);
        error
    }

    #[test]
    fn missing_synced_data_is_corruption_and_nothing_is_truncated() {
        let mut first = Vec::new();
        let mut second = Vec::new();
        for number in 1..=3 {
            add(&mut first, &write(number, &[0; 3000], 0));
        }
        add(&mut second, &write(4, b"after a sync", 3));

        // A zeroed sector, a bit flip in a batch of zeros, and a truncated file.
        let mut sector = first.clone();
        sector[3000..3500].fill(0);
        let mut bit = first.clone();
        bit[4000] ^= 1;

        let end = first[..first.len() - 100].to_vec();
        for damaged in [sector, bit, end] {
            let error = repair_error(&[damaged.clone(), second.clone()]);
            assert!(error.contains("000000.log is corrupt: synced data after byte "), "{error}");
            // Without a later sync marker, this is indistinguishable from a torn tail.
            let dir = tempfile::tempdir().unwrap();
            write_logs(dir.path(), &[damaged]);
            repair(dir.path()).unwrap();
        }
    }

    #[test]
    fn sequence_gap_between_files_is_accepted_if_synced() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = Vec::new();
        let mut second = Vec::new();
        add(&mut first, &write(1, b"first", 0));
        add(&mut second, &write(9, b"after SST ingestion", 8));
        let logs = [first, second];
        write_logs(dir.path(), &logs);
        repair(dir.path()).unwrap();
        assert_eq!(read_logs(dir.path(), &logs), logs);
    }

    #[test]
    fn rocksdb_preserves_sync_markers_in_the_wal() {
        let dir = tempfile::tempdir().unwrap();
        let database = crate::open_database(dir.path(), &[]).unwrap();
        let family = database.family("generation");
        for key in ["a", "b", "c"] {
            let mut batch = WriteBatch::default();
            batch.put_cf(family, key, "value");
            batch.put_cf(family, "last", key);
            database.write_synced(batch).unwrap();
        }

        let last = database.raw().latest_sequence_number();
        let mut logs: Vec<PathBuf> = fs::read_dir(dir.path())
            .unwrap()
            .map(|file| file.unwrap().path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
            .collect();
        logs.sort();
        let contents = read(logs.last().unwrap()).unwrap();
        assert_eq!((contents.next, contents.tail), (Some(last + 1), Tail::Clean));

        // The last batch's marker covers the batch before it.
        assert_eq!(AfterGap::read(&logs, 0).unwrap().synced, Some(last - 2));
        assert_eq!(database.get("generation", b"last").unwrap().unwrap(), b"c");
    }
}
