//! Lease expiry and keep-alives, timed by the leader.

use std::time::{Duration, Instant};

use futures::StreamExt;
use storage::{EventKind, KeyRange, Store, StoreError, Txn, WatchRequest};
use tokio::{sync::MutexGuard, time::timeout};

use super::{
    SMALL_LIMITS, all,
    cluster::{TestCluster, eventually, server},
    open, put, put_op,
};
use crate::RaftStore;

/// Waits for the next revision, which must contain only deletions, and returns its keys.
async fn next_expiry(store: &RaftStore) -> Vec<String> {
    let request = WatchRequest { range: KeyRange::all(), start_revision: Some(store.revision() + 1) };
    let mut watch = store.watch(request).unwrap();
    let progress = watch.next().await.unwrap().unwrap();
    assert!(progress.events.is_empty());
    let end = timeout(Duration::from_secs(30), watch.next()).await.expect("a lease expires").unwrap().unwrap();
    assert!(end.events.iter().all(|event| event.kind == EventKind::Delete));
    end.events.iter().map(|event| String::from_utf8_lossy(&event.kv.key).into_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_ttl_restarts_on_open_and_expiry_deletes_keys_in_one_revision() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let lease = store.lease_grant(Duration::from_millis(3900)).await.unwrap();
    let success = vec![put_op("a", "1", lease), put_op("b", "1", lease)];
    store.txn(Txn { success, ..Txn::default() }).await.unwrap();
    put(&store, "c", "stays").await.unwrap();
    store.close().await;
    drop(store);

    let started = Instant::now();
    let store = open(dir.path()).await;
    assert_eq!(next_expiry(&store).await, ["a", "b"]);
    assert!(started.elapsed() >= Duration::from_secs(4), "the lease expired after {:?}", started.elapsed());
    assert_eq!(all(&store).await.unwrap().len(), 1);
    let error = store.lease_revoke(lease).await.unwrap_err().to_string();
    assert_eq!(error, format!("lease {lease} not found"));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_expiry_does_not_affect_other_leases() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let mut leases = Vec::new();
    for (key, seconds) in [("revoked", 3), ("long", 1000), ("short", 4)] {
        let lease = store.lease_grant(Duration::from_secs(seconds)).await.unwrap();
        store.txn(Txn { success: vec![put_op(key, "1", lease)], ..Txn::default() }).await.unwrap();
        leases.push(lease);
    }

    store.lease_revoke(leases[0]).await.unwrap();
    assert_eq!(next_expiry(&store).await, ["short"]);
    let left: Vec<_> = all(&store).await.unwrap().into_iter().map(|(key, ..)| key).collect();
    assert_eq!(left, ["long"]);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_alive_resets_the_full_ttl() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let ttl = Duration::from_secs(5);
    let lease = store.lease_grant_with_id(4711, ttl).await.unwrap().id;
    assert_eq!(lease, 4711);
    assert!(matches!(store.lease_grant_with_id(4711, ttl).await, Err(StoreError::LeaseExists(4711))));

    store.txn(Txn { success: vec![put_op("a", "1", lease)], ..Txn::default() }).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let remaining = store.lease_remaining(lease).await.unwrap();
    assert!(remaining <= ttl - Duration::from_millis(900), "{remaining:?}");

    let renewal = Instant::now();
    let granted = store.lease_keep_alive(lease).await.unwrap();
    assert!(granted > remaining && granted <= ttl, "{granted:?}");
    assert_eq!(next_expiry(&store).await, ["a"]);
    assert!(renewal.elapsed() >= ttl, "the lease expired after {:?}", renewal.elapsed());
    assert!(matches!(store.lease_keep_alive(lease).await, Err(StoreError::LeaseNotFound(4711))));
    assert!(matches!(store.lease_remaining(lease).await, Err(StoreError::LeaseNotFound(4711))));
    store.close().await;
}

/// Blocks the leader's background task on a membership change until the guard is dropped. Once this returns, the leader
/// does not process lease requests.
async fn busy<'a>(leader: &'a RaftStore, cluster: &mut TestCluster, learner: u64, lease: i64) -> MutexGuard<'a, ()> {
    let busy = leader.changing.lock().await;
    cluster.start(learner).await;
    leader.raft.add_learner(learner, server(learner), false).await.unwrap();
    eventually(async || match timeout(Duration::from_millis(200), leader.lease_remaining(lease)).await {
        Ok(_) => Err("the leader still processes lease requests"),
        Err(_) => Ok(()),
    })
    .await;
    busy
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_renewed_by_another_leader_survives_reelection_of_the_first() {
    let mut cluster = TestCluster::single(SMALL_LIMITS).await;
    cluster.add_server(2).await;
    eventually(|| cluster.stores[&1].promote(2, true)).await;
    cluster.voters(&[1, 2]).await;
    let first = cluster.stores[&1].clone();
    let second = cluster.stores[&2].clone();
    let granted = Instant::now();
    let ttl = Duration::from_secs(4);
    let lease = first.lease_grant(ttl).await.unwrap();

    // The first server's task misses both transfers and only sees that it is the leader again.
    let busy = busy(&first, &mut cluster, 3, lease).await;
    // The second server promotes this learner, which could then win the election that follows a transfer.
    cluster.stores[&3].raft.runtime_config().elect(false);
    first.transfer_to(2).await.unwrap();
    while granted.elapsed() <= ttl {
        eventually(|| second.lease_keep_alive(lease)).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let transfer = Instant::now();
    second.transfer_to(1).await.unwrap();
    drop(busy);
    let remaining = eventually(async || match first.lease_remaining(lease).await {
        Err(StoreError::LeaseNotFound(_)) => Ok(Duration::ZERO),
        result => result,
    })
    .await;
    assert!(remaining + transfer.elapsed() >= ttl, "the timer did not restart: {remaining:?} remain");
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_alives_queued_while_leader_is_busy_are_handled_before_expiry() {
    let mut cluster = TestCluster::single(SMALL_LIMITS).await;
    cluster.add_server(2).await;
    let store = cluster.stores[&1].clone();
    let ttl = Duration::from_secs(4);
    let mut leases = Vec::new();
    for _ in 0..10 {
        leases.push(store.lease_grant(ttl).await.unwrap());
    }

    let busy = busy(&store, &mut cluster, 3, leases[0]).await;
    let renewal = leases.into_iter().map(|lease| {
        let store = store.clone();
        tokio::spawn(async move { store.lease_keep_alive(lease).await })
    });
    let renewal: Vec<_> = renewal.collect();
    tokio::time::sleep(ttl).await;
    drop(busy);
    for renewal in renewal {
        renewal.await.unwrap().unwrap();
    }
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn learners_are_promoted_under_constant_lease_traffic() {
    let mut cluster = TestCluster::single(SMALL_LIMITS).await;
    let store = cluster.stores[&1].clone();
    let lease = store.lease_grant(Duration::from_secs(1000)).await.unwrap();
    let polling = tokio::spawn(async move {
        loop {
            // Errors during leader changes are expected.
            let _ = store.lease_remaining(lease).await;
        }
    });

    cluster.add_server(2).await;
    cluster.add_server(3).await;
    cluster.voters(&[1, 2, 3]).await;
    polling.abort();
    cluster.close().await;
}
