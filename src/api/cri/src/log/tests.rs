//! Tests of the log format, its limits and full disks.

use std::{fs, path::PathBuf, time::Duration};

use component_base::clock::{Clock, ManualClock};
use fs_utils::filesystem::Space;
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use rustix::{
    mount::{MountFlags, MountPropagationFlags, UnmountFlags},
    thread::{UnshareFlags, unshare_unsafe},
};

use super::*;

const TIMESTAMP: &str = "2026-11-24T02:00:00.120000000Z";

fn log(dir: &Path) -> (CriLog, PathBuf) {
    let path = dir.join("pod/container/0.log");
    let clock = ManualClock::new(TIMESTAMP.parse().expect("a timestamp"));
    (CriLog::open(Some(&path), None, Arc::new(clock)).expect("a log"), path)
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("a log").replace(TIMESTAMP, "T")
}

#[test]
fn lines_are_tagged_and_streams_do_not_mix() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let (log, path) = log(dir.path());
    log.write(Stream::Stdout, b"one\ntw");
    log.write(Stream::Stderr, b"oops\n");
    log.write(Stream::Stdout, b"o\n\n");
    assert_eq!(read(&path), "T stdout F one\nT stderr F oops\nT stdout F two\nT stdout F \n");
}

#[test]
fn unterminated_line_is_flushed_as_partial() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let (log, path) = log(dir.path());
    log.write(Stream::Stdout, b"no end");
    assert_eq!(read(&path), "");
    log.finish();
    assert_eq!(read(&path), "T stdout P no end\n");
}

#[test]
fn long_line_is_split_without_losing_bytes() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let (log, path) = log(dir.path());
    log.write(Stream::Stdout, &[b'a'; 10]);
    log.write(Stream::Stdout, &[b'x'; 2 * LINE_BYTES_MAX]);
    log.write(Stream::Stdout, b"\n");
    let text = read(&path);
    let tags: Vec<&str> = text.lines().map(|line| &line[9..10]).collect();
    assert_eq!(tags, ["P", "P", "F"]);
    let bytes: usize = text.lines().map(|line| line.len() - 11).sum();
    assert_eq!(bytes, 2 * LINE_BYTES_MAX + 10);
}

#[test]
fn line_in_progress_continues_after_rotation() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let (log, path) = log(dir.path());
    log.write(Stream::Stdout, b"old\nbeg");
    fs::rename(&path, path.with_extension("1")).expect("rotated");
    log.reopen().expect("reopened");
    log.write(Stream::Stdout, b"un\n");
    assert_eq!(read(&path), "T stdout F begun\n");
    assert_eq!(read(&path.with_extension("1")), "T stdout F old\n");
}

fn managed_log(dir: &Path, bytes_max: u64, files_max: usize) -> (Arc<CriLog>, PathBuf, Arc<ManualClock>) {
    let path = dir.join("pod/container/0.log");
    let clock = Arc::new(ManualClock::new(TIMESTAMP.parse().expect("a timestamp")));
    let limits = Some(rotation::Limits { bytes_max, files_max });
    let storage = LocalStorage { path: path.clone(), limits, clock: clock.clone() };
    (Arc::new(CriLog::on_demand(Some(Arc::new(storage)), limits, clock.clone())), path, clock)
}

#[test]
fn on_demand_log_is_created_by_the_first_line_and_open_only_while_held() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let (log, _, _) = managed_log(dir.path(), 1 << 20, 3);
    let is_open = || log.inner.lock().file.as_ref().is_some_and(LogFile::is_open);
    log.write(Stream::Stdout, b"no line yet");
    assert!(!dir.path().join("pod").exists());

    log.write(Stream::Stdout, b"\n");
    assert!(dir.path().join("pod").exists() && !is_open());

    let guard = log.hold();
    log.write(Stream::Stdout, b"two\n");
    assert!(is_open());
    drop(guard);
    assert!(!is_open());

    log.finish();
    fs::remove_dir_all(dir.path().join("pod")).expect("remove directory");
    log.write(Stream::Stdout, b"late\n");
    assert!(!dir.path().join("pod").exists());
}

/// Returns the files of a log, oldest first.
fn files(path: &Path) -> Vec<PathBuf> {
    let mut files = rotation::rotated_files(path).expect("list files");
    files.extend(path.exists().then(|| path.to_owned()));
    files
}

/// Returns the output that a reader would see in all files of a log.
fn output(path: &Path) -> String {
    let mut output = String::new();
    for file in files(path) {
        for entry in read(&file).split_inclusive('\n') {
            match entry.splitn(4, ' ').collect::<Vec<_>>()[..] {
                [_, "stdout", "F", text] if text.ends_with('\n') => output.push_str(text),
                [_, "stdout", "P", text] => output.push_str(text.strip_suffix('\n').expect("a whole entry")),
                _ => panic!("invalid entry {entry:?}"),
            }
        }
    }
    output
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn log_never_exceeds_its_limits_and_keeps_the_newest_output(
        bytes_max in 17_000_u64..40_000,
        files_max in 1_usize..5,
        // The length of each write, the length of its lines, and how many seconds the clock is set back after two have passed.
        writes in vec((0_usize..30_000, prop_oneof![10_usize..100, 100_usize..40_000], 0_u64..4), 1..20),
    ) {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (log, path, clock) = managed_log(dir.path(), bytes_max, files_max);
        let mut all = String::new();
        for (length, line_length, seconds) in writes {
            let letter = |offset: usize| char::from(b"abcdefghijklmnopqrstuvw"[offset / 7 % 23]);
            let offsets = all.len() + 1..all.len() + 1 + length;
            let text: String = offsets.map(|offset| if offset % line_length == 0 { '\n' } else { letter(offset) }).collect();
            log.write(Stream::Stdout, text.as_bytes());
            all.push_str(&text);
            clock.set(clock.now() + Duration::from_secs(2) - Duration::from_secs(seconds));

            let sizes: Vec<u64> = files(&path).iter().map(|file| file.metadata().expect("stat file").len()).collect();
            prop_assert!(sizes.len() <= files_max && sizes.iter().all(|size| *size <= bytes_max), "{sizes:?}");
        }

        log.finish();
        let output = output(&path);
        prop_assert!(all.ends_with(&output));
        prop_assert!(output == all || files(&path).len() == files_max);
    }
}

#[test]
fn limit_smaller_than_an_entry_gives_each_entry_a_file() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let (log, path, _) = managed_log(dir.path(), 0, 3);
    log.write(Stream::Stdout, b"1\n2\n3\n4\n5\n");
    assert_eq!(output(&path), "3\n4\n5\n");
}

/// A 4 MiB tmpfs with 40 inodes, in a mount namespace of the test's thread.
struct Disk(tempfile::TempDir);

impl Disk {
    /// The store's reserve.
    const RESERVE: u64 = (4 << 20) / 20;

    fn new() -> Self {
        // SAFETY: the descriptor table is not unshared.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.expect("create mount namespace");
        let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
        rustix::mount::mount_change("/", private).expect("make mounts private");

        let dir = tempfile::tempdir().expect("create temp dir");
        rustix::mount::mount("disk", dir.path(), "tmpfs", MountFlags::empty(), c"size=4m,nr_inodes=40").expect("mount");
        Self(dir)
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn available(&self) -> u64 {
        Space::of(self.path()).expect("measure disk").available
    }

    /// Fills the disk until `available` bytes are left.
    fn fill(&self, available: u64) {
        let length = usize::try_from(self.available() - available).expect("a small disk");
        fs::write(self.path().join("filler"), vec![0; length]).expect("fill disk");
    }

    fn free(&self, clock: &ManualClock) {
        fs::remove_file(self.path().join("filler")).expect("remove filler");
        clock.set(clock.now() + Duration::from_secs(1));
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(self.path(), UnmountFlags::DETACH);
    }
}

fn write_numbers(log: &CriLog, numbers: std::ops::Range<u32>) {
    numbers.for_each(|number| log.write(Stream::Stdout, format!("{number:0999}\n").as_bytes()));
}

#[test]
fn log_near_the_reserve_replaces_its_oldest_files() {
    test_support::require_root!();
    let disk = Disk::new();
    let (log, path, _) = managed_log(disk.path(), 256 << 10, 100);
    write_numbers(&log, 0..8_000);

    assert!(disk.available() + 8192 >= Disk::RESERVE, "{}", disk.available());
    assert_eq!(log.dropped_writes(), 0);
    let numbers: Vec<u32> = output(&path).lines().map(|line| line.parse().expect("a number")).collect();
    assert!(numbers.len() > 3_000);
    assert!(numbers.iter().copied().eq(numbers[0]..8_000));
}

#[test]
fn log_without_old_files_drops_lines_at_the_reserve_and_resumes() {
    test_support::require_root!();
    let disk = Disk::new();
    let (log, path, clock) = managed_log(disk.path(), 10 << 20, 5);
    disk.fill(1 << 20);
    write_numbers(&log, 0..2_000);
    assert!(disk.available() + 8192 >= Disk::RESERVE, "{}", disk.available());
    assert!(log.dropped_writes() > 1_000);

    let before = output(&path);
    disk.free(&clock);
    log.write(Stream::Stdout, b"resumed\n");
    assert_eq!(output(&path), before + "resumed\n");
}

#[test]
fn write_that_fails_midway_leaves_whole_entries_and_resumes_with_a_whole_line() {
    test_support::require_root!();
    let disk = Disk::new();
    let (log, path, clock) = managed_log(disk.path(), 10 << 20, 5);
    log.write(Stream::Stdout, b"first\n");

    // The log has measured the disk before it fills, so the kernel stores one entry and a part of the next.
    disk.fill(20 << 10);
    log.write(Stream::Stdout, &[b'x'; 3 * LINE_BYTES_MAX]);
    let stored = format!("first\n{}", "x".repeat(LINE_BYTES_MAX));
    assert_eq!(output(&path), stored);

    disk.free(&clock);
    log.write(Stream::Stdout, b"the rest of the line\nnext\n");
    assert_eq!(output(&path), stored + "\nnext\n");
}

#[test]
fn log_without_free_inodes_keeps_its_current_file_and_resumes() {
    test_support::require_root!();
    let disk = Disk::new();
    let (log, path, clock) = managed_log(disk.path(), 0, 5);
    log.write(Stream::Stdout, b"1\n");

    let filler = disk.path().join("filler");
    fs::create_dir(&filler).expect("create directory");
    assert!((0..40).any(|number| fs::write(filler.join(number.to_string()), "").is_err()));
    log.write(Stream::Stdout, b"2\n");
    assert_eq!(output(&path), "1\n");

    fs::remove_dir_all(&filler).expect("remove filler");
    clock.set(clock.now() + Duration::from_secs(1));
    log.write(Stream::Stdout, b"3\n");
    assert_eq!(output(&path), "1\n3\n");
}

#[test]
fn non_utf8_bytes_are_preserved() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let (log, path) = log(dir.path());
    log.write(Stream::Stdout, &[0xff, 0, 0xfe, b'\n']);
    let bytes = fs::read(&path).expect("a log");
    assert!(bytes.ends_with(&[b'F', b' ', 0xff, 0, 0xfe, b'\n']));
}

#[test]
fn full_disk_drops_and_counts_writes() {
    test_support::skip_unless!(Path::new("/dev/full").exists(), "requires /dev/full");
    let clock = ManualClock::new(TIMESTAMP.parse().expect("a timestamp"));
    let log = CriLog::open(Some(Path::new("/dev/full")), None, Arc::new(clock)).expect("a log");
    log.write(Stream::Stdout, b"lost\n");
    assert_eq!(log.dropped_writes(), 1);
}
