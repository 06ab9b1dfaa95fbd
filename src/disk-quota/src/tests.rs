use std::{fs::File, os::unix::fs::FileExt, path::Path, thread};

use fs_utils::DiskUsage;
use proptest::{prelude::*, test_runner::RngSeed};

use super::*;

const LIMIT: u64 = 1 << 20;
const CHUNK: usize = 16 << 10;

fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir().expect("create temp dir")
}

fn create(path: &Path) -> File {
    File::create(path).expect("create file")
}

fn without_budget() -> Arc<NodeDisks> {
    NodeDisks::new(DiskBudget::default(), Vec::new())
}

fn limited(node: &Arc<NodeDisks>, dir: &Path) -> Arc<DiskQuota> {
    node.quota(vec![SizeLimit { bytes: LIMIT, dirs: vec![dir.to_owned()] }])
}

fn write(quota: &DiskQuota, file: &File, offset: u64, length: usize) -> io::Result<()> {
    let _reservation = quota.reserve_write(file, Position::At(offset), length, Purpose::Data)?;
    file.write_all_at(&vec![1; length], offset)
}

/// Writes until that is rejected, and returns the bytes written.
fn fill(quota: &DiskQuota, file: &File) -> u64 {
    for offset in (0..2 * LIMIT).step_by(CHUNK) {
        if let Err(error) = write(quota, file, offset, CHUNK) {
            assert_eq!(Errno::from_io_error(&error), Some(Errno::NOSPC));
            return offset;
        }
    }
    panic!("the limit was not enforced");
}

#[test]
fn full_directory_allows_overwriting_and_recovers_after_a_deletion() {
    let dir = temp_dir();
    let quota = limited(&without_budget(), dir.path());
    let file = create(&dir.path().join("a"));
    assert!((LIMIT * 9 / 10..LIMIT).contains(&fill(&quota, &file)));

    write(&quota, &file, 100, 4 * CHUNK).expect("overwrite");
    assert!(quota.reserve_size(&file, 2 * LIMIT).is_err());
    assert!(quota.reserve_size(&file, 1).is_ok());

    fs::remove_file(dir.path().join("a")).expect("remove file");
    assert!(fill(&quota, &create(&dir.path().join("b"))) > LIMIT * 9 / 10);
}

#[test]
fn limit_covers_only_its_directories() {
    let dir = temp_dir();
    let quota = limited(&without_budget(), &dir.path().join("v"));
    write(&quota, &create(&dir.path().join("v2")), 0, 2 * LIMIT as usize).expect("write outside the limit");

    fs::create_dir(dir.path().join("v")).expect("create directory");
    assert!(fill(&quota, &create(&dir.path().join("v/a"))) < LIMIT);
}

#[test]
fn files_of_other_writers_count() {
    let dir = temp_dir();
    let quota = limited(&without_budget(), dir.path());
    let file = create(&dir.path().join("a"));
    write(&quota, &file, 0, 1).expect("write");

    fs::write(dir.path().join("log"), vec![1; LIMIT as usize / 2]).expect("write file");
    assert!(fill(&quota, &file) < LIMIT / 2);
}

#[test]
fn deleted_open_file_counts() {
    let dir = temp_dir();
    let file = tempfile::tempfile_in(dir.path()).expect("create file");
    assert!(fill(&limited(&without_budget(), dir.path()), &file) < LIMIT);
}

#[test]
fn concurrent_containers_share_a_limit() {
    let dir = temp_dir();
    let node = without_budget();
    let writers = ["a", "b", "c", "d"].map(|name| (limited(&node, dir.path()), create(&dir.path().join(name))));
    thread::scope(|scope| {
        for (quota, file) in &writers {
            scope.spawn(move || fill(quota, file));
        }
    });
    assert!(DiskUsage::measure(dir.path()).bytes <= LIMIT);
}

#[test]
fn pending_write_is_not_granted_twice() {
    let dir = temp_dir();
    let quota = limited(&without_budget(), dir.path());
    let file = create(&dir.path().join("a"));
    let reserve = || quota.reserve_write(&file, Position::End, 600 << 10, Purpose::Data);

    let pending = reserve().expect("reserve");
    assert!(reserve().is_err());
    drop(pending);
    assert!(reserve().is_ok());
}

#[test]
fn budget_applies_only_to_the_nodes_filesystems() {
    let dir = temp_dir();
    let file = create(&dir.path().join("a"));
    let exhausted = DiskBudget { eviction_bytes: 0, eviction_millipercent: 99_999 };
    let quota = |data_dir: &Path| NodeDisks::new(exhausted, vec![data_dir.to_owned()]).quota(Vec::new());

    assert!(write(&quota(dir.path()), &file, 0, 1).is_err());
    assert!(quota(dir.path()).reserve_entry(&file, Purpose::Data).is_err());
    write(&quota(Path::new("/proc")), &file, 0, 1).expect("write to another filesystem");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, cases: 32, ..Default::default() })]

    #[test]
    fn sparse_writes_and_truncations_stay_within_the_limit(
        operations in prop::collection::vec((0..8_u8, 0..4 * LIMIT, 1..100_000_usize), 100),
    ) {
        let dir = temp_dir();
        let quota = limited(&without_budget(), dir.path());
        let file = create(&dir.path().join("a"));
        for (kind, offset, length) in operations {
            if kind == 0 {
                file.set_len(offset).expect("set the size");
            } else if write(&quota, &file, offset, length).is_ok() {
                prop_assert!(write(&quota, &file, offset, length).is_ok(), "overwriting was rejected");
            }
            prop_assert!(DiskUsage::measure(dir.path()).bytes <= LIMIT);
        }
    }
}
