//! The ends of write-ahead logs: what a power cut leaves of them, and damage that looks like that.
//!
//! A disk writes what was not synced in any order, or not at all. So of all that came after the last sync anything may be
//! missing: a log ends too early, in the middle of a record or not; or it has a *hole*, a sector that reads as zeros, before
//! something that is there; and all the while the log that follows it may be whole. RocksDB would drop what it sees to be
//! missing and read on, and so have later writes without earlier ones. None of it was ever acknowledged: everything from
//! the first thing that is missing on is cut off, in that log and in all that follow.
//!
//! What was synced is not lost that way. So that the two can be told apart, every write says at its end up to where
//! everything was synced before it ([`marked`]): when that is beyond what is missing, the disk has damaged what it held, and
//! nothing is cut. Only of the very last writes, behind which there is none, nobody can say so.
//!
//! And a record whose *length* was damaged, so that it seems to reach beyond the file's end, looks as if it were cut off. But
//! of one that was cut off the end is missing; of one whose length alone is wrong everything is there, and its checksum,
//! which does not cover the length, is right for some shorter one.
//!
//! ```text
//! log, and manifest     blocks of 32 KiB: record, record, …
//! record                checksum u32 │ length u16 │ type u8 │ bytes      (little-endian; the type says which part of a write)
//! write                 sequence number u64 │ how many it takes u32 │ changes │ mark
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
const HEAD: usize = 7;
/// What a disk writes whole or not at all.
const SECTOR: usize = 512;

/// The types of records: a whole write, or its first, middle and last parts.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const LAST: u8 = 4;

/// The numbers that a write begins with.
const NUMBERS: usize = 12;
/// What a mark begins with: how RocksDB notes something in a write that stands in the log and nowhere else, and how long it is.
/// The number follows, inverted: zeros at the end of a write would look as if they were missing.
const MARK: &[u8] = b"\x03\x0esynced";

/// The same write, with the mark that everything up to the sequence number `synced` was synced before.
pub(crate) fn marked(batch: &WriteBatch, synced: u64) -> WriteBatch {
    WriteBatch::from_data(&[batch.data(), MARK, &(!synced).to_le_bytes()].concat())
}

/// Looks at the manifest and every write-ahead log of the database at `path`, and cuts off what a power cut left of writes
/// that were not synced. What is there after it is durable.
///
/// # Errors
/// When something is missing that was synced, a file ends with a record whose length is damaged, or one cannot be read or
/// cut.
pub(crate) fn mend(path: &Path) -> Result<(), StoreError> {
    if !path.exists() {
        return Ok(());
    }
    let mut logs = BTreeMap::new();
    for file in fs::read_dir(path).map_err(failed(path))? {
        let file = file.map_err(failed(path))?.path();
        let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if let Some(number) = name.strip_suffix(".log").and_then(|number| number.parse::<u64>().ok()) {
            logs.insert(number, file);
        } else if name.starts_with("MANIFEST-") {
            let contents = read(&file)?;
            if contents.rest == Rest::Lost {
                cut(&file, contents.end)?;
            }
        }
    }
    mend_logs(&logs.into_values().collect::<Vec<PathBuf>>())
}

/// Mends the logs, which are in their order.
fn mend_logs(logs: &[PathBuf]) -> Result<(), StoreError> {
    let mut next: Option<u64> = None;
    for (number, log) in logs.iter().enumerate() {
        let contents = read(log)?;
        // The log before may have lost its end exactly from a write on. Numbers are missing too where older logs are deleted, or
        // tables were taken in: then everything before was synced.
        if let (Some(next), Some(first)) = (next, contents.first)
            && first > next
            && Behind::read(&logs[number..], 0)?.synced.is_some_and(|synced| synced < next)
        {
            return cut_from(&logs[number..], 0);
        }
        next = contents.next.or(next);
        match contents.rest {
            Rest::Nothing => {}
            Rest::Wrong | Rest::Long { .. } => return Ok(()),
            Rest::Lost => {
                let behind = Behind::read(&logs[number..], contents.end)?;
                if behind.synced.zip(next.or(behind.first)).is_some_and(|(synced, missing)| synced >= missing) {
                    let message = format!(
                        "what stood behind byte {} was synced and is not there any more, while later writes are: the disk has \
                         damaged it",
                        contents.end
                    );
                    return Err(StoreError::Corrupt { file: log.display().to_string(), message });
                }
                return cut_from(&logs[number..], contents.end);
            }
        }
    }
    Ok(())
}

/// What a file holds.
#[derive(Debug, Default)]
struct Contents {
    /// The sequence number of its first write, if it has one.
    first: Option<u64>,
    /// The one that follows its last whole write.
    next: Option<u64>,
    /// Where that write ends.
    end: u64,
    /// What comes then.
    rest: Rest,
    /// The numbers of a write that is not whole yet.
    begun: Option<Vec<u8>>,
}

/// What comes behind the last whole write.
#[derive(Debug, Default, PartialEq, Eq)]
enum Rest {
    #[default]
    Nothing,
    /// It is missing, or part of it is.
    Lost,
    /// It is wrong, which is RocksDB's to tell.
    Wrong,
    /// A whole record whose length is damaged.
    Long { at: u64, length: usize, true_length: usize },
}

/// Reads a file, and makes durable what is in it: a process that was killed may have left it to the system, and when nothing
/// can be lost of it any more, nobody has to tell that from damage later.
fn read(path: &Path) -> Result<Contents, StoreError> {
    let mut file = File::open(path).map_err(failed(path))?;
    file.sync_all().map_err(failed(path))?;
    let contents = Contents::read(&mut file).map_err(failed(path))?;
    let Rest::Long { at, length, true_length } = contents.rest else { return Ok(contents) };
    let message = format!(
        "the record at byte {at} says that it has {length} bytes, which is more than the file has; its checksum is right for \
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
            while let Some(head) = block.get(at..at + HEAD) {
                let end = at + HEAD + length(head);
                let record = block.get(at + HEAD..end);
                if let Some(record) = record.filter(|record| is_right(head, record)) {
                    if !contents.add(head[6], record, start + end as u64) {
                        contents.rest = Rest::Wrong;
                        return Ok(contents);
                    }
                    at = end;
                    continue;
                }
                let cut_off = record.is_none() && is_last;
                let true_length = cut_off.then(|| whole(head, &block[at + HEAD..])).flatten();
                contents.rest = match true_length {
                    Some(true_length) => Rest::Long { at: start + at as u64, length: length(head), true_length },
                    None if cut_off || is_unwritten(&block, at, end) => Rest::Lost,
                    None => Rest::Wrong,
                };
                return Ok(contents);
            }
            if is_last {
                if at < block.len() || contents.begun.is_some() {
                    contents.rest = Rest::Lost;
                }
                return Ok(contents);
            }
            start += BLOCK as u64;
        }
    }

    /// Adds a record that ends at `end`; whether it fits to the one before.
    fn add(&mut self, kind: u8, record: &[u8], end: u64) -> bool {
        if matches!(kind, FULL | FIRST) {
            self.begun = Some(Vec::with_capacity(NUMBERS));
        }
        let Some(begun) = &mut self.begun else { return false };
        begun.extend_from_slice(&record[..record.len().min(NUMBERS - begun.len())]);
        if matches!(kind, FULL | LAST) {
            if let Some((first, next)) = numbers(begun) {
                self.first.get_or_insert(first);
                self.next = Some(next);
            }
            (self.begun, self.end) = (None, end);
        }
        true
    }
}

/// What can still be read behind something that is missing.
#[derive(Debug, Default)]
struct Behind {
    /// The sequence number of the first write that begins there.
    first: Option<u64>,
    /// The furthest mark.
    synced: Option<u64>,
}

impl Behind {
    /// Looks behind byte `from` of the first of `logs`, and in the others.
    fn read(logs: &[PathBuf], from: u64) -> Result<Self, StoreError> {
        let mut behind = Self::default();
        let mut skipped = usize::try_from(from).unwrap_or(0);
        for log in logs {
            let bytes = fs::read(log).map_err(failed(log))?;
            for (number, block) in bytes.chunks(BLOCK).enumerate() {
                behind.add(block, skipped.saturating_sub(number * BLOCK));
            }
            skipped = 0;
        }
        Ok(behind)
    }

    /// Finds the records of a block wherever they begin: where one is missing nothing says where the next is.
    fn add(&mut self, block: &[u8], mut at: usize) {
        while let Some(head) = block.get(at..at + HEAD) {
            let end = at + HEAD + length(head);
            let record = block.get(at + HEAD..end).filter(|_| (FULL..=LAST).contains(&head[6]));
            let Some(record) = record.filter(|record| is_right(head, record)) else {
                at += 1;
                continue;
            };
            at = end;
            if self.first.is_none() && matches!(head[6], FULL | FIRST) {
                self.first = numbers(record).map(|(first, _)| first);
            }
            if matches!(head[6], FULL | LAST) {
                self.synced = self.synced.max(mark(record));
            }
        }
    }
}

/// The first sequence number of a write, and the one behind its last.
fn numbers(write: &[u8]) -> Option<(u64, u64)> {
    let (first, rest) = write.split_first_chunk()?;
    let first = u64::from_le_bytes(*first);
    Some((first, first.saturating_add(u32::from_le_bytes(*rest.first_chunk()?).into())))
}

/// What the mark at the end of a write says.
fn mark(write: &[u8]) -> Option<u64> {
    let (rest, synced) = write.split_last_chunk()?;
    rest.ends_with(MARK).then(|| !u64::from_le_bytes(*synced))
}

/// Whether zeros stand from the beginning of a record to the end of its sector, or in a whole sector of it: what was synced
/// before ends where a record begins.
fn is_unwritten(block: &[u8], at: usize, end: usize) -> bool {
    let zeros = |from: usize, to: usize| block[from..to.min(block.len())].iter().all(|byte| *byte == 0);
    let next = (at / SECTOR + 1) * SECTOR;
    zeros(at, next) || (next..end.min(block.len())).step_by(SECTOR).any(|sector| zeros(sector, sector + SECTOR))
}

/// Cuts off everything from byte `at` of the first of `logs` on. The newest goes first, so that whenever the power goes again
/// the next start finds the same missing, and goes on.
fn cut_from(logs: &[PathBuf], at: u64) -> Result<(), StoreError> {
    logs.iter().enumerate().rev().try_for_each(|(number, log)| cut(log, if number == 0 { at } else { 0 }))
}

/// Cuts a file off, durably.
fn cut(path: &Path, at: u64) -> Result<(), StoreError> {
    let file = OpenOptions::new().write(true).open(path).map_err(failed(path))?;
    let length = file.metadata().map_err(failed(path))?.len();
    if length > at {
        file.set_len(at).and_then(|()| file.sync_all()).map_err(failed(path))?;
        tracing::warn!(file = %path.display(), at, length, "the end of a file is lost that was not synced when the power went");
    }
    Ok(())
}

fn failed(path: &Path) -> impl Fn(io::Error) -> StoreError {
    move |error| StoreError::Io(format!("{}: {error}", path.display()))
}

/// How long a record really is whose head says that it is longer than `rest`, if it is whole: its checksum is right for a
/// shorter length, behind which the block ends or another record stands. For a record that was cut off, one of its at most
/// 32,768 beginnings would have to have the right 32 bits by chance.
fn whole(head: &[u8], rest: &[u8]) -> Option<usize> {
    let mut sum = crc32c::crc32c(&head[6..]);
    for true_length in 0..=rest.len() {
        if masked(sum) == checksum(head) && begins_with_a_record(&rest[true_length..]) {
            return Some(true_length);
        }
        sum = crc32c::crc32c_append(sum, rest.get(true_length..=true_length).unwrap_or_default());
    }
    None
}

/// Whether nothing more is there, or a whole record, or the beginning of one that was cut off.
fn begins_with_a_record(bytes: &[u8]) -> bool {
    let Some((head, rest)) = bytes.split_at_checked(HEAD) else { return true };
    rest.get(..length(head)).is_none_or(|record| is_right(head, record))
}

/// Whether a record's checksum is right.
fn is_right(head: &[u8], record: &[u8]) -> bool {
    masked(crc32c::crc32c_append(crc32c::crc32c(&head[6..]), record)) == checksum(head)
}

fn checksum(head: &[u8]) -> u32 {
    u32::from_le_bytes([head[0], head[1], head[2], head[3]])
}

fn length(head: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([head[4], head[5]]))
}

/// How RocksDB writes a CRC-32C down.
fn masked(sum: u32) -> u32 {
    sum.rotate_right(15).wrapping_add(0xa282_ead8)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIDDLE: u8 = 3;

    /// Adds a write as RocksDB does: in a record for each block that it reaches into.
    fn add(log: &mut Vec<u8>, write: &[u8]) {
        let (mut kind, mut write) = (FULL, write);
        loop {
            let left = BLOCK - log.len() % BLOCK;
            if left < HEAD {
                log.resize(log.len() + left, 0);
                continue;
            }
            let (part, rest) = write.split_at(write.len().min(left - HEAD));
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

    /// A write that takes one sequence number, and says up to which all was synced.
    fn write(number: u64, bytes: &[u8], synced: u64) -> Vec<u8> {
        [&number.to_le_bytes()[..], &1_u32.to_le_bytes(), bytes, MARK, &(!synced).to_le_bytes()].concat()
    }

    fn keep(folder: &Path, logs: &[Vec<u8>]) {
        for (number, log) in logs.iter().enumerate() {
            fs::write(folder.join(format!("{number:06}.log")), log).unwrap();
        }
    }

    fn kept(folder: &Path, logs: &[Vec<u8>]) -> Vec<Vec<u8>> {
        (0..logs.len()).map(|number| fs::read(folder.join(format!("{number:06}.log"))).unwrap()).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn of_what_a_power_cut_leaves_a_beginning_stays_with_all_that_was_synced(
            writes in prop::collection::vec((0..6000_usize, prop::bool::weighted(0.15), prop::bool::weighted(0.3)), 1..50),
            lengths in prop::collection::vec(any::<prop::sample::Index>(), 50),
            whole in any::<bool>(),
            lost in prop::collection::vec(prop::bool::weighted(0.1), 1..200),
        ) {
            let (mut logs, mut ends) = (vec![Vec::new()], Vec::new());
            let (mut synced, mut durable) = (0, Vec::new());
            for (at, (length, another, sync)) in writes.into_iter().enumerate() {
                if another {
                    logs.push(Vec::new());
                }
                let number = at as u64 + 1;
                let log = logs.last_mut().unwrap();
                add(log, &write(number, &vec![7; length], synced));
                let end = log.len();
                ends.push((logs.len() - 1, end));
                // The first write to a database is.
                if sync || at == 0 {
                    (synced, durable) = (number, logs.iter().map(Vec::len).collect());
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
            let folder = tempfile::tempdir().unwrap();
            keep(folder.path(), &left);
            mend(folder.path()).unwrap();
            let found = kept(folder.path(), &logs);
            for (found, log) in found.iter().zip(&logs) {
                prop_assert!(log.starts_with(found));
            }
            let there: Vec<bool> = ends.iter().map(|(log, end)| found[*log].len() >= *end).collect();
            let count = there.iter().take_while(|there| **there).count();
            prop_assert!(!there[count..].contains(&true), "{there:?}");
            prop_assert!(count as u64 >= synced, "{count} of {synced}");
            // Once more changes nothing.
            mend(folder.path()).unwrap();
            prop_assert_eq!(kept(folder.path(), &logs), found);
        }

        #[test]
        fn a_damaged_length_is_found_and_a_cut_file_is_none(
            writes in prop::collection::vec(prop::collection::vec(1..=u8::MAX, 0..300), 1..20),
            victim: prop::sample::Index,
            bit in 0..16_usize,
            cut: prop::sample::Index,
        ) {
            let (mut log, mut heads) = (Vec::new(), Vec::new());
            for (number, bytes) in writes.iter().enumerate() {
                heads.push(log.len());
                add(&mut log, &write(number as u64, bytes, 0));
            }
            let rest = |mut log: &[u8]| Contents::read(&mut log).unwrap().rest;
            let torn = &log[..cut.index(log.len())];
            let expected = if heads.contains(&torn.len()) { Rest::Nothing } else { Rest::Lost };
            prop_assert_eq!(rest(torn), expected);
            let at = heads[victim.index(heads.len())];
            let true_length = length(&log[at..]);
            log[at + 4 + bit / 8] ^= 1 << (bit % 8);
            let length = length(&log[at..]);
            // A length that stays within the file makes RocksDB see a wrong checksum.
            if at + HEAD + length > log.len() {
                prop_assert_eq!(rest(&log), Rest::Long { at: at as u64, length, true_length });
            } else {
                prop_assert_ne!(rest(&log), Rest::Nothing);
            }
        }
    }

    /// What a start says when the last of `logs` was damaged; nothing may be cut then.
    fn refused(logs: &[Vec<u8>]) -> String {
        let folder = tempfile::tempdir().unwrap();
        keep(folder.path(), logs);
        let error = mend(folder.path()).unwrap_err().to_string();
        assert_eq!(kept(folder.path(), logs), logs);
        error
    }

    #[test]
    fn what_was_synced_and_is_missing_is_damage_and_nothing_is_cut() {
        let (mut first, mut second) = (Vec::new(), Vec::new());
        for number in 1..=3 {
            add(&mut first, &write(number, &[0; 3000], 0));
        }
        add(&mut second, &write(4, b"after a sync", 3));
        // A sector that cannot be read any more; a bit that fell over in a write that holds zeros; an end that is gone.
        let mut sector = first.clone();
        sector[3000..3500].fill(0);
        let mut bit = first.clone();
        bit[4000] ^= 1;
        let end = first[..first.len() - 100].to_vec();
        for damaged in [sector, bit, end] {
            let error = refused(&[damaged.clone(), second.clone()]);
            assert!(error.contains("000000.log is corrupt: what stood behind byte "), "{error}");
            // Without a later write that knows of the sync nobody can say that it was one.
            let folder = tempfile::tempdir().unwrap();
            keep(folder.path(), &[damaged]);
            mend(folder.path()).unwrap();
        }
    }

    #[test]
    fn numbers_that_are_missing_between_logs_are_no_loss_where_everything_before_was_synced() {
        let folder = tempfile::tempdir().unwrap();
        let (mut first, mut second) = (Vec::new(), Vec::new());
        add(&mut first, &write(1, b"first", 0));
        add(&mut second, &write(9, b"after tables were taken in", 8));
        let logs = [first, second];
        keep(folder.path(), &logs);
        mend(folder.path()).unwrap();
        assert_eq!(kept(folder.path(), &logs), logs);
    }

    #[test]
    fn rocksdb_keeps_the_marks_in_its_log() {
        let folder = tempfile::tempdir().unwrap();
        let database = crate::open_database(folder.path(), &[]).unwrap();
        let family = database.family("generation");
        for key in ["a", "b", "c"] {
            let mut batch = WriteBatch::default();
            batch.put_cf(family, key, "value");
            batch.put_cf(family, "last", key);
            database.write_synced(batch).unwrap();
        }
        let last = database.raw().latest_sequence_number();
        let mut logs: Vec<PathBuf> = fs::read_dir(folder.path())
            .unwrap()
            .map(|file| file.unwrap().path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
            .collect();
        logs.sort();
        let contents = read(logs.last().unwrap()).unwrap();
        assert_eq!((contents.next, contents.rest), (Some(last + 1), Rest::Nothing));
        // The last write knows of the one before it.
        assert_eq!(Behind::read(&logs, 0).unwrap().synced, Some(last - 2));
        assert_eq!(database.get("generation", b"last").unwrap().unwrap(), b"c");
    }
}
