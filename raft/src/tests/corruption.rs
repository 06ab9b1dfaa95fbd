//! On-disk corruption must either be harmless or produce an error that names the file.

use std::{
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use storage::{StoreError, open_database};

use super::{SMALL_LIMITS, all, open, put, single_server};
use crate::{
    RaftStore,
    log::LOG,
    records::{APPLIED, RAFT},
};

const KEYS: u64 = 30;

/// Creates and closes a store with a few keys.
async fn populated_store() -> (tempfile::TempDir, Vec<(String, String, u64)>) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    for n in 0..KEYS {
        put(&store, format!("key/{n}"), "value".repeat(20)).await.unwrap();
    }
    let found = all(&store).await.unwrap();
    store.close().await;
    (dir, found)
}

fn copy_dir(dir: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    for file in fs::read_dir(dir).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    copy
}

fn files(dir: &Path, wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let all = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let named = |path: &PathBuf| path.file_name().and_then(OsStr::to_str).is_some_and(&wanted);
    all.filter(|path| named(path) && path.metadata().unwrap().len() > 0).collect()
}

/// Reopens a closed store and returns all its keys.
async fn reopen_and_read(dir: &Path) -> Result<Vec<(String, String, u64)>, StoreError> {
    let store = RaftStore::open_with_limits(dir, single_server(), SMALL_LIMITS).await?;
    let found = all(&store).await;
    store.close().await;
    found
}

fn flip(file: &Path, at: usize, bit: u8) {
    let mut bytes = fs::read(file).unwrap();
    bytes[at] ^= 1 << bit;
    fs::write(file, bytes).unwrap();
}

/// Flips a bit at many offsets of `file`, one at a time. Each flip must be harmless or produce an error that names the
/// file. Returns the number of harmless flips.
async fn flip_bits(dir: &Path, file: &Path, bit: u8, expected: &[(String, String, u64)]) -> usize {
    let length = fs::metadata(file).unwrap().len() as usize;
    let headers = record_header_offsets(&fs::read(file).unwrap());
    let (mut harmless, all) = (0, (0..40).map(|step| step * length / 40).chain(headers));
    for at in all {
        let copy = copy_dir(dir);
        let corrupted = copy.path().join(file.file_name().unwrap());
        flip(&corrupted, at, bit);
        match reopen_and_read(copy.path()).await {
            Ok(found) => {
                assert_eq!(found, expected, "{} flipped at {at}", corrupted.display());
                harmless += 1;
            }
            Err(StoreError::Corrupt { file, .. }) if file == corrupted.display().to_string() => {}
            Err(error) => panic!("{} flipped at {at}: {error}", corrupted.display()),
        }
    }

    harmless
}

/// Returns the offsets of the length and type bytes of the first and last records in a single-block WAL. A record
/// header has a checksum (4 bytes), a length (2) and a type (1).
fn record_header_offsets(log: &[u8]) -> Vec<usize> {
    const HEADER: usize = 7;
    let (mut at, mut found) = (0, Vec::new());
    while at + HEADER <= log.len() {
        found.push(at);
        at += HEADER + usize::from(u16::from_le_bytes([log[at + 4], log[at + 5]]));
    }
    assert!(log.len() < 32 << 10 && found.len() > 2, "one block, some records");
    let ends = found.iter().take(2).chain(found.iter().rev().take(6));
    ends.flat_map(|header| [header + 4, header + 5, header + 6]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn bit_flip_in_wal_fails_with_the_file_name() {
    let (dir, expected) = populated_store().await;
    let log = files(dir.path(), |name| name.ends_with(".log")).pop().unwrap();
    for bit in [0, 6] {
        assert_eq!(flip_bits(dir.path(), &log, bit, &expected).await, 0, "bit {bit}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bit_flip_in_manifest_fails_with_the_file_name() {
    let (dir, expected) = populated_store().await;
    // Reopening flushes the WAL to SST files and records them in the manifest.
    assert_eq!(reopen_and_read(dir.path()).await.unwrap(), expected);
    let manifest = files(dir.path(), |name| name.starts_with("MANIFEST-")).pop().unwrap();
    assert_eq!(flip_bits(dir.path(), &manifest, 6, &expected).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn torn_wal_tail_loses_no_acknowledged_write() {
    let (dir, expected) = populated_store().await;
    // The last record is the last state machine batch. Its Raft log entry precedes it.
    for cut in [1, 5, 20] {
        let copy = copy_dir(dir.path());
        let log = files(copy.path(), |name| name.ends_with(".log")).pop().unwrap();
        let bytes = fs::read(&log).unwrap();
        fs::write(&log, &bytes[..bytes.len() - cut]).unwrap();
        assert_eq!(reopen_and_read(copy.path()).await.unwrap(), expected, "cut by {cut}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bit_flip_in_sst_is_harmless_or_fails_with_the_file_name() {
    let (dir, expected) = populated_store().await;
    // Reopening flushes the WAL to SST files.
    assert_eq!(reopen_and_read(dir.path()).await.unwrap(), expected);
    let tables = files(dir.path(), |name| name.ends_with(".sst"));
    assert!(!tables.is_empty());

    let mut errors = 0;
    for table in tables {
        let bytes = fs::read(&table).unwrap();
        // A flip in this name puts the table's properties out of order.
        let property = bytes.windows(15).rposition(|window| window == b"range-deletions").unwrap();
        for at in [10, bytes.len() / 3, bytes.len() / 2, property, bytes.len() - 10] {
            let copy = copy_dir(dir.path());
            let corrupted = copy.path().join(table.file_name().unwrap());
            flip(&corrupted, at, 6);
            match reopen_and_read(copy.path()).await {
                Ok(found) => assert_eq!(found, expected, "{} flipped at {at}", corrupted.display()),
                Err(StoreError::Corrupt { file, .. }) if file == corrupted.display().to_string() => errors += 1,
                Err(error) => panic!("{} flipped at {at}: {error}", corrupted.display()),
            }
        }
    }

    assert!(errors > 0, "no corruption was detected");
}

/// Modifies the database directly, and returns the error from reopening it and its path.
async fn error_after_tampering(change: impl FnOnce(&storage::Database)) -> (String, String) {
    let (dir, _) = populated_store().await;
    let database = open_database(dir.path(), &[LOG, RAFT]).unwrap();
    change(&database);
    drop(database);
    (reopen_and_read(dir.path()).await.unwrap_err().to_string(), dir.path().display().to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_or_corrupt_log_entry_is_reported() {
    let (error, path) = error_after_tampering(|database| {
        let family = database.family(LOG);
        let mut keys = database.raw().iterator_cf(family, rocksdb::IteratorMode::End);
        let (last, _) = keys.next().unwrap().unwrap();
        assert_eq!(last[..], (KEYS + 1).to_be_bytes(), "membership, blank, and a put for each key");
        database.raw().delete_cf(family, KEYS.to_be_bytes()).unwrap();
    })
    .await;
    assert_eq!(error, format!("entry {KEYS} of the Raft log in {path} is corrupt: entry is missing"));

    let (error, path) = error_after_tampering(|database| {
        let unknown = [&[1; 17][..], &[9]].concat();
        database.raw().put_cf(database.family(LOG), KEYS.to_be_bytes(), unknown).unwrap();
    })
    .await;
    assert_eq!(error, format!("entry {KEYS} of the Raft log in {path} is corrupt: unknown entry kind 9"));
}

#[tokio::test(flavor = "multi_thread")]
async fn log_shorter_than_applied_state_is_rejected() {
    let (error, path) = error_after_tampering(|database| {
        database.raw().delete_cf(database.family(LOG), (KEYS + 1).to_be_bytes()).unwrap();
    })
    .await;
    assert!(error.starts_with(&format!("the Raft log in {path} is corrupt: the log ends at ")), "{error}");

    let (error, path) = error_after_tampering(|database| {
        database.raw().put_cf(database.family(RAFT), APPLIED, b"{").unwrap();
    })
    .await;
    assert!(error.starts_with(&format!("the Raft record \"applied\" in {path} is corrupt: ")), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn fatal_error_is_reported_to_waiters_and_later_writes() {
    let (dir, _) = populated_store().await;
    let store = open(dir.path()).await;
    // With its directory deleted, RocksDB fails as soon as it needs a new WAL file. Deleting is retried because RocksDB
    // may create a file concurrently.
    let removed = (0..100).any(|_| fs::remove_dir_all(dir.path()).is_ok());
    assert!(removed, "failed to delete the directory");

    let mut written = 0;
    let first = loop {
        match put(&store, format!("more/{written}"), "x".repeat(1 << 20)).await {
            Ok(_) => written += 1,
            Err(error) => break error.to_string(),
        }
        assert!(written < 200, "nothing failed");
    };

    let failure =
        tokio::time::timeout(Duration::from_secs(20), store.failed()).await.expect("the store reports the failure");
    assert_eq!(failure.to_string(), first);
    assert_eq!(put(&store, "again", "x").await.unwrap_err().to_string(), first);
    assert!(first.contains(&dir.path().display().to_string()), "{first}");
    store.close().await;
}
