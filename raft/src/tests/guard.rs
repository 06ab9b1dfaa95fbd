//! Copies that differ, disks that change what they hold, and stores that are full.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use rocksdb::IteratorMode;
use storage::{Alarm, AlarmKind, KeyRange, Op, RangeRequest, Store, StoreError, Txn, keyspace::Digest};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{
    SHORT, all, alone,
    cluster::{Cluster, DEADLINE, eventually, put_somehow},
    open, put,
};
use crate::{
    Guard, Options, RaftStore,
    records::{self, INSTALLED},
    store::Limits,
    types::LogId,
};

/// So impatient that a test need not wait.
const IMPATIENT: Guard = Guard {
    quota_bytes: 2 << 30,
    ballast_bytes: 0,
    compare: Duration::from_millis(200),
    scrub: Duration::from_secs(3600),
    scrub_bytes_per_second: 0,
    snapshot_bytes_per_second: 0,
};
/// As it, and reads its disk all the time.
const SCRUBBING: Guard = Guard { scrub: Duration::from_millis(200), ..IMPATIENT };

/// Changes the present value of a key behind the store's back.
fn flip(store: &RaftStore, key: &str) {
    let database = store.keyspace().database();
    let mut flipped = 0;
    for family in ["revisions", "revisions-2"].map(|name| database.family(name)) {
        let mut last = None;
        for record in database.raw().iterator_cf(family, IteratorMode::Start) {
            let (position, value) = record.unwrap();
            if value.windows(key.len()).any(|part| part == key.as_bytes()) {
                last = Some((position, value.to_vec()));
            }
        }
        if let Some((position, mut value)) = last {
            *value.last_mut().unwrap() ^= 1;
            database.raw().put_cf(family, position, value).unwrap();
            flipped += 1;
        }
    }
    assert!(flipped > 0, "{key} is not there");
}

async fn out(store: &RaftStore) -> String {
    let mut service = store.out_of_service();
    let out = timeout(DEADLINE, service.wait_for(Option::is_some)).await.expect("it leaves the service").unwrap();
    out.as_ref().unwrap().to_string()
}

async fn back(store: &RaftStore) {
    let mut service = store.out_of_service();
    timeout(DEADLINE, service.wait_for(Option::is_none)).await.expect("it comes back").unwrap();
}

async fn alarms(store: &RaftStore, wanted: &[Alarm]) {
    let mut alarms = store.keyspace().alarm_changes();
    let wanted: BTreeSet<Alarm> = wanted.iter().copied().collect();
    let found = timeout(DEADLINE, alarms.wait_for(|alarms| *alarms == wanted)).await;
    assert!(found.is_ok(), "{:?} are raised, not {wanted:?}", store.keyspace().alarms());
}

/// Waits until all servers hold the same, and returns what.
async fn same(cluster: &Cluster) -> Digest {
    eventually(async || {
        let mut digests = Vec::new();
        for store in cluster.stores.values() {
            store.current_revision().await.map_err(|error| error.to_string())?;
            digests.push(store.keyspace().digest());
        }
        let first = digests[0];
        if digests.iter().all(|digest| *digest == first) { Ok(first) } else { Err(format!("{digests:?}")) }
    })
    .await
}

/// Waits until the disk of a server holds what was written there.
async fn whole(store: &RaftStore) {
    eventually(async || match store.keyspace().scrub(|_| true).unwrap().unwrap() {
        Ok(_) => Ok(()),
        Err(damage) => {
            tokio::time::sleep(Duration::from_millis(10)).await;
            Err(damage)
        }
    })
    .await;
}

fn corrupt(member: u64) -> Alarm {
    Alarm { member, kind: AlarmKind::Corrupt }
}

/// A server's copy is damaged; it is found out, replaced, and serves again, while the others serve all the time.
async fn found_out_and_repaired(guard: Guard, leads: bool, replaced: bool) {
    let mut cluster = Cluster::three_guarded(SHORT, guard).await;
    let leader = cluster.leader().await;
    let bad = if leads { leader } else { leader % 3 + 1 };
    for n in 0..10 {
        put(cluster.any(), format!("key/{n}"), "value").await.unwrap();
    }
    same(&cluster).await;
    let store = cluster.stores[&bad].clone();
    let good = cluster.stores.values().find(|other| other.id() != bad).unwrap().clone();
    let mut damaged_read = false;
    let mut told = good.keyspace().alarm_changes();
    flip(&store, "key/3");
    if replaced {
        put_somehow(&good, "key/3", "new").await;
    }
    let why = out(&store).await;
    assert!(why.starts_with("this server's copy of the store is wrong"), "{why}");
    // It says nothing, and neither does it take anything.
    for answer in [put(&store, "refused", "x").await.map(drop), all(&store).await.map(drop)] {
        match answer {
            Err(StoreError::Unavailable(said)) => assert_eq!(said, why),
            // It was that quick.
            _ => damaged_read = store.out_of_service().borrow().is_some(),
        }
    }
    assert!(!damaged_read, "it answers while it is out of service");
    // All are told, and so is whoever asks them.
    let raised = timeout(DEADLINE, told.wait_for(|alarms| alarms.contains(&corrupt(bad)))).await;
    raised.expect("an alarm").unwrap();
    put_somehow(&good, "meanwhile", "x").await;
    back(&store).await;
    same(&cluster).await;
    alarms(&good, &[]).await;
    let expected = all(&good).await.unwrap();
    assert_eq!(eventually(|| all(&store)).await, expected);
    assert!(!expected.iter().any(|(key, ..)| key == "refused"));
    store.keyspace().scrub(|_| true).unwrap().unwrap().unwrap();
    // It is the same server as before, and can lead.
    cluster.voters(&[1, 2, 3]).await;
    eventually(|| good.transfer_leader(bad)).await;
    put_somehow(&store, "after", "x").await;
    // Nothing of it is left at the next start.
    drop((store, good));
    cluster.stop(bad).await;
    let store = cluster.start(bad).await;
    assert!(store.out_of_service().borrow().is_none());
    cluster.agree().await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_disk_changed_a_value_finds_it_by_reading_and_is_repaired() {
    found_out_and_repaired(SCRUBBING, false, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_changed_a_value_lets_another_lead_and_is_repaired() {
    found_out_and_repaired(SCRUBBING, true, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_copy_differs_finds_it_by_comparing_and_is_repaired() {
    found_out_and_repaired(IMPATIENT, false, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_copy_differs_finds_it_by_comparing_and_is_repaired() {
    found_out_and_repaired(IMPATIENT, true, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_is_out_of_service_stays_so_after_a_restart_until_it_is_repaired() {
    let mut cluster = Cluster::three_guarded(SHORT, IMPATIENT).await;
    let leader = cluster.leader().await;
    let bad = leader % 3 + 1;
    put(cluster.any(), "a", "1").await.unwrap();
    same(&cluster).await;
    // Nobody can repair it now.
    let others: Vec<u64> = cluster.stores.keys().copied().filter(|id| *id != bad).collect();
    let store = cluster.stores[&bad].clone();
    cluster.wires.isolate(bad, &others);
    store.leave_service("a test says so").await;
    drop(store);
    cluster.stop(bad).await;
    let store = cluster.start(bad).await;
    assert!(out(&store).await.ends_with("a test says so"));
    assert!(matches!(put(&store, "b", "2").await, Err(StoreError::Unavailable(_))));
    cluster.wires.heal();
    back(&store).await;
    same(&cluster).await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn where_two_differ_nobody_is_right_and_nothing_is_written_until_one_is_removed() {
    let mut cluster = Cluster::guarded(SHORT, IMPATIENT).await;
    cluster.grow(2).await;
    eventually(|| cluster.stores[&1].promote(2, true)).await;
    cluster.voters(&[1, 2]).await;
    put(cluster.any(), "a", "1").await.unwrap();
    same(&cluster).await;
    flip(&cluster.stores[&2], "a");
    put(cluster.any(), "a", "2").await.unwrap();
    for store in cluster.stores.values() {
        alarms(store, &[Alarm::DISPUTED]).await;
        assert!(matches!(put(store, "b", "x").await, Err(StoreError::Disputed)));
        assert_eq!(all(store).await.unwrap().len(), 1, "what is there can be read");
        assert!(store.out_of_service().borrow().is_none());
    }
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn where_one_of_two_finds_its_disk_damaged_nothing_is_written_though_their_sums_are_alike() {
    let mut cluster = Cluster::guarded(SHORT, IMPATIENT).await;
    cluster.grow(2).await;
    eventually(|| cluster.stores[&1].promote(2, true)).await;
    cluster.voters(&[1, 2]).await;
    put(cluster.any(), "a", "1").await.unwrap();
    same(&cluster).await;
    flip(&cluster.stores[&2], "a");
    // It reads its disk when it starts.
    cluster.stop(2).await;
    cluster.start(2).await;
    alarms(&cluster.stores[&1], &[Alarm::DISPUTED]).await;
    tokio::time::sleep(5 * IMPATIENT.compare).await;
    assert!(matches!(put(cluster.any(), "b", "x").await, Err(StoreError::Disputed)));
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_alone_whose_disk_is_damaged_writes_nothing_until_somebody_says_so() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path()).await;
    put(&store, "a", "1").await.unwrap();
    flip(&store, "a");
    store.close().await;
    drop(store);
    let options = Options { guard: SCRUBBING, ..alone() };
    let store = RaftStore::open_limited(folder.path(), options, SHORT).await.unwrap();
    alarms(&store, &[Alarm::DISPUTED]).await;
    assert!(matches!(put(&store, "b", "x").await, Err(StoreError::Disputed)));
    assert_eq!(all(&store).await.unwrap(), [("a".to_owned(), "0".to_owned(), 2)]);
    store.set_alarm(Alarm::DISPUTED, false).await.unwrap();
    put(&store, "b", "2").await.unwrap();
    // What there was is taken for right, and is not found damaged once more.
    whole(&store).await;
    let scrubs = store.local.seen.scrubs();
    eventually(async || {
        tokio::time::sleep(Duration::from_millis(10)).await;
        if store.local.seen.scrubs() > scrubs + 1 { Ok(()) } else { Err("it is not read") }
    })
    .await;
    assert!(store.keyspace().alarms().is_empty());
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_server_does_not_settle_what_one_alone_could_not() {
    let mut cluster = Cluster::guarded(SHORT, IMPATIENT).await;
    put(cluster.any(), "a", "1").await.unwrap();
    flip(cluster.any(), "a");
    // It reads its disk when it starts.
    cluster.stop(1).await;
    cluster.start(1).await;
    alarms(cluster.any(), &[Alarm::DISPUTED]).await;
    cluster.grow(2).await;
    tokio::time::sleep(5 * IMPATIENT.compare).await;
    assert!(matches!(put(cluster.any(), "b", "x").await, Err(StoreError::Disputed)));
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_server_stays_while_the_others_are_no_majority_and_is_repaired_when_they_are() {
    let mut cluster = Cluster::three_guarded(SHORT, IMPATIENT).await;
    let leader = cluster.leader().await;
    let (bad, away) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    put(cluster.any(), "a", "1").await.unwrap();
    same(&cluster).await;
    flip(&cluster.stores[&bad], "a");
    cluster.stop(away).await;
    // It reads its disk when it starts.
    cluster.stop(bad).await;
    let store = cluster.start(bad).await;
    alarms(&store, &[Alarm::DISPUTED]).await;
    assert!(store.out_of_service().borrow().is_none());
    assert!(matches!(put(&store, "b", "x").await, Err(StoreError::Disputed)));
    cluster.start(away).await;
    alarms(&store, &[]).await;
    whole(&store).await;
    put_somehow(&store, "b", "2").await;
    same(&cluster).await;
    drop(store);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_servers_that_want_to_leave_service_at_once_only_one_may() {
    let cluster = Cluster::of_three().await;
    let spared = async |id: u64| cluster.stores[&id].spared().await;
    let (first, second) = tokio::join!(spared(1), spared(2));
    assert!(first.is_none() || second.is_none(), "the third would be left without a quorum");
    drop((first, second));
    eventually(async || spared(1).await.map(drop).ok_or("it is still not spared")).await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_others_suspect_is_read_before_its_time() {
    let folder = tempfile::tempdir().unwrap();
    let store = RaftStore::open_limited(folder.path(), Options { guard: IMPATIENT, ..alone() }, SHORT).await.unwrap();
    put(&store, "a", "1").await.unwrap();
    eventually(async || {
        tokio::time::sleep(Duration::from_millis(10)).await;
        if store.local.seen.scrubs() > 0 { Ok(()) } else { Err("it is not read") }
    })
    .await;
    flip(&store, "a");
    store.local.seen.suspect();
    alarms(&store, &[Alarm::DISPUTED]).await;
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_is_suspected_under_load_compaction_snapshots_and_changes_of_the_members() {
    let guard = Guard { compare: Duration::from_millis(5), scrub: Duration::from_millis(50), ..IMPATIENT };
    let limits = Limits { history: Duration::from_millis(150), ..SHORT };
    let mut cluster = Cluster::three_guarded(limits, guard).await;
    let stop = CancellationToken::new();
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let (store, stop) = (cluster.any().clone(), stop.clone());
            tokio::spawn(async move {
                let mut n = 0_u64;
                while !stop.is_cancelled() {
                    let key = format!("{writer}/{}", n % 50);
                    let op = match n % 7 {
                        3 => Op::DeleteRange { range: KeyRange::key(key) },
                        _ => super::put_op(key, "x".repeat(500), 0),
                    };
                    // Servers come and go.
                    let _ = store.txn(Txn { success: vec![op], ..Txn::default() }).await;
                    n += 1;
                    tokio::task::yield_now().await;
                }
                n
            })
        })
        .collect();
    for round in 0..2 {
        // One that takes a snapshot, one that is new, one that is removed.
        let leader = cluster.leader().await;
        let first = *cluster.stores.keys().next().unwrap();
        let ids: Vec<u64> = cluster.stores.keys().copied().collect();
        let away = *ids.iter().find(|id| **id != leader && **id != first).unwrap();
        cluster.kill(away).await;
        tokio::time::sleep(Duration::from_millis(400)).await;
        cluster.start(away).await;
        cluster.grow(10 + round).await;
        let store = cluster.any().clone();
        eventually(|| store.remove(10 + round)).await;
        let gone = cluster.stores.remove(&(10 + round)).unwrap();
        gone.close().await;
    }
    stop.cancel();
    let mut written = 0;
    for writer in writers {
        written += writer.await.unwrap();
    }
    assert!(written > 200, "{written} writes");
    same(&cluster).await;
    for store in cluster.stores.values() {
        assert!(store.out_of_service().borrow().is_none());
        assert!(store.keyspace().alarms().is_empty(), "{:?}", store.keyspace().alarms());
        // Also the one that was started last.
        assert!(store.local.seen.comparisons() > 0 && store.local.seen.scrubs() > 0);
    }
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn where_nothing_changes_nothing_is_compared() {
    let cluster = Cluster::three_guarded(SHORT, Guard { compare: Duration::from_millis(20), ..IMPATIENT }).await;
    put(cluster.any(), "a", "1").await.unwrap();
    same(&cluster).await;
    let counts = || cluster.stores.values().map(|store| store.local.seen.comparisons()).sum::<u64>();
    // Until it is known that all hold the same.
    let before = AtomicU64::new(0);
    eventually(async || {
        let now = counts();
        let still = now > 2 && before.swap(now, Ordering::Relaxed) == now;
        tokio::time::sleep(Duration::from_millis(700)).await;
        if still { Ok(()) } else { Err("they still compare") }
    })
    .await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn over_the_quota_nothing_is_put_and_with_room_again_everything_goes_on() {
    let folder = tempfile::tempdir().unwrap();
    let guard = Guard { quota_bytes: 200_000, ..IMPATIENT };
    let store = RaftStore::open_limited(folder.path(), Options { guard, ..alone() }, SHORT).await.unwrap();
    let alarm = Alarm { member: 1, kind: AlarmKind::NoSpace };
    let mut written = Vec::new();
    let refused = loop {
        let key = format!("{}", written.len());
        match put(&store, key.clone(), "x".repeat(5000)).await {
            Ok(_) => written.push(key),
            Err(error) => break error,
        }
        assert!(written.len() < 2000, "there is no bound");
    };
    assert_eq!(refused.to_string(), "mvcc: database space exceeded");
    assert!(written.len() >= 38, "{}", written.len());
    alarms(&store, &[alarm]).await;
    assert!(matches!(store.lease_grant(Duration::from_secs(9)).await, Err(StoreError::NoSpace)));
    // Raised again at once where there is no room.
    store.set_alarm(alarm, false).await.unwrap();
    alarms(&store, &[alarm]).await;
    assert_eq!(store.range(RangeRequest::new(KeyRange::all())).await.unwrap().count, written.len() as u64);
    let half = KeyRange { start: "0".into(), end: Some("2".into()) };
    let delete = Txn { success: vec![Op::DeleteRange { range: half }], ..Txn::default() };
    store.txn(delete).await.unwrap();
    alarms(&store, &[]).await;
    put(&store, "after", "x").await.unwrap();
    assert!(*store.keyspace().bytes().borrow() < guard.quota_bytes);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_quota_of_one_server_holds_for_all() {
    let guard = Guard { quota_bytes: 100_000, ..IMPATIENT };
    let cluster = Cluster::three_guarded(SHORT, guard).await;
    let follower = cluster.leader().await % 3 + 1;
    let store = &cluster.stores[&follower];
    let mut written = 0;
    while put(store, format!("{written}"), "x".repeat(5000)).await.is_ok() {
        written += 1;
        assert!(written < 500, "there is no bound");
    }
    for store in cluster.stores.values() {
        let raised = || store.keyspace().alarms().iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
        let mut changes = store.keyspace().alarm_changes();
        while !raised() {
            timeout(DEADLINE, changes.changed()).await.expect("an alarm").unwrap();
        }
    }
    let delete = Txn { success: vec![Op::DeleteRange { range: KeyRange::all() }], ..Txn::default() };
    store.txn(delete).await.unwrap();
    for store in cluster.stores.values() {
        alarms(store, &[]).await;
    }
    put(store, "after", "x").await.unwrap();
    same(&cluster).await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_is_removed_takes_its_alarms_along() {
    // Nothing is compared meanwhile.
    let mut cluster = Cluster::three_guarded(SHORT, Guard { compare: Duration::from_secs(3600), ..IMPATIENT }).await;
    let leader = cluster.leader().await;
    let gone = leader % 3 + 1;
    same(&cluster).await;
    cluster.stop(gone).await;
    let store = &cluster.stores[&leader];
    for alarm in [Alarm { member: gone, kind: AlarmKind::NoSpace }, corrupt(gone)] {
        store.set_alarm(alarm, true).await.unwrap();
    }
    assert!(matches!(put(store, "a", "1").await, Err(StoreError::NoSpace)));
    store.remove(gone).await.unwrap();
    alarms(store, &[]).await;
    put(store, "a", "1").await.unwrap();
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_was_away_while_there_was_no_room_goes_on_from_the_log() {
    let limits = Limits { per_snapshot: 5000, kept: 5000, ..SHORT };
    let mut cluster = Cluster::three_guarded(limits, IMPATIENT).await;
    let leader = cluster.leader().await;
    let away = leader % 3 + 1;
    cluster.kill(away).await;
    let store = &cluster.stores[&leader];
    put(store, "a", "1").await.unwrap();
    // Which only that server takes back.
    store.set_alarm(Alarm { member: away, kind: AlarmKind::NoSpace }, true).await.unwrap();
    let relieved = store.raft.wait(Some(DEADLINE));
    relieved.metrics(|now| now.snapshot.is_some(), "room is given back").await.unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    let store = cluster.start(away).await;
    cluster.agree().await;
    let installed: Option<Option<LogId>> = records::read(store.keyspace().database(), INSTALLED).unwrap();
    assert_eq!(installed.flatten(), None, "it was sent everything");
    cluster.close().await;
}

/// The files that hold the versions of keys.
fn tables(store: &RaftStore) -> BTreeSet<String> {
    let files = store.keyspace().database().raw().live_files().unwrap().into_iter();
    files.filter(|file| file.column_family_name == "revisions").map(|file| file.name).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_stays_too_full_does_not_write_everything_anew_for_every_bit_of_room() {
    let folder = tempfile::tempdir().unwrap();
    let guard = Guard { quota_bytes: 8 << 20, ..IMPATIENT };
    let store = RaftStore::open_limited(folder.path(), Options { guard, ..alone() }, SHORT).await.unwrap();
    for key in ["small", "tiny"] {
        put(&store, key, "x").await.unwrap();
    }
    let mut random = 1_u64;
    // Nothing that could be made smaller.
    let mut noise = || {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        char::from(b'0' + (random >> 58) as u8)
    };
    for n in 0.. {
        let value: String = (0..1 << 20).map(|_| noise()).collect();
        if put(&store, format!("{n}"), value).await.is_err() {
            break;
        }
    }
    let mut written = Vec::new();
    for key in ["small", "tiny"] {
        let delete = Txn { success: vec![Op::DeleteRange { range: KeyRange::key(key) }], ..Txn::default() };
        store.txn(delete).await.unwrap();
        let mut compactions = store.keyspace().compactions();
        let forgotten = compactions.wait_for(|compacted| *compacted == store.revision());
        timeout(DEADLINE, forgotten).await.expect("what was deleted is forgotten").unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        written.push(tables(&store));
    }
    assert!(!written[0].is_empty());
    assert_eq!(written[0], written[1]);
    store.close().await;
}
