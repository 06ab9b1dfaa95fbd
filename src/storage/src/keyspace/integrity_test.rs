//! What guards the keyspace: sums, the reading of the disk, alarms, and images that come whole or not at all.

use std::io::Read;

use super::{
    Damage, Keyspace, Scrubbed,
    image::ImageError,
    install::Step,
    layout::{self, GENERATIONS, Position},
    tests::{apply, get, leased, list, open, pair, put, reopen, txn},
};
use crate::{Alarm, AlarmKind, Command, KeyRange, Op, Outcome, Refusal, StoreError, Txn};

fn scrubbed(keyspace: &Keyspace) -> Result<Scrubbed, Damage> {
    keyspace.scrub(|_| true).unwrap().unwrap()
}

/// Something of everything.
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
fn a_value_that_is_changed_behind_the_store_is_found_by_reading_the_disk() {
    for generation in [0, 1] {
        let (_directory, keyspace) = open();
        fill(&keyspace);
        let families = &GENERATIONS[generation];
        if generation == 1 {
            let mut image = Vec::new();
            keyspace.pin(Vec::new()).write_to(&mut image).unwrap();
            keyspace.restore(&image[..], |_, _| Ok(())).unwrap();
        }
        let before = scrubbed(&keyspace).unwrap();
        assert!(before.records > 10 && before.bytes > 100);
        let database = keyspace.database().clone();
        let newest = get(&keyspace, "a").unwrap();
        let meddle = |family: &str, key: &[u8], value: &[u8]| {
            let family = database.family(family);
            let old = database.raw().get_cf(family, key).unwrap().unwrap();
            database.raw().put_cf(family, key, value).unwrap();
            let found = scrubbed(&keyspace).unwrap_err();
            database.raw().put_cf(family, key, old).unwrap();
            assert_eq!(scrubbed(&keyspace), Ok(before));
            found.what
        };
        let position = Position { revision: newest.mod_revision, number: 0 };
        let mut value = database.raw().get_cf(database.family(families.revisions), position.key()).unwrap().unwrap();
        *value.last_mut().unwrap() ^= 1;
        assert_eq!(meddle(families.revisions, &position.key(), &value), "the versions of keys");
        let key = layout::version_key(b"a", newest.mod_revision);
        let mut value = database.raw().get_cf(database.family(families.index), &key).unwrap().unwrap();
        value[12] ^= 1;
        assert_eq!(meddle(families.index, &key, &value), "the records of the index");
        let lease = [&b"L"[..], &7_u64.to_be_bytes()].concat();
        let value = [7_u64.to_be_bytes(), 61_u64.to_be_bytes()].concat();
        assert_eq!(meddle(families.leases, &lease, &value), "the leases");
        let attached = [&b"K"[..], &7_u64.to_be_bytes(), b"b"].concat();
        assert_eq!(meddle(families.leases, &attached, b"x"), "the keys of leases");
    }
}

#[test]
fn the_digest_tells_keyspaces_apart_and_not_how_far_they_are_with_deleting() {
    let (one_directory, one) = open();
    let (_two_directory, two) = open();
    for keyspace in [&one, &two] {
        fill(keyspace);
        apply(keyspace, &Command::Compact { revision: 6 });
    }
    assert_eq!(one.digest(), two.digest());
    let before = *one.bytes().borrow();
    while one.reclaim(2).unwrap() {}
    assert!(*one.bytes().borrow() < before);
    assert_eq!(one.digest(), two.digest());
    assert!(scrubbed(&one).is_ok() && scrubbed(&two).is_ok());
    drop(one);
    let one = reopen(one_directory.path());
    assert_eq!(one.digest(), two.digest());
    assert!(*one.bytes().borrow() < before);
    txn(&one, vec![put("a", "other")]);
    txn(&two, vec![put("a", "values")]);
    assert_ne!(one.digest(), two.digest());
    // What differs in the past alone differs no more.
    for keyspace in [&one, &two] {
        txn(keyspace, vec![put("a", "same")]);
    }
    assert_eq!(one.digest(), two.digest());
    let text = serde_json::to_string(&one.digest()).unwrap();
    assert_eq!(serde_json::from_str::<super::Digest>(&text).unwrap(), one.digest());
}

#[test]
fn damage_that_was_not_read_yet_shows_when_it_is_replaced() {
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
fn what_an_older_version_wrote_is_counted_once() {
    let (directory, keyspace) = open();
    fill(&keyspace);
    apply(&keyspace, &Command::Compact { revision: 6 });
    while keyspace.reclaim(2).unwrap() {}
    let (digest, bytes) = (keyspace.digest(), *keyspace.bytes().borrow());
    let family = keyspace.database().family(GENERATIONS[0].state);
    for name in [layout::state::SUMS, layout::state::SUMS_RECLAIMED] {
        keyspace.database().raw().delete_cf(family, name).unwrap();
    }
    drop(keyspace);
    for _ in 0..2 {
        let keyspace = reopen(directory.path());
        assert_eq!((keyspace.digest(), *keyspace.bytes().borrow()), (digest, bytes));
        scrubbed(&keyspace).unwrap();
    }
}

#[test]
fn sums_that_an_older_version_took_over_and_did_not_keep_are_counted_anew() {
    let (directory, keyspace) = open();
    let family = keyspace.database().family(GENERATIONS[0].state);
    let old = keyspace.database().raw().get_cf(family, layout::state::SUMS).unwrap().unwrap();
    fill(&keyspace);
    let digest = keyspace.digest();
    keyspace.database().raw().put_cf(family, layout::state::SUMS, old).unwrap();
    let generation = keyspace.database().family(layout::GENERATION);
    keyspace.database().raw().delete_cf(generation, layout::CURRENT).unwrap();
    drop(keyspace);
    let keyspace = reopen(directory.path());
    assert_eq!(keyspace.digest(), digest);
    scrubbed(&keyspace).unwrap();
}

#[test]
fn damage_can_be_accepted_where_there_is_no_other_copy() {
    let (directory, keyspace) = open();
    fill(&keyspace);
    let position = Position { revision: get(&keyspace, "a").unwrap().mod_revision, number: 0 };
    let family = keyspace.database().family(GENERATIONS[0].revisions);
    let mut value = keyspace.database().raw().get_cf(family, position.key()).unwrap().unwrap();
    *value.last_mut().unwrap() ^= 1;
    keyspace.database().raw().put_cf(family, position.key(), value).unwrap();
    assert!(scrubbed(&keyspace).is_err());
    keyspace.accept().unwrap();
    scrubbed(&keyspace).unwrap();
    drop(keyspace);
    scrubbed(&reopen(directory.path())).unwrap();
}

#[test]
fn a_scrub_can_be_stopped_and_is_told_how_far_it_is() {
    let (_directory, keyspace) = open();
    for n in 0..20 {
        txn(&keyspace, vec![put(&format!("{n}"), &"x".repeat(20_000))]);
    }
    let mut told = Vec::new();
    let stopped = keyspace.scrub(|so_far| {
        told.push(so_far.bytes);
        told.len() < 3
    });
    assert_eq!(stopped.unwrap(), None);
    assert!(told.len() == 3 && told.is_sorted() && told[0] >= 64 << 10);
}

#[test]
fn while_there_is_no_room_nothing_is_put_and_everything_can_be_deleted() {
    let (directory, keyspace) = open();
    fill(&keyspace);
    let alarm = Alarm { member: 3, kind: AlarmKind::NoSpace };
    apply(&keyspace, &Command::Alarm { alarm, raised: true });
    drop(keyspace);
    let keyspace = reopen(directory.path());
    assert!(keyspace.is_alarmed(alarm));
    let create = Txn { failure: vec![put("new", "1")], ..Txn::default() };
    let within = Txn { success: vec![Op::Txn(create.clone())], ..Txn::default() };
    for refused in [Command::Txn(create), Command::Txn(within), Command::LeaseGrant { id: 0, ttl_seconds: 9 }] {
        assert!(matches!(keyspace.admits(&refused), Err(StoreError::NoSpace)));
        assert_eq!(apply(&keyspace, &refused), Outcome::Refused(Refusal::NoSpace));
    }
    txn(&keyspace, vec![Op::DeleteRange { range: KeyRange::key("a") }]);
    assert!(matches!(apply(&keyspace, &Command::LeaseRevoke { id: 7 }), Outcome::Done { .. }));
    let revision = keyspace.revision();
    assert!(matches!(apply(&keyspace, &Command::Compact { revision }), Outcome::Done { .. }));
    while keyspace.reclaim(100).unwrap() {}
    apply(&keyspace, &Command::Alarm { alarm, raised: false });
    txn(&keyspace, vec![put("a", "again")]);
    scrubbed(&keyspace).unwrap();
}

#[test]
fn while_nobody_knows_what_is_right_nothing_is_written() {
    let (_directory, keyspace) = open();
    fill(&keyspace);
    // That of a server alone keeps nobody from writing.
    let of_one = Alarm { member: 2, kind: AlarmKind::Corrupt };
    apply(&keyspace, &Command::Alarm { alarm: of_one, raised: true });
    let revision = txn(&keyspace, vec![put("a", "1")]).revision;
    apply(&keyspace, &Command::Alarm { alarm: Alarm::DISPUTED, raised: true });
    let delete = Txn { success: vec![Op::DeleteRange { range: KeyRange::all() }], ..Txn::default() };
    for refused in [Command::Txn(delete), Command::Compact { revision }, Command::LeaseRevoke { id: 7 }] {
        assert_eq!(apply(&keyspace, &refused), Outcome::Refused(Refusal::Disputed));
    }
    assert_eq!(list(&keyspace, "a", None), [pair("a", "1")]);
    apply(&keyspace, &Command::Alarm { alarm: Alarm::DISPUTED, raised: false });
    assert_eq!(keyspace.alarms().into_iter().collect::<Vec<_>>(), [of_one]);
    txn(&keyspace, vec![put("a", "2")]);
}

#[test]
fn an_installation_that_is_broken_off_leaves_the_old_keyspace_or_the_new_one() {
    let (_source_directory, source) = open();
    fill(&source);
    let mut image = Vec::new();
    source.pin(b"meta".to_vec()).write_to(&mut image).unwrap();
    for step in [Step::Emptied, Step::Written, Step::Ingested, Step::Switched] {
        let (directory, mut keyspace) = open();
        txn(&keyspace, vec![put("old", "1")]);
        let old = keyspace.digest();
        let broken = keyspace.restore_stepwise(
            &image[..],
            |_, _| Ok(()),
            |now| if now == step { Err(StoreError::Io("broken off".to_owned())) } else { Ok(()) },
        );
        assert!(matches!(broken, Err(ImageError::Store(_))), "{broken:?}");
        let expected = if step == Step::Switched { source.digest() } else { old };
        // As after a crash, and again once what was left is deleted.
        for _ in 0..2 {
            drop(keyspace);
            keyspace = reopen(directory.path());
            assert_eq!(keyspace.digest(), expected, "after {step:?}");
            scrubbed(&keyspace).unwrap();
            while keyspace.reclaim(100).unwrap() {}
        }
        assert!(!directory.path().join("installing").exists());
        // Nothing of it is in the way of the next one.
        for _ in 0..3 {
            keyspace.restore(&image[..], |_, _| Ok(())).unwrap();
            assert_eq!(keyspace.digest(), source.digest());
            txn(&keyspace, vec![put("more", "x")]);
            scrubbed(&keyspace).unwrap();
        }
    }
}

#[test]
fn damage_is_not_passed_on_by_an_image() {
    let (_source_directory, source) = open();
    fill(&source);
    let position = Position { revision: get(&source, "a").unwrap().mod_revision, number: 0 };
    let family = source.database().family(GENERATIONS[0].revisions);
    let mut value = source.database().raw().get_cf(family, position.key()).unwrap().unwrap();
    *value.last_mut().unwrap() ^= 1;
    source.database().raw().put_cf(family, position.key(), value).unwrap();
    let mut image = Vec::new();
    source.pin(Vec::new()).write_to(&mut image).unwrap();
    let (_directory, keyspace) = open();
    txn(&keyspace, vec![put("old", "1")]);
    let error = keyspace.restore(&image[..], |_, _| Ok(())).unwrap_err().to_string();
    assert!(error.ends_with("its versions are not those that were written where it was taken"), "{error}");
    assert_eq!(list(&keyspace, "", None), [pair("old", "1")]);
}

#[test]
fn reads_go_on_while_an_image_is_installed_and_see_one_keyspace_or_the_other() {
    let (_source_directory, source) = open();
    for n in 0..300 {
        txn(&source, vec![put(&format!("new/{n:03}"), &"y".repeat(2000))]);
    }
    let mut image = Vec::new();
    source.pin(Vec::new()).write_to(&mut image).unwrap();
    let (_directory, keyspace) = open();
    for n in 0..300 {
        txn(&keyspace, vec![put(&format!("old/{n:03}"), "x")]);
    }
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| {
            let mut read = 0;
            while !stop.load(std::sync::atomic::Ordering::Relaxed) || read == 0 {
                let all = list(&keyspace, "", None);
                assert!(all.len() == 300 && all.iter().all(|(key, _)| key[..3] == all[0].0[..3]), "{}", all.len());
                read += 1;
            }
        });
        for _ in 0..3 {
            let mut slow = &image[..];
            keyspace.restore(slow.by_ref(), |_, _| Ok(())).unwrap();
            while keyspace.reclaim(100).unwrap() {}
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        reading.join().unwrap();
    });
}
