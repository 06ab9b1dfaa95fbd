use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    path::Path,
    thread,
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tempfile::TempDir;

use super::*;
use crate::without_blocking;

const FILES: [&str; 3] = ["test.db", "test.db-journal", "test.db-wal"];
const INCREMENT: &str = "UPDATE t SET x = x + 1";
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

fn quota() -> Arc<DiskQuota> {
    disk_quota::NodeDisks::new(Default::default(), Vec::new()).quota(Vec::new())
}

fn try_open(dir: &Path, mode: CommitMode) -> rusqlite::Result<SqliteFile> {
    let file = SqliteFile::open(File::open(dir).unwrap().into(), FILES[0], &quota(), mode)?;
    file.busy_timeout(LOCK_TIMEOUT)?;
    Ok(file)
}

fn open(dir: &Path) -> SqliteFile {
    try_open(dir, CommitMode::Grouped).unwrap()
}

/// Opens the database with SQLite's own VFS, whose locks conflict like those of another process.
fn open_plain(dir: &Path) -> Connection {
    initialize();
    let connection = Connection::open(dir.join(FILES[0])).unwrap();
    connection.busy_timeout(LOCK_TIMEOUT).unwrap();
    connection
}

fn write_in(dir: &Path) -> rusqlite::Result<()> {
    let file = try_open(dir, CommitMode::Grouped)?;
    file.execute_batch("CREATE TABLE IF NOT EXISTS t (x); INSERT INTO t VALUES (0)")?;
    file.sync().unwrap();
    Ok(())
}

/// Returns a directory whose database has a counter at 0, and no WAL.
fn counter() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    open_plain(dir.path()).execute_batch("CREATE TABLE t AS SELECT 0 AS x").unwrap();
    dir
}

fn value(connection: &Connection) -> i64 {
    connection.query_row("SELECT x FROM t", [], |row| row.get(0)).unwrap()
}

/// Runs `work` as if a sync of the WAL took that long.
fn during_flush<T>(file: &SqliteFile, work: impl FnOnce() -> T) -> T {
    let shared = &file.vfs.transaction().shared;
    shared.state.lock().is_flushing = true;
    let output = work();
    shared.state.lock().is_flushing = false;
    shared.changed.notify_all();
    output
}

/// Returns a copy of a counter's files, in which only the WAL has an increment.
fn crashed_counter() -> TempDir {
    let dir = counter();
    let file = open(dir.path());
    let copy = tempfile::tempdir().unwrap();
    during_flush(&file, || {
        file.execute_batch(INCREMENT).unwrap();
        for name in [FILES[0], FILES[2]] {
            fs::copy(dir.path().join(name), copy.path().join(name)).unwrap();
        }
    });
    copy
}

#[test]
fn symlinks_are_not_followed() {
    for name in FILES {
        let [dir, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        symlink(outside.path().join("target"), dir.path().join(name)).unwrap();

        assert!(write_in(dir.path()).is_err(), "{name}");
        assert!(!outside.path().join("target").exists(), "{name}");
    }
}

#[test]
fn recovery_does_not_delete_the_file_that_a_journal_names() {
    let dir = counter();
    let outside = tempfile::tempdir().unwrap();

    // SQLite deletes a super-journal only if it has such a name and lists the journal.
    let target = outside.path().join("other-mj000000900");
    fs::write(&target, format!("{}-journal\0", vfs::DATABASE)).unwrap();

    // A hot journal ends with the super-journal's name, its length, its checksum and the magic number.
    let name = target.as_os_str().as_encoded_bytes();
    let checksum: u32 = name.iter().copied().map(u32::from).sum();
    let magic = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];
    let journal = [&[1; 512], name, &(name.len() as u32).to_be_bytes(), &checksum.to_be_bytes(), &magic].concat();
    fs::write(dir.path().join(FILES[1]), journal).unwrap();

    assert_eq!(value(&open(dir.path())), 0);
    assert!(target.exists());
}

#[test]
fn fifo_is_not_opened() {
    use rusqlite::ErrorCode::{CannotOpen, SystemIoFailure};

    // A journal is opened by SQLite, or by a write that spills.
    for (name, expected) in FILES.into_iter().zip([CannotOpen, SystemIoFailure, SystemIoFailure]) {
        let dir = tempfile::tempdir().unwrap();
        let mode = rustix::fs::Mode::RWXU;
        rustix::fs::mknodat(rustix::fs::CWD, dir.path().join(name), rustix::fs::FileType::Fifo, mode, 0).unwrap();

        assert_eq!(write_in(dir.path()).expect_err(name).sqlite_error_code(), Some(expected), "{name}");
    }
}

#[test]
fn wal_mode_is_not_entered() {
    let dir = tempfile::tempdir().unwrap();
    let mode: String = open(dir.path()).query_row("PRAGMA journal_mode = WAL", [], |row| row.get(0)).unwrap();
    assert_eq!(mode, "delete");
}

#[test]
fn pending_commit_is_visible_only_to_connections_that_wait_for_it() {
    let dir = counter();
    let [writer, successor, reader] = [(); 3].map(|()| open(dir.path()));
    // An inline read can then use SQLite's cache.
    for _ in 0..2 {
        assert_eq!(value(&reader), 0);
    }

    during_flush(&writer, || {
        writer.execute_batch(INCREMENT).unwrap();
        assert_eq!(without_blocking(|| value(&reader)), 0);
    });
    assert_eq!(value(&successor), 1);
    successor.sync().unwrap();

    let copy = tempfile::tempdir().unwrap();
    fs::copy(dir.path().join(FILES[0]), copy.path().join(FILES[0])).unwrap();
    assert_eq!(value(&open_plain(copy.path())), 1);
}

#[test]
fn wal_of_a_crash_is_recovered_here_and_by_plain_sqlite() {
    let dir = crashed_counter();
    assert_eq!(value(&open_plain(dir.path())), 1);

    for mode in [CommitMode::Grouped, CommitMode::Journal] {
        let dir = crashed_counter();
        assert_eq!(value(&try_open(dir.path(), mode).unwrap()), 1);
        assert!(!dir.path().join(FILES[2]).exists());
    }
}

#[test]
fn torn_wal_has_no_effect() {
    let dir = crashed_counter();
    let wal = File::options().write(true).open(dir.path().join(FILES[2])).unwrap();
    wal.set_len(wal.metadata().unwrap().len() - 1).unwrap();

    assert_eq!(value(&open(dir.path())), 0);
}

#[test]
fn wal_is_not_replayed_into_a_database_that_has_replaced_its_own() {
    let dir = counter();
    let replacement = counter();
    let old = open(dir.path());
    old.execute_batch(INCREMENT).unwrap();
    old.sync().unwrap();
    fs::rename(replacement.path().join(FILES[0]), dir.path().join(FILES[0])).unwrap();

    assert_eq!(value(&open(dir.path())), 0);
    assert_eq!(old.execute_batch(INCREMENT).unwrap_err().sqlite_error_code(), Some(rusqlite::ErrorCode::ReadOnly));
}

#[test]
fn another_process_gets_the_lock_during_continuous_commits() {
    let dir = counter();
    let file = open(dir.path());
    let mut commits = 0;
    let mut commit = || {
        file.execute_batch(INCREMENT).unwrap();
        file.sync().unwrap();
        commits += 1;
    };

    let other = open_plain(dir.path());
    commit();
    let other = thread::spawn(move || other.execute_batch("UPDATE t SET x = x + 1000000"));
    while !other.is_finished() {
        commit();
    }

    other.join().unwrap().unwrap();
    assert_eq!(value(&open_plain(dir.path())), commits + 1_000_000);
}

#[test]
fn overlapping_reads_let_a_writer_of_another_process_go_first() {
    let dir = counter();
    let [first, second] = [(); 2].map(|()| try_open(dir.path(), CommitMode::Journal).unwrap());
    let other = open_plain(dir.path());
    for connection in [&*second, &other] {
        connection.busy_timeout(Duration::ZERO).unwrap();
    }

    first.execute_batch("BEGIN; SELECT x FROM t").unwrap();
    assert!(other.execute_batch(&format!("BEGIN; {INCREMENT}; COMMIT")).is_err());
    let error = second.execute_batch("SELECT x FROM t").unwrap_err();
    assert_eq!(error.sqlite_error_code(), Some(rusqlite::ErrorCode::DatabaseBusy));

    first.execute_batch("COMMIT").unwrap();
    other.execute_batch("COMMIT").unwrap();
    assert_eq!(value(&second), 1);
}

#[test]
fn random_transactions_match_a_database_in_memory() {
    const PRAGMAS: [&str; 5] = [
        "",
        "PRAGMA page_size = 512; PRAGMA auto_vacuum = FULL",
        "PRAGMA page_size = 65536; PRAGMA journal_mode = PERSIST",
        "PRAGMA cache_size = 2; PRAGMA journal_mode = TRUNCATE",
        "PRAGMA cache_size = 2; PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF",
    ];
    const SCHEMA: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, x)";
    let content = |connection: &Connection| -> Option<String> {
        let sql = "SELECT group_concat(id || ':' || length(x) || substr(x, -3)) FROM t";
        connection.query_row(sql, [], |row| row.get(0)).unwrap()
    };

    for (seed, pragmas) in (0..10).zip(PRAGMAS.into_iter().cycle()) {
        let mut random = StdRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let files = [CommitMode::Grouped, CommitMode::Grouped, CommitMode::Journal];
        let files = files.map(|mode| try_open(dir.path(), mode).unwrap());
        let plain = open_plain(dir.path());
        let model = Connection::open_in_memory().unwrap();
        for file in &files {
            file.execute_batch(pragmas).unwrap();
        }
        files[0].execute_batch(SCHEMA).unwrap();
        model.execute_batch(SCHEMA).unwrap();

        let connections = [&*files[0], &*files[0], &*files[1], &*files[1], &*files[2], &plain];
        for step in 0..100 {
            let sql = random_transaction(&mut random, step);
            let [writer, reader] = [(); 2].map(|()| connections[random.random_range(0..connections.len())]);
            writer.execute_batch(&sql).unwrap_or_else(|error| panic!("seed {seed}: {sql}: {error}"));
            model.execute_batch(&sql).unwrap();

            // The connections of this process also read pending commits, whereas another process needs their flush.
            let sync = || files.iter().for_each(|file| file.sync().unwrap());
            if std::ptr::eq(reader, &plain) {
                sync();
            }
            assert_eq!(content(reader), content(&model), "seed {seed}: {sql}");
            sync();
        }
        let integrity: String = plain.query_row("PRAGMA integrity_check", [], |row| row.get(0)).unwrap();
        assert_eq!(integrity, "ok", "seed {seed}");
    }
}

fn random_transaction(random: &mut StdRng, step: u32) -> String {
    let kind = random.random_range(0..20);
    let mut change = || {
        let id = random.random_range(0..20);
        let length = [10, 10, 3000, 30_000, 200_000][random.random_range(0..5)];
        if random.random_bool(0.25) {
            format!("DELETE FROM t WHERE id % 7 = {id} % 7")
        } else {
            format!("REPLACE INTO t VALUES ({id}, printf('%{length}d', {step}))")
        }
    };
    match kind {
        0 => "VACUUM".to_owned(),
        1 => format!("CREATE TABLE t{step} (x)"),
        2..5 => format!("BEGIN; {}; {}; ROLLBACK", change(), change()),
        5..8 => format!("BEGIN; {}; SAVEPOINT s; {}; ROLLBACK TO s; {}; COMMIT", change(), change(), change()),
        _ => change(),
    }
}

mod fuzz {
    use std::os::unix::fs::FileExt;

    use fuzzer::Fuzzer;

    use super::*;

    #[test]
    fn sqlite_wal() {
        let seed = fs::read(crashed_counter().path().join(FILES[2])).unwrap();
        let quota = quota();
        Fuzzer::new("sqlite_wal", [seed]).run(|input| {
            let [wal, database] = [(); 2].map(|()| tempfile::tempfile().unwrap());
            wal.write_all_at(input, 0).unwrap();
            wal::replay(&wal, &database, &quota).map_err(|error| error.to_string())?;
            assert_eq!(database.metadata().unwrap().len() % 512, 0);
            Ok(())
        });
    }
}
