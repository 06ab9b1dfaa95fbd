//! Diverged replicas, disk corruption and running out of space.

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
    SMALL_LIMITS, all,
    cluster::{DEADLINE, TestCluster, eventually, put_with_retry, wait_until},
    open, put, single_server,
};
use crate::{
    GuardOptions, Options, RaftStore,
    records::{self, INSTALLED},
    store::Limits,
    types::LogId,
};

/// A short comparison interval, so that tests need not wait.
const FAST_CHECKS: GuardOptions = GuardOptions {
    quota_bytes: 2 << 30,
    ballast_bytes: 0,
    disk_budget: None,
    is_deletion: |_, _| false,
    compare_interval: Duration::from_millis(200),
    scrub_interval: Duration::from_secs(3600),
    scrub_bytes_per_second: 0,
    snapshot_bytes_per_second: 0,
};
/// Like `FAST_CHECKS`, and scrubs continuously.
const SCRUBBING: GuardOptions = GuardOptions { scrub_interval: Duration::from_millis(200), ..FAST_CHECKS };

/// Flips a bit in a key's latest value, directly in RocksDB.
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

    assert!(flipped > 0, "{key} was not found");
}

async fn wait_out_of_service(store: &RaftStore) -> String {
    let mut service = store.out_of_service();
    let reason =
        timeout(DEADLINE, service.wait_for(Option::is_some)).await.expect("the server leaves service").unwrap();
    reason.as_ref().unwrap().to_string()
}

async fn wait_in_service(store: &RaftStore) {
    let mut service = store.out_of_service();
    timeout(DEADLINE, service.wait_for(Option::is_none)).await.expect("the server returns to service").unwrap();
}

async fn alarms(store: &RaftStore, wanted: &[Alarm]) {
    let mut alarms = store.keyspace().alarm_changes();
    let wanted: BTreeSet<Alarm> = wanted.iter().copied().collect();
    let found = timeout(DEADLINE, alarms.wait_for(|alarms| *alarms == wanted)).await;
    assert!(found.is_ok(), "active alarms are {:?}, expected {wanted:?}", store.keyspace().alarms());
}

/// Waits until all servers have the same digest, and returns it.
async fn wait_converged(cluster: &TestCluster) -> Digest {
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

/// Waits until a scrub finds no corruption.
async fn wait_scrub_clean(store: &RaftStore) {
    eventually(async || match store.keyspace().scrub(|_| true).unwrap().unwrap() {
        Ok(_) => Ok(()),
        Err(mismatch) => {
            tokio::time::sleep(Duration::from_millis(10)).await;
            Err(mismatch)
        }
    })
    .await;
}

fn corrupt(member: u64) -> Alarm {
    Alarm { member, kind: AlarmKind::Corrupt }
}

/// Corrupts one replica, and checks that it is detected and repaired while the other servers keep serving.
async fn assert_detected_and_repaired(guard: GuardOptions, on_leader: bool, overwrite: bool) {
    let mut cluster = TestCluster::three_with_guard(SMALL_LIMITS, guard).await;
    let leader = cluster.leader().await;
    let bad = if on_leader { leader } else { leader % 3 + 1 };
    for n in 0..10 {
        put(cluster.any(), format!("key/{n}"), "value").await.unwrap();
    }

    wait_converged(&cluster).await;
    let store = cluster.stores[&bad].clone();
    let good = cluster.stores.values().find(|other| other.id() != bad).unwrap().clone();
    let mut served_while_corrupt = false;
    let mut alarm_changes = good.keyspace().alarm_changes();
    flip(&store, "key/3");
    if overwrite {
        put_with_retry(&good, "key/3", "new").await;
    }

    let reason = wait_out_of_service(&store).await;
    assert!(reason.starts_with("this server's replica of the store is corrupt"), "{reason}");

    // The server rejects both writes and reads.
    for response in [put(&store, "refused", "x").await.map(drop), all(&store).await.map(drop)] {
        match response {
            Err(StoreError::Unavailable(reported)) => assert_eq!(reported, reason),
            // The repair may already have finished.
            _ => served_while_corrupt = store.out_of_service().borrow().is_some(),
        }
    }
    assert!(!served_while_corrupt, "the server served a request while out of service");

    // The alarm is visible on the other servers.
    let raised = timeout(DEADLINE, alarm_changes.wait_for(|alarms| alarms.contains(&corrupt(bad)))).await;
    raised.expect("an alarm").unwrap();
    put_with_retry(&good, "meanwhile", "x").await;
    wait_in_service(&store).await;
    wait_converged(&cluster).await;
    alarms(&good, &[]).await;
    let expected = all(&good).await.unwrap();
    assert_eq!(eventually(|| all(&store)).await, expected);
    assert!(!expected.iter().any(|(key, ..)| key == "refused"));
    store.keyspace().scrub(|_| true).unwrap().unwrap().unwrap();

    // The server keeps its ID and can become the leader.
    cluster.voters(&[1, 2, 3]).await;
    eventually(|| good.transfer_leader(bad)).await;
    put_with_retry(&store, "after", "x").await;

    // It is still in service after a restart.
    drop((store, good));
    cluster.stop(bad).await;
    let store = cluster.start(bad).await;
    assert!(store.out_of_service().borrow().is_none());
    cluster.assert_consistent().await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_detects_corrupt_follower_which_is_repaired() {
    assert_detected_and_repaired(SCRUBBING, false, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_detects_corrupt_leader_which_resigns_and_is_repaired() {
    assert_detected_and_repaired(SCRUBBING, true, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn comparison_detects_diverged_follower_which_is_repaired() {
    assert_detected_and_repaired(FAST_CHECKS, false, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn comparison_detects_diverged_leader_which_is_repaired() {
    assert_detected_and_repaired(FAST_CHECKS, true, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn out_of_service_state_survives_restart_until_repair() {
    let mut cluster = TestCluster::three_with_guard(SMALL_LIMITS, FAST_CHECKS).await;
    let leader = cluster.leader().await;
    let bad = leader % 3 + 1;
    put(cluster.any(), "a", "1").await.unwrap();
    wait_converged(&cluster).await;

    // Isolate the server, so that it cannot be repaired yet.
    let others: Vec<u64> = cluster.stores.keys().copied().filter(|id| *id != bad).collect();
    let store = cluster.stores[&bad].clone();
    cluster.network.isolate(bad, &others);
    store.leave_service("forced by test").await;
    drop(store);
    cluster.stop(bad).await;
    let store = cluster.start(bad).await;
    assert!(wait_out_of_service(&store).await.ends_with("forced by test"));
    assert!(matches!(put(&store, "b", "2").await, Err(StoreError::Unavailable(_))));

    cluster.network.heal();
    wait_in_service(&store).await;
    wait_converged(&cluster).await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_diverged_voters_block_all_writes() {
    let mut cluster = TestCluster::single_with_guard(SMALL_LIMITS, FAST_CHECKS).await;
    cluster.add_server(2).await;
    eventually(|| cluster.stores[&1].promote(2, true)).await;
    cluster.voters(&[1, 2]).await;
    put(cluster.any(), "a", "1").await.unwrap();
    wait_converged(&cluster).await;
    flip(&cluster.stores[&2], "a");
    put(cluster.any(), "a", "2").await.unwrap();

    for store in cluster.stores.values() {
        alarms(store, &[Alarm::CLUSTER_CORRUPT]).await;
        assert!(matches!(put(store, "b", "x").await, Err(StoreError::ClusterCorrupt)));
        assert_eq!(all(store).await.unwrap().len(), 1, "reads still work");
        assert!(store.out_of_service().borrow().is_none());
    }

    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_disk_on_one_of_two_voters_blocks_writes_despite_equal_digests() {
    let mut cluster = TestCluster::single_with_guard(SMALL_LIMITS, FAST_CHECKS).await;
    cluster.add_server(2).await;
    eventually(|| cluster.stores[&1].promote(2, true)).await;
    cluster.voters(&[1, 2]).await;
    put(cluster.any(), "a", "1").await.unwrap();
    wait_converged(&cluster).await;
    flip(&cluster.stores[&2], "a");

    // A restart triggers a scrub.
    cluster.stop(2).await;
    cluster.start(2).await;
    alarms(&cluster.stores[&1], &[Alarm::CLUSTER_CORRUPT]).await;
    tokio::time::sleep(5 * FAST_CHECKS.compare_interval).await;
    assert!(matches!(put(cluster.any(), "b", "x").await, Err(StoreError::ClusterCorrupt)));
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_single_server_blocks_writes_until_disarmed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    put(&store, "a", "1").await.unwrap();
    flip(&store, "a");
    store.close().await;
    drop(store);
    let options = Options { guard: SCRUBBING, ..single_server() };
    let store = RaftStore::open_with_limits(dir.path(), options, SMALL_LIMITS).await.unwrap();
    alarms(&store, &[Alarm::CLUSTER_CORRUPT]).await;
    assert!(matches!(put(&store, "b", "x").await, Err(StoreError::ClusterCorrupt)));
    assert_eq!(all(&store).await.unwrap(), [("a".to_owned(), "0".to_owned(), 2)]);

    store.set_alarm(Alarm::CLUSTER_CORRUPT, false).await.unwrap();
    put(&store, "b", "2").await.unwrap();

    // The data is accepted as is, and later scrubs pass.
    wait_scrub_clean(&store).await;
    let scrubs = store.local.stats.scrubs();
    wait_until("a whole scrub", || store.local.stats.scrubs() > scrubs + 1).await;
    assert!(store.keyspace().alarms().is_empty());
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn adding_a_server_does_not_clear_the_cluster_corrupt_alarm() {
    let mut cluster = TestCluster::single_with_guard(SMALL_LIMITS, FAST_CHECKS).await;
    put(cluster.any(), "a", "1").await.unwrap();
    flip(cluster.any(), "a");
    // A restart triggers a scrub.
    cluster.stop(1).await;
    cluster.start(1).await;
    alarms(cluster.any(), &[Alarm::CLUSTER_CORRUPT]).await;
    cluster.add_server(2).await;
    tokio::time::sleep(5 * FAST_CHECKS.compare_interval).await;
    assert!(matches!(put(cluster.any(), "b", "x").await, Err(StoreError::ClusterCorrupt)));
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_server_stays_in_service_until_peers_have_a_majority() {
    let mut cluster = TestCluster::three_with_guard(SMALL_LIMITS, FAST_CHECKS).await;
    let leader = cluster.leader().await;
    let bad = leader % 3 + 1;
    let away = (leader + 1) % 3 + 1;
    put(cluster.any(), "a", "1").await.unwrap();
    wait_converged(&cluster).await;
    flip(&cluster.stores[&bad], "a");
    cluster.stop(away).await;

    // A restart triggers a scrub.
    cluster.stop(bad).await;
    let store = cluster.start(bad).await;
    alarms(&store, &[Alarm::CLUSTER_CORRUPT]).await;
    assert!(store.out_of_service().borrow().is_none());
    assert!(matches!(put(&store, "b", "x").await, Err(StoreError::ClusterCorrupt)));

    cluster.start(away).await;
    alarms(&store, &[]).await;
    wait_scrub_clean(&store).await;
    put_with_retry(&store, "b", "2").await;
    wait_converged(&cluster).await;
    drop(store);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_servers_cannot_leave_service_at_once() {
    let cluster = TestCluster::three().await;
    let try_begin_leave = async |id: u64| cluster.stores[&id].try_begin_leave().await;
    let (first, second) = tokio::join!(try_begin_leave(1), try_begin_leave(2));
    assert!(first.is_none() || second.is_none(), "the third would be left without a quorum");
    drop((first, second));
    eventually(async || try_begin_leave(1).await.map(drop).ok_or("the server still cannot leave")).await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requested_scrub_runs_ahead_of_schedule() {
    let dir = tempfile::tempdir().unwrap();
    let store =
        RaftStore::open_with_limits(dir.path(), Options { guard: FAST_CHECKS, ..single_server() }, SMALL_LIMITS)
            .await
            .unwrap();
    put(&store, "a", "1").await.unwrap();

    wait_until("the first scrub", || store.local.stats.scrubs() > 0).await;
    flip(&store, "a");
    store.local.stats.request_scrub();
    alarms(&store, &[Alarm::CLUSTER_CORRUPT]).await;
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_false_corruption_under_load_compaction_snapshots_and_membership_changes() {
    let guard = GuardOptions {
        compare_interval: Duration::from_millis(5),
        scrub_interval: Duration::from_millis(50),
        ..FAST_CHECKS
    };

    let limits = Limits { history: Duration::from_millis(150), ..SMALL_LIMITS };
    let mut cluster = TestCluster::three_with_guard(limits, guard).await;
    let stop = CancellationToken::new();
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let store = cluster.any().clone();
            let stop = stop.clone();
            tokio::spawn(async move {
                let mut n = 0_u64;
                while !stop.is_cancelled() {
                    let key = format!("{writer}/{}", n % 50);
                    let op = match n % 7 {
                        3 => Op::DeleteRange { range: KeyRange::key(key) },
                        _ => super::put_op(key, "x".repeat(500), 0),
                    };
                    // Writes may fail while servers are stopped or removed.
                    let _ = store.txn(Txn { success: vec![op], ..Txn::default() }).await;
                    n += 1;
                    tokio::task::yield_now().await;
                }

                n
            })
        })
        .collect();

    for round in 0..2 {
        // Catch one server up by snapshot, add a new one, and remove it again.
        let leader = cluster.leader().await;
        let first = *cluster.stores.keys().next().unwrap();
        let ids: Vec<u64> = cluster.stores.keys().copied().collect();
        let away = *ids.iter().find(|id| **id != leader && **id != first).unwrap();
        cluster.kill(away).await;

        let running = &cluster.stores[&first];
        let revision = running.revision();
        let index = running.progress().applied + 3 * limits.entries_per_snapshot;
        wait_until("enough writes to purge the log", || running.progress().applied >= index).await;
        wait_until("a compaction", || running.compacted_revision() > revision).await;

        cluster.start(away).await;
        cluster.add_server(10 + round).await;

        let store = cluster.any().clone();
        eventually(|| store.remove(10 + round)).await;
        let removed = cluster.stores.remove(&(10 + round)).unwrap();
        removed.close().await;
    }

    stop.cancel();
    let mut written = 0;
    for writer in writers {
        written += writer.await.unwrap();
    }
    assert!(written > 200, "{written} writes");

    wait_converged(&cluster).await;
    for store in cluster.stores.values() {
        assert!(store.out_of_service().borrow().is_none());
        assert!(store.keyspace().alarms().is_empty(), "{:?}", store.keyspace().alarms());
        // This includes the server that was started last.
        assert!(store.local.stats.comparisons() > 0 && store.local.stats.scrubs() > 0);
    }
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_cluster_runs_no_comparisons() {
    let cluster = TestCluster::three_with_guard(
        SMALL_LIMITS,
        GuardOptions { compare_interval: Duration::from_millis(20), ..FAST_CHECKS },
    )
    .await;
    put(cluster.any(), "a", "1").await.unwrap();
    wait_converged(&cluster).await;
    let counts = || cluster.stores.values().map(|store| store.local.stats.comparisons()).sum::<u64>();

    // Comparisons continue only until the replicas are known to match.
    let before = AtomicU64::new(0);
    eventually(async || {
        let now = counts();
        let still = now > 2 && before.swap(now, Ordering::Relaxed) == now;
        tokio::time::sleep(Duration::from_millis(700)).await;
        if still { Ok(()) } else { Err("comparisons are still running") }
    })
    .await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exceeding_quota_rejects_puts_until_space_is_freed() {
    let dir = tempfile::tempdir().unwrap();
    let guard = GuardOptions { quota_bytes: 200_000, ..FAST_CHECKS };
    let store =
        RaftStore::open_with_limits(dir.path(), Options { guard, ..single_server() }, SMALL_LIMITS).await.unwrap();
    let alarm = Alarm { member: 1, kind: AlarmKind::NoSpace };
    let mut written = Vec::new();
    let error = loop {
        let key = format!("{}", written.len());
        match put(&store, key.clone(), "x".repeat(5000)).await {
            Ok(_) => written.push(key),
            Err(error) => break error,
        }
        assert!(written.len() < 2000, "the quota is not enforced");
    };
    assert_eq!(error.to_string(), "mvcc: database space exceeded");
    assert!(written.len() >= 38, "{}", written.len());

    alarms(&store, &[alarm]).await;
    assert!(matches!(store.lease_grant(Duration::from_secs(9)).await, Err(StoreError::NoSpace)));

    // A disarmed alarm is raised again while the quota is still exceeded.
    store.set_alarm(alarm, false).await.unwrap();
    alarms(&store, &[alarm]).await;
    assert_eq!(store.range(RangeRequest::new(KeyRange::all())).await.unwrap().count, written.len() as u64);

    let half = KeyRange { start: "0".into(), end: Some("2".into()) };
    let delete = Txn { success: vec![Op::DeleteRange { range: half }], ..Txn::default() };
    store.txn(delete).await.unwrap();
    alarms(&store, &[]).await;
    put(&store, "after", "x").await.unwrap();
    assert!(*store.keyspace().size_changes().borrow() < guard.quota_bytes);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nospace_alarm_applies_to_all_servers() {
    let guard = GuardOptions { quota_bytes: 100_000, ..FAST_CHECKS };
    let cluster = TestCluster::three_with_guard(SMALL_LIMITS, guard).await;
    let follower = cluster.leader().await % 3 + 1;
    let store = &cluster.stores[&follower];
    let mut written = 0;
    while put(store, format!("{written}"), "x".repeat(5000)).await.is_ok() {
        written += 1;
        assert!(written < 500, "the quota is not enforced");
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
    wait_converged(&cluster).await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_server_clears_its_alarms() {
    // Keep comparisons from clearing the alarms.
    let mut cluster = TestCluster::three_with_guard(
        SMALL_LIMITS,
        GuardOptions { compare_interval: Duration::from_secs(3600), ..FAST_CHECKS },
    )
    .await;
    let leader = cluster.leader().await;
    let removed = leader % 3 + 1;
    wait_converged(&cluster).await;
    cluster.stop(removed).await;

    let store = &cluster.stores[&leader];
    for alarm in [Alarm { member: removed, kind: AlarmKind::NoSpace }, corrupt(removed)] {
        store.set_alarm(alarm, true).await.unwrap();
    }

    assert!(store.keyspace().is_alarmed(corrupt(removed)));
    store.remove(removed).await.unwrap();
    alarms(store, &[]).await;
    put(store, "a", "1").await.unwrap();
    cluster.close().await;
}

/// Earlier versions also raise the alarm for a full disk.
#[tokio::test(flavor = "multi_thread")]
async fn nospace_alarm_of_a_dead_server_is_disarmed() {
    let mut cluster = TestCluster::three_with_guard(SMALL_LIMITS, FAST_CHECKS).await;
    let leader = cluster.leader().await;
    let dead = leader % 3 + 1;
    cluster.kill(dead).await;

    let store = &cluster.stores[&leader];
    store.set_alarm(Alarm { member: dead, kind: AlarmKind::NoSpace }, true).await.unwrap();
    alarms(store, &[]).await;
    put(store, "a", "1").await.unwrap();
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_offline_during_nospace_catches_up_from_the_log() {
    let limits = Limits { entries_per_snapshot: 5000, retained_entries: 5000, ..SMALL_LIMITS };
    let mut cluster = TestCluster::three_with_guard(limits, FAST_CHECKS).await;
    let leader = cluster.leader().await;
    let away = leader % 3 + 1;
    cluster.kill(away).await;
    let store = &cluster.stores[&leader];
    put(store, "a", "1").await.unwrap();

    store.set_alarm(Alarm { member: away, kind: AlarmKind::NoSpace }, true).await.unwrap();
    let mut compactions = store.keyspace().compactions();
    timeout(DEADLINE, compactions.wait_for(|compacted| *compacted > 1)).await.expect("space cleanup").unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    let store = cluster.start(away).await;
    cluster.assert_consistent().await;
    let installed: Option<Option<LogId>> = records::read(store.keyspace().database(), INSTALLED).unwrap();
    assert_eq!(installed.flatten(), None, "the server received a snapshot");
    cluster.close().await;
}

/// Returns the SST files of the `revisions` column family.
fn tables(store: &RaftStore) -> BTreeSet<String> {
    let files = store.keyspace().database().raw().live_files().unwrap().into_iter();
    files.filter(|file| file.column_family_name == "revisions").map(|file| file.name).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn full_store_does_not_defragment_after_every_small_delete() {
    let dir = tempfile::tempdir().unwrap();
    let guard = GuardOptions { quota_bytes: 8 << 20, ..FAST_CHECKS };
    let store =
        RaftStore::open_with_limits(dir.path(), Options { guard, ..single_server() }, SMALL_LIMITS).await.unwrap();
    for key in ["small", "tiny"] {
        put(&store, key, "x").await.unwrap();
    }

    let mut random = 1_u64;
    // Incompressible data.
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
        let compaction = compactions.wait_for(|compacted| *compacted == store.revision());
        timeout(DEADLINE, compaction).await.expect("the deletion is compacted").unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        written.push(tables(&store));
    }

    assert!(!written[0].is_empty());
    assert_eq!(written[0], written[1]);
    store.close().await;
}
