//! Integrity of the keyspace: checksums, scrubbing, alarms and atomic snapshot installation.

use std::io::Read;

use super::{
    ChecksumMismatch, Keyspace, ScrubStats,
    install::Step,
    layout::{self, GENERATIONS, Position},
    snapshot::SnapshotError,
    tests::{apply, get, leased, list, open, pair, put, reopen, txn},
};
use crate::{Alarm, AlarmKind, Command, KeyRange, Op, Outcome, Rejection, StoreError, Txn};

fn scrub(keyspace: &Keyspace) -> Result<ScrubStats, ChecksumMismatch> {
    keyspace.scrub(|_| true).unwrap().unwrap()
}

/// Writes keys, tombstones and leases.
fn fill(keyspace: &Keyspace) {
    apply(keyspace, &Command::LeaseGrant { id: 7, ttl_seconds: 60 });
    apply(keyspace, &Command::LeaseGrant { id: 8, ttl_seconds: 60 });
    for round in 0..5 {
        txn(keyspace, vec![put("a", &format!("{round}")), leased("b", "x", 7), put("c", "y")]);
        txn(keyspace, vec![Op::DeleteRange { range: KeyRange::key("c") }, leased("d", "z", 8)]);
    }
    apply(keyspace, &Command::LeaseRevoke { id: 8 });
}

#[test]
fn scrub_detects_records_modified_on_disk() {
    for generation in [0, 1] {
        let (_directory, keyspace) = open();
        fill(&keyspace);
        let families = &GENERATIONS[generation];
        if generation == 1 {
            let mut snapshot = Vec::new();
            keyspace.pin(Vec::new()).write_to(&mut snapshot).unwrap();
            keyspace.restore(&snapshot[..], |_, _| Ok(())).unwrap();
        }

        let before = scrub(&keyspace).unwrap();
        assert!(before.records > 10 && before.bytes > 100);

        let database = keyspace.database().clone();
        let newest = get(&keyspace, "a").unwrap();
        let tamper = |family: &str, key: &[u8], value: &[u8]| {
            let family = database.family(family);
            let old = database.raw().get_cf(family, key).unwrap().unwrap();
            database.raw().put_cf(family, key, value).unwrap();
            let found = scrub(&keyspace).unwrap_err();
            database.raw().put_cf(family, key, old).unwrap();
            assert_eq!(scrub(&keyspace), Ok(before));
            found.what
        };

        let position = Position { revision: newest.mod_revision, number: 0 };
        let mut value = database.raw().get_cf(database.family(families.revisions), position.key()).unwrap().unwrap();
        *value.last_mut().unwrap() ^= 1;
        assert_eq!(tamper(families.revisions, &position.key(), &value), "key versions");

        let key = layout::version_key(b"a", newest.mod_revision);
        let mut value = database.raw().get_cf(database.family(families.index), &key).unwrap().unwrap();
        value[12] ^= 1;
        assert_eq!(tamper(families.index, &key, &value), "index records");

        let lease = [&b"L"[..], &7_u64.to_be_bytes()].concat();
        let value = [7_u64.to_be_bytes(), 61_u64.to_be_bytes()].concat();
        assert_eq!(tamper(families.leases, &lease, &value), "leases");
        let attached = [&b"K"[..], &7_u64.to_be_bytes(), b"b"].concat();
        assert_eq!(tamper(families.leases, &attached, b"x"), "lease attachments");
    }
}

#[test]
fn digest_reflects_content_but_not_reclaim_progress() {
    let (one_directory, one) = open();
    let (_two_directory, two) = open();
    for keyspace in [&one, &two] {
        fill(keyspace);
        apply(keyspace, &Command::Compact { revision: 6 });
    }
    assert_eq!(one.digest(), two.digest());

    let before = *one.size_changes().borrow();
    while one.reclaim(2).unwrap() {}
    assert!(*one.size_changes().borrow() < before);
    assert_eq!(one.digest(), two.digest());
    assert!(scrub(&one).is_ok() && scrub(&two).is_ok());

    drop(one);
    let one = reopen(one_directory.path());
    assert_eq!(one.digest(), two.digest());
    assert!(*one.size_changes().borrow() < before);
    txn(&one, vec![put("a", "other")]);
    txn(&two, vec![put("a", "values")]);
    assert_ne!(one.digest(), two.digest());

    // A difference in history alone does not affect the digest.
    for keyspace in [&one, &two] {
        txn(keyspace, vec![put("a", "same")]);
    }
    assert_eq!(one.digest(), two.digest());
    let text = serde_json::to_string(&one.digest()).unwrap();
    assert_eq!(serde_json::from_str::<super::Digest>(&text).unwrap(), one.digest());
}

#[test]
fn undetected_corruption_changes_digest_when_key_is_overwritten() {
    let (_one_directory, one) = open();
    let (_two_directory, two) = open();
    for keyspace in [&one, &two] {
        fill(keyspace);
    }

    let position = Position { revision: get(&one, "a").unwrap().mod_revision, number: 0 };
    let family = one.database().family(GENERATIONS[0].revisions);
    let mut value = one.database().raw().get_cf(family, position.key()).unwrap().unwrap();
    *value.last_mut().unwrap() ^= 1;
    one.database().raw().put_cf(family, position.key(), value).unwrap();
    assert_eq!(one.digest(), two.digest());

    for keyspace in [&one, &two] {
        txn(keyspace, vec![put("a", "new")]);
    }
    assert_ne!(one.digest(), two.digest());
}

#[test]
fn missing_checksums_are_computed_on_open() {
    let (directory, keyspace) = open();
    fill(&keyspace);
    apply(&keyspace, &Command::Compact { revision: 6 });
    while keyspace.reclaim(2).unwrap() {}
    let (digest, bytes) = (keyspace.digest(), *keyspace.size_changes().borrow());
    let family = keyspace.database().family(GENERATIONS[0].state);
    for name in [layout::state::CHECKSUMS, layout::state::RECLAIM_TOTALS] {
        keyspace.database().raw().delete_cf(family, name).unwrap();
    }

    drop(keyspace);
    for _ in 0..2 {
        let keyspace = reopen(directory.path());
        assert_eq!((keyspace.digest(), *keyspace.size_changes().borrow()), (digest, bytes));
        scrub(&keyspace).unwrap();
    }
}

#[test]
fn stale_checksums_from_older_version_are_recomputed() {
    let (directory, keyspace) = open();
    let family = keyspace.database().family(GENERATIONS[0].state);
    let old = keyspace.database().raw().get_cf(family, layout::state::CHECKSUMS).unwrap().unwrap();
    fill(&keyspace);
    let digest = keyspace.digest();
    keyspace.database().raw().put_cf(family, layout::state::CHECKSUMS, old).unwrap();

    let generation = keyspace.database().family(layout::GENERATION);
    keyspace.database().raw().delete_cf(generation, layout::CURRENT).unwrap();
    drop(keyspace);
    let keyspace = reopen(directory.path());
    assert_eq!(keyspace.digest(), digest);
    scrub(&keyspace).unwrap();
}

#[test]
fn resetting_checksums_accepts_corrupt_data() {
    let (directory, keyspace) = open();
    fill(&keyspace);
    let position = Position { revision: get(&keyspace, "a").unwrap().mod_revision, number: 0 };
    let family = keyspace.database().family(GENERATIONS[0].revisions);
    let mut value = keyspace.database().raw().get_cf(family, position.key()).unwrap().unwrap();
    *value.last_mut().unwrap() ^= 1;
    keyspace.database().raw().put_cf(family, position.key(), value).unwrap();
    assert!(scrub(&keyspace).is_err());

    keyspace.reset_checksums().unwrap();
    scrub(&keyspace).unwrap();
    drop(keyspace);
    scrub(&reopen(directory.path())).unwrap();
}

#[test]
fn scrub_reports_progress_and_can_be_cancelled() {
    let (_directory, keyspace) = open();
    for n in 0..20 {
        txn(&keyspace, vec![put(&format!("{n}"), &"x".repeat(20_000))]);
    }
    let mut reported = Vec::new();
    let stopped = keyspace.scrub(|stats| {
        reported.push(stats.bytes);
        reported.len() < 3
    });
    assert_eq!(stopped.unwrap(), None);
    assert!(reported.len() == 3 && reported.is_sorted() && reported[0] >= 64 << 10);
}

#[test]
fn nospace_alarm_rejects_puts_but_allows_deletes() {
    let (directory, keyspace) = open();
    fill(&keyspace);
    let alarm = Alarm { member: 3, kind: AlarmKind::NoSpace };
    apply(&keyspace, &Command::Alarm { alarm, raised: true });
    drop(keyspace);
    let keyspace = reopen(directory.path());
    assert!(keyspace.is_alarmed(alarm));

    let create = Txn { failure: vec![put("new", "1")], ..Txn::default() };
    let nested = Txn { success: vec![Op::Txn(create.clone())], ..Txn::default() };
    for command in [Command::Txn(create), Command::Txn(nested), Command::LeaseGrant { id: 0, ttl_seconds: 9 }] {
        assert!(matches!(keyspace.check_alarms(&command), Err(StoreError::NoSpace)));
        assert_eq!(apply(&keyspace, &command), Outcome::Rejected(Rejection::NoSpace));
    }

    txn(&keyspace, vec![Op::DeleteRange { range: KeyRange::key("a") }]);
    assert!(matches!(apply(&keyspace, &Command::LeaseRevoke { id: 7 }), Outcome::Done { .. }));

    let revision = keyspace.revision();
    assert!(matches!(apply(&keyspace, &Command::Compact { revision }), Outcome::Done { .. }));
    while keyspace.reclaim(100).unwrap() {}
    apply(&keyspace, &Command::Alarm { alarm, raised: false });
    txn(&keyspace, vec![put("a", "again")]);
    scrub(&keyspace).unwrap();
}

#[test]
fn cluster_corrupt_alarm_rejects_all_writes() {
    let (_directory, keyspace) = open();
    fill(&keyspace);

    // A single member's alarm does not block writes.
    let member_alarm = Alarm { member: 2, kind: AlarmKind::Corrupt };
    apply(&keyspace, &Command::Alarm { alarm: member_alarm, raised: true });
    let revision = txn(&keyspace, vec![put("a", "1")]).revision;
    apply(&keyspace, &Command::Alarm { alarm: Alarm::CLUSTER_CORRUPT, raised: true });
    let delete = Txn { success: vec![Op::DeleteRange { range: KeyRange::all() }], ..Txn::default() };
    for command in [Command::Txn(delete), Command::Compact { revision }, Command::LeaseRevoke { id: 7 }] {
        assert_eq!(apply(&keyspace, &command), Outcome::Rejected(Rejection::ClusterCorrupt));
    }

    assert_eq!(list(&keyspace, "a", None), [pair("a", "1")]);
    apply(&keyspace, &Command::Alarm { alarm: Alarm::CLUSTER_CORRUPT, raised: false });
    assert_eq!(keyspace.alarms().into_iter().collect::<Vec<_>>(), [member_alarm]);
    txn(&keyspace, vec![put("a", "2")]);
}

#[test]
fn interrupted_snapshot_install_is_atomic() {
    let (_source_directory, source) = open();
    fill(&source);
    let mut snapshot = Vec::new();
    source.pin(b"meta".to_vec()).write_to(&mut snapshot).unwrap();

    for step in [Step::Emptied, Step::Written, Step::Ingested, Step::Switched] {
        let (directory, mut keyspace) = open();
        txn(&keyspace, vec![put("old", "1")]);
        let old = keyspace.digest();
        let result = keyspace.restore_stepwise(
            &snapshot[..],
            |_, _| Ok(()),
            |now| if now == step { Err(StoreError::Io("interrupted".to_owned())) } else { Ok(()) },
        );
        assert!(matches!(result, Err(SnapshotError::Store(_))), "{result:?}");
        let expected = if step == Step::Switched { source.digest() } else { old };

        // Check once as after a crash, and again after the leftovers have been reclaimed.
        for _ in 0..2 {
            drop(keyspace);
            keyspace = reopen(directory.path());
            assert_eq!(keyspace.digest(), expected, "after {step:?}");
            scrub(&keyspace).unwrap();
            while keyspace.reclaim(100).unwrap() {}
        }
        assert!(!directory.path().join("installing").exists());

        // Leftovers do not interfere with the next installation.
        for _ in 0..3 {
            keyspace.restore(&snapshot[..], |_, _| Ok(())).unwrap();
            assert_eq!(keyspace.digest(), source.digest());
            txn(&keyspace, vec![put("more", "x")]);
            scrub(&keyspace).unwrap();
        }
    }
}

#[test]
fn snapshot_of_corrupt_keyspace_is_rejected() {
    let (_source_directory, source) = open();
    fill(&source);
    let position = Position { revision: get(&source, "a").unwrap().mod_revision, number: 0 };
    let family = source.database().family(GENERATIONS[0].revisions);
    let mut value = source.database().raw().get_cf(family, position.key()).unwrap().unwrap();
    *value.last_mut().unwrap() ^= 1;
    source.database().raw().put_cf(family, position.key(), value).unwrap();

    let mut snapshot = Vec::new();
    source.pin(Vec::new()).write_to(&mut snapshot).unwrap();
    let (_directory, keyspace) = open();
    txn(&keyspace, vec![put("old", "1")]);
    let error = keyspace.restore(&snapshot[..], |_, _| Ok(())).unwrap_err().to_string();
    assert!(error.ends_with("key versions do not match the sender's checksum"), "{error}");
    assert_eq!(list(&keyspace, "", None), [pair("old", "1")]);
}

#[test]
fn reads_during_snapshot_install_see_old_or_new_keyspace() {
    let (_source_directory, source) = open();
    for n in 0..300 {
        txn(&source, vec![put(&format!("new/{n:03}"), &"y".repeat(2000))]);
    }

    let mut snapshot = Vec::new();
    source.pin(Vec::new()).write_to(&mut snapshot).unwrap();
    let (_directory, keyspace) = open();
    for n in 0..300 {
        txn(&keyspace, vec![put(&format!("old/{n:03}"), "x")]);
    }

    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut read = 0;
            while !stop.load(std::sync::atomic::Ordering::Relaxed) || read == 0 {
                let all = list(&keyspace, "", None);
                assert!(all.len() == 300 && all.iter().all(|(key, _)| key[..3] == all[0].0[..3]), "{}", all.len());
                read += 1;
            }
        });

        for _ in 0..3 {
            let mut input = &snapshot[..];
            keyspace.restore(input.by_ref(), |_, _| Ok(())).unwrap();
            while keyspace.reclaim(100).unwrap() {}
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        reader.join().unwrap();
    });
}
