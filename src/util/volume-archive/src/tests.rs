use std::{
    ffi::OsStr,
    fs::{self, File, Permissions},
    io::{self, Read, Seek, Write},
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, PermissionsExt, lchown, symlink},
        net::UnixListener,
    },
    path::{Path, PathBuf},
    sync::mpsc::{self, TryRecvError},
    thread,
    time::Duration,
};

use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use rusqlite::{Connection, OpenFlags};
use tempfile::TempDir;

use super::*;

/// Calls a function before each write.
struct Interleaved<F>(File, F);

impl<F: FnMut()> Write for Interleaved<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.1)();
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Volume(TempDir);

impl Volume {
    fn new() -> Self {
        let volume = Self(TempDir::new().unwrap());
        fs::create_dir(volume.path("")).unwrap();
        volume
    }

    fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.0.path().join("source").join(name)
    }

    fn restored(&self, name: impl AsRef<Path>) -> PathBuf {
        self.0.path().join("restored").join(ROOT).join(name)
    }

    /// Packs the volume while `application` runs, and unpacks it.
    fn copy(&self, application: impl FnMut()) -> Outcome {
        let mut archive = Interleaved(tempfile::tempfile().unwrap(), application);
        let scratch = Scratch { dir: self.0.path().to_owned(), budget: Default::default() };
        let outcome = pack(&self.path(""), &scratch, &mut archive);

        archive.0.rewind().unwrap();
        if self.restored("").exists() {
            fs::remove_dir_all(self.restored("")).unwrap();
        }
        unpack(archive.0, &self.0.path().join("restored")).unwrap();
        outcome
    }
}

#[test]
fn files_keep_their_content_links_and_attributes() {
    let volume = Volume::new();
    let long = Path::new("dir").join(OsStr::from_bytes(&[0xff; 255]));
    fs::create_dir(volume.path("dir")).unwrap();
    fs::write(volume.path(&long), "content").unwrap();
    fs::hard_link(volume.path(&long), volume.path("hard")).unwrap();
    symlink(volume.0.path(), volume.path("outside")).unwrap();
    let _socket = UnixListener::bind(volume.path("socket")).unwrap();

    let names = ["", "dir", "hard", "outside"];
    for name in names.iter().filter(|_| rustix::process::geteuid().is_root()) {
        lchown(volume.path(name), Some(3_000_000), Some(4321)).unwrap();
    }
    for (name, mode) in [("", 0o2770), ("dir", 0o700), ("hard", 0o4510)] {
        fs::set_permissions(volume.path(name), Permissions::from_mode(mode)).unwrap();
    }

    assert_eq!(volume.copy(|| {}), Outcome::Consistent);
    assert_eq!(fs::read(volume.restored(&long)).unwrap(), b"content");
    assert_eq!(volume.restored("outside").read_link().unwrap(), volume.0.path());
    assert!(!volume.restored("socket").exists());
    let attributes =
        |path: PathBuf| path.symlink_metadata().map(|it| (it.mode(), it.uid(), it.gid(), it.nlink())).unwrap();
    for name in names {
        assert_eq!(attributes(volume.restored(name)), attributes(volume.path(name)), "{name}");
    }
}

#[test]
fn file_that_changes_size_is_reported_and_does_not_corrupt_the_next() {
    for step in [-1000, 1000] {
        let volume = Volume::new();
        let log = File::create(volume.path("log")).unwrap();
        log.set_len(100_000).unwrap();
        fs::write(volume.path("next"), "intact").unwrap();

        let outcome = volume.copy(|| log.set_len(log.metadata().unwrap().len().saturating_add_signed(step)).unwrap());
        assert_eq!(outcome, Outcome::Changed);
        assert_eq!(fs::read(volume.restored("next")).unwrap(), b"intact");
    }
}

#[test]
fn file_that_is_overwritten_within_a_clock_tick_is_reported() {
    for _ in 0..5 {
        let volume = Volume::new();
        let mut file = File::create(volume.path("counter")).unwrap();
        let mut overwrite = || file.rewind().and_then(|()| file.write_all(b"0")).unwrap();
        overwrite();

        assert_eq!(volume.copy(overwrite), Outcome::Changed);
    }
}

#[test]
fn huge_sparse_file_fails_the_archive() {
    let volume = Volume::new();
    File::create(volume.path("sparse")).unwrap().set_len(1 << 40).unwrap();

    assert!(matches!(volume.copy(|| {}), Outcome::Failed(cause) if cause.contains("sparse files")));
}

const WAL: &str = "PRAGMA journal_mode = WAL; PRAGMA wal_autocheckpoint = 10";
const UPDATE: &str = "UPDATE rows SET version = version + 1";

/// Creates a database with one row on each page, all with the same `version`.
fn create_database(path: PathBuf) -> Connection {
    let database = Connection::open(path).unwrap();
    let sql = "PRAGMA synchronous = OFF; PRAGMA cache_size = 10; CREATE TABLE rows AS
        WITH RECURSIVE ids(id) AS (VALUES (1) UNION SELECT id + 1 FROM ids LIMIT 100) SELECT 0 AS version, zeroblob(3000) FROM ids";
    database.execute_batch(sql).unwrap();
    database
}

/// Returns the version of the rows, which must all have the same.
fn intact_version(path: PathBuf) -> i64 {
    let database = Connection::open(path).unwrap();
    let check: String = database.query_row("PRAGMA integrity_check", [], |row| row.get(0)).unwrap();
    assert_eq!(check, "ok");

    let sql = "SELECT min(version), max(version) FROM rows";
    let (min, max): (i64, i64) = database.query_row(sql, [], |row| row.try_into()).unwrap();
    assert_eq!(min, max);
    max
}

#[test]
fn sqlite_database_is_consistent_and_stays_writable() {
    for pragmas in ["", WAL, &format!("PRAGMA locking_mode = EXCLUSIVE; {WAL}")] {
        let volume = Volume::new();
        let database = create_database(volume.path("app.db"));
        database.execute_batch(pragmas).unwrap();

        let outcome = volume.copy(|| database.execute_batch(UPDATE).unwrap());
        assert_eq!(outcome, Outcome::Consistent, "{pragmas}");
        assert!(intact_version(volume.restored("app.db")) > 0, "{pragmas}");
    }
}

#[test]
fn wal_keeps_its_commits_but_not_an_open_transaction() {
    let live = Volume::new();
    let database = create_database(live.path("app.db"));
    database.execute_batch(&format!("PRAGMA journal_mode = WAL; {UPDATE}; BEGIN; {UPDATE}")).unwrap();
    let without_index = Volume::new();
    for name in ["app.db", "app.db-wal"] {
        fs::copy(live.path(name), without_index.path(name)).unwrap();
    }

    for volume in [live, without_index] {
        assert_eq!(volume.copy(|| {}), Outcome::Consistent);
        assert_eq!(intact_version(volume.restored("app.db")), 1);
    }
}

#[test]
fn symlink_in_place_of_a_wal_is_not_followed() {
    let volume = Volume::new();
    create_database(volume.path("app.db")).execute_batch(WAL).unwrap();
    let outside = volume.0.path().join("outside");
    fs::write(&outside, "secret").unwrap();
    symlink(&outside, volume.path("app.db-wal")).unwrap();

    assert_eq!(volume.copy(|| {}), Outcome::Consistent);
    assert_eq!(volume.restored("app.db-wal").read_link().unwrap(), outside);
}

/// Copies a database repeatedly while another thread calls `transaction`, and returns the outcomes. Each copy that is reported
/// as consistent must be intact, and at least as new as the previous one.
fn copy_under_writes(volume: &Volume, mut transaction: impl FnMut() + Send) -> Vec<Outcome> {
    let (running, stopped) = mpsc::channel::<()>();
    thread::scope(move |scope| {
        scope.spawn(move || {
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                transaction();
            }
        });

        let _running = running;
        let mut previous = 0;
        let mut outcomes = Vec::new();
        for _ in 0..10 {
            let outcome = volume.copy(|| {});
            if outcome == Outcome::Consistent {
                let version = intact_version(volume.restored("app.db"));
                assert!(version >= previous, "{version} follows {previous}");
                previous = version;
            }
            outcomes.push(outcome);
        }
        outcomes
    })
}

#[test]
fn wal_database_is_consistent_despite_concurrent_checkpoints() {
    for checkpoint in ["PASSIVE", "RESTART", "TRUNCATE"] {
        let volume = Volume::new();
        let database = create_database(volume.path("app.db"));
        database.execute_batch(WAL).unwrap();
        database.busy_timeout(Duration::ZERO).unwrap();

        let sql = format!("{UPDATE}; PRAGMA wal_checkpoint({checkpoint})");
        let outcomes = copy_under_writes(&volume, move || database.execute_batch(&sql).unwrap());
        assert!(outcomes.iter().all(|outcome| *outcome == Outcome::Consistent), "{checkpoint}: {outcomes:?}");
    }
}

/// SQLite takes no file locks if it is compiled into a Wasm guest.
#[test]
fn torn_copy_is_reported_if_the_writer_takes_no_locks() {
    for pragmas in ["", "PRAGMA journal_mode = TRUNCATE", &format!("PRAGMA locking_mode = EXCLUSIVE; {WAL}")] {
        let volume = Volume::new();
        create_database(volume.path("app.db"));
        let database = Connection::open_with_flags_and_vfs(volume.path("app.db"), OpenFlags::default(), "unix-none");
        let database = database.unwrap();
        database.execute_batch(&format!("PRAGMA synchronous = OFF; PRAGMA cache_size = 10; {pragmas}")).unwrap();

        let outcomes = copy_under_writes(&volume, move || database.execute_batch(UPDATE).unwrap());
        assert!(!outcomes.iter().any(|outcome| matches!(outcome, Outcome::Failed(_))), "{pragmas}: {outcomes:?}");
    }
}

#[test]
fn sqlite_database_of_a_crashed_writer_keeps_its_journal() {
    let crashed = Volume::new();
    let database = create_database(crashed.path("app.db"));
    // The transaction exceeds the cache, so some of its pages are in the file.
    database.execute_batch("BEGIN; UPDATE rows SET version = 1").unwrap();
    let volume = Volume::new();
    for name in ["app.db", "app.db-journal"] {
        fs::copy(crashed.path(name), volume.path(name)).unwrap();
    }

    assert_eq!(volume.copy(|| {}), Outcome::Consistent);
    assert_eq!(intact_version(volume.restored("app.db")), 0);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(64) })]

    #[test]
    fn frames_round_trip_and_detect_truncation(writes in vec(vec(any::<u8>(), 0..20), 0..5), cause: String) {
        let mut encoded = Vec::new();
        let mut writer = FrameWriter(&mut encoded);
        for bytes in &writes {
            prop_assert_eq!(writer.write(bytes)?, bytes.len());
        }
        writer.finish(Outcome::Failed(cause.clone()))?;
        for length in 0..encoded.len() {
            prop_assert!(FrameReader::new(&encoded[..length]).finish().is_err());
        }

        encoded.extend(b"next");
        let mut input = encoded.as_slice();
        let mut reader = FrameReader::new(&mut input);
        let mut data = Vec::new();
        reader.read_to_end(&mut data)?;
        prop_assert_eq!(data, writes.concat());
        prop_assert_eq!(reader.finish()?, Outcome::Failed(cause));
        prop_assert_eq!(input, b"next");
    }
}

mod fuzz {
    use super::*;

    #[test]
    fn volume_frames() {
        let seed = b"\0\0\0\x02ab\0\0\0\0\0\0\0\x09\"changed\"";
        assert_eq!(FrameReader::new(&seed[..]).finish().unwrap(), Outcome::Changed);
        fuzzer::Fuzzer::new("volume_frames", [seed])
            .run(|input| FrameReader::new(input).finish().map(drop).map_err(|error| error.to_string()));
    }
}
