//! Tests of the durability model.

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;

fn file(disk: &mut Disk, dir: u64, name: &str, bytes: &[u8]) -> u64 {
    let ino = disk.create(dir, OsStr::new(name), 0o600, Kind::File(File::default())).unwrap();
    disk.write(ino, 0, bytes).unwrap();
    ino
}

fn sync(disk: &mut Disk, ino: u64) {
    let now = disk.clock();
    disk.sync(ino, now).unwrap();
}

fn content(disk: &Disk, name: &str) -> Option<Vec<u8>> {
    let ino = disk.lookup(ROOT, OsStr::new(name)).ok()?;
    Some(disk.read(ino, 0, u32::MAX).unwrap().to_vec())
}

fn random(seed: u64) -> StdRng {
    StdRng::seed_from_u64(seed)
}

#[test]
fn file_is_durable_only_after_fsync_of_file_and_directory() {
    for (file_synced, name_synced, remaining) in [
        (true, true, Some(b"text".to_vec())),
        (true, false, None),
        (false, true, Some(Vec::new())),
        (false, false, None),
    ] {
        let mut disk = Disk::default();
        let ino = file(&mut disk, ROOT, "a", b"text");
        if file_synced {
            sync(&mut disk, ino);
        }
        if name_synced {
            sync(&mut disk, ROOT);
        }
        disk.cut(Loss::All, &mut random(1));
        assert_eq!(content(&disk, "a"), remaining, "synced: file {file_synced}, name {name_synced}");
    }
}

#[test]
fn synced_data_survives_and_unsynced_data_follows_loss_model() {
    for seed in 0..500 {
        let mut random = random(seed);
        let mut disk = Disk::default();
        let ino = file(&mut disk, ROOT, "log", b"");
        sync(&mut disk, ROOT);

        let mut written = Vec::new();
        let mut durable = 0;
        for step in 0..20_u8 {
            let bytes = vec![step + 1; random.random_range(1..9000)];
            disk.write(ino, written.len() as u64, &bytes).unwrap();
            written.extend(bytes);
            if random.random_bool(0.2) {
                sync(&mut disk, ino);
                durable = written.len();
            }
        }

        let loss = Loss::random(&mut random);
        disk.cut(loss, &mut random);
        let remaining = content(&disk, "log").unwrap();
        assert_eq!(remaining[..durable], written[..durable], "{loss:?}");
        assert!(remaining.len() <= written.len());

        match loss {
            Loss::All => assert_eq!(remaining.len(), durable),
            Loss::Nothing => assert_eq!(remaining, written),
            Loss::Ordered | Loss::EachOrdered => assert_eq!(remaining, written[..remaining.len()]),
            Loss::Pages => {
                let page = |at: usize| remaining[at] == written[at] || remaining[at] == 0;
                assert!((durable..remaining.len()).all(page));
            }
        }
    }
}

#[test]
fn rename_is_atomic_across_power_cut() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..200 {
        let mut random = random(seed);
        let mut disk = Disk::default();
        let old = file(&mut disk, ROOT, "a", b"old");
        sync(&mut disk, old);
        sync(&mut disk, ROOT);
        let new = file(&mut disk, ROOT, "a.new", b"new");
        sync(&mut disk, new);
        disk.rename((ROOT, OsStr::new("a.new")), (ROOT, OsStr::new("a"))).unwrap();
        let loss = Loss::random(&mut random);
        disk.cut(loss, &mut random);
        seen.insert((content(&disk, "a").unwrap(), content(&disk, "a.new")));
    }

    let all = [(b"new".to_vec(), None), (b"old".to_vec(), None), (b"old".to_vec(), Some(b"new".to_vec()))];
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), all);
}

#[test]
fn unsynced_directory_entry_loses_the_whole_subtree() {
    let mut disk = Disk::default();
    let dir = disk.create(ROOT, OsStr::new("dir"), 0o700, Kind::Directory(Directory::default())).unwrap();
    let ino = file(&mut disk, dir, "a", b"text");
    sync(&mut disk, ino);
    sync(&mut disk, dir);
    disk.cut(Loss::All, &mut random(1));
    assert_eq!(disk.list(ROOT).unwrap(), []);
    assert_eq!(disk.inodes.len(), 1);
}
