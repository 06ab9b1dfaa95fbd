//! Leases end by the leader's clock.

use std::time::{Duration, Instant};

use futures::StreamExt;
use storage::{EventKind, KeyRange, Store, StoreError, Txn, WatchRequest};
use tokio::{sync::MutexGuard, time::timeout};

use super::{
    SHORT, all,
    cluster::{Cluster, eventually, server},
    open, put, put_op,
};
use crate::RaftStore;

/// Waits for the next change of anything, and returns the keys that it deleted.
async fn next_end(store: &RaftStore) -> Vec<String> {
    let request = WatchRequest { range: KeyRange::all(), start_revision: Some(store.revision() + 1) };
    let mut watch = store.watch(request).unwrap();
    let notice = watch.next().await.unwrap().unwrap();
    assert!(notice.events.is_empty());
    let end = timeout(Duration::from_secs(30), watch.next()).await.expect("a lease ends").unwrap().unwrap();
    assert!(end.events.iter().all(|event| event.kind == EventKind::Delete));
    end.events.iter().map(|event| String::from_utf8_lossy(&event.kv.key).into_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_takes_its_keys_in_one_revision_when_its_time_is_over_counted_from_the_last_start() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path()).await;
    let lease = store.lease_grant(Duration::from_millis(900)).await.unwrap();
    let success = vec![put_op("a", "1", lease), put_op("b", "1", lease)];
    store.txn(Txn { success, ..Txn::default() }).await.unwrap();
    put(&store, "c", "stays").await.unwrap();
    store.close().await;
    drop(store);

    let begin = Instant::now();
    let store = open(folder.path()).await;
    assert_eq!(next_end(&store).await, ["a", "b"]);
    assert!(begin.elapsed() >= Duration::from_secs(1), "it lived {:?}", begin.elapsed());
    assert_eq!(all(&store).await.unwrap().len(), 1);
    let gone = store.lease_revoke(lease).await.unwrap_err().to_string();
    assert_eq!(gone, format!("there is no lease {lease}"));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_ends_alone() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path()).await;
    let mut leases = Vec::new();
    for (key, seconds) in [("revoked", 3), ("long", 1000), ("short", 4)] {
        let lease = store.lease_grant(Duration::from_secs(seconds)).await.unwrap();
        store.txn(Txn { success: vec![put_op(key, "1", lease)], ..Txn::default() }).await.unwrap();
        leases.push(lease);
    }
    store.lease_revoke(leases[0]).await.unwrap();
    assert_eq!(next_end(&store).await, ["short"]);
    let left: Vec<_> = all(&store).await.unwrap().into_iter().map(|(key, ..)| key).collect();
    assert_eq!(left, ["long"]);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_that_is_kept_alive_gets_all_its_time_again() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path()).await;
    let ttl = Duration::from_secs(5);
    let lease = store.lease_grant_as(4711, ttl).await.unwrap().id;
    assert_eq!(lease, 4711);
    assert!(matches!(store.lease_grant_as(4711, ttl).await, Err(StoreError::LeaseExists(4711))));
    store.txn(Txn { success: vec![put_op("a", "1", lease)], ..Txn::default() }).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let remaining = store.lease_remaining(lease).await.unwrap();
    assert!(remaining <= ttl - Duration::from_millis(900), "{remaining:?}");
    let kept = Instant::now();
    let granted = store.lease_keep_alive(lease).await.unwrap();
    assert!(granted > remaining && granted <= ttl, "{granted:?}");
    assert_eq!(next_end(&store).await, ["a"]);
    assert!(kept.elapsed() >= ttl, "it lived {:?}", kept.elapsed());
    assert!(matches!(store.lease_keep_alive(lease).await, Err(StoreError::LeaseNotFound(4711))));
    assert!(matches!(store.lease_remaining(lease).await, Err(StoreError::LeaseNotFound(4711))));
    store.close().await;
}

/// Gives the leader a change of the members to do that does not end before the guard is dropped. From when this returns it
/// does not look after leases.
async fn busy<'a>(leader: &'a RaftStore, cluster: &mut Cluster, learner: u64, lease: i64) -> MutexGuard<'a, ()> {
    let busy = leader.changing.lock().await;
    cluster.start(learner).await;
    leader.raft.add_learner(learner, server(learner), false).await.unwrap();
    eventually(async || match timeout(Duration::from_millis(200), leader.lease_remaining(lease)).await {
        Ok(_) => Err("it still looks after leases"),
        Err(_) => Ok(()),
    })
    .await;
    busy
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_that_another_leader_kept_alive_lives_on_when_the_first_leads_again() {
    let mut cluster = Cluster::of_one(SHORT).await;
    cluster.grow(2).await;
    eventually(|| cluster.stores[&1].promote(2, true)).await;
    cluster.voters(&[1, 2]).await;
    let (first, second) = (cluster.stores[&1].clone(), cluster.stores[&2].clone());
    let (granted, ttl) = (Instant::now(), Duration::from_secs(4));
    let lease = first.lease_grant(ttl).await.unwrap();
    // Of what comes now the first sees only the end.
    let busy = busy(&first, &mut cluster, 3, lease).await;
    first.hand_over(2).await.unwrap();
    while granted.elapsed() <= ttl {
        eventually(|| second.lease_keep_alive(lease)).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    second.hand_over(1).await.unwrap();
    drop(busy);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(eventually(|| first.lease_remaining(lease)).await > Duration::from_secs(1));
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_that_are_kept_alive_while_the_leader_has_something_else_to_do_live_on() {
    let mut cluster = Cluster::of_one(SHORT).await;
    cluster.grow(2).await;
    let (store, ttl) = (cluster.stores[&1].clone(), Duration::from_secs(4));
    let mut leases = Vec::new();
    for _ in 0..10 {
        leases.push(store.lease_grant(ttl).await.unwrap());
    }
    let busy = busy(&store, &mut cluster, 3, leases[0]).await;
    let kept = leases.into_iter().map(|lease| {
        let store = store.clone();
        tokio::spawn(async move { store.lease_keep_alive(lease).await })
    });
    let kept: Vec<_> = kept.collect();
    tokio::time::sleep(ttl).await;
    drop(busy);
    for kept in kept {
        kept.await.unwrap().unwrap();
    }
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn learners_get_their_vote_also_where_leases_are_asked_about_all_the_time() {
    let mut cluster = Cluster::of_one(SHORT).await;
    let store = cluster.stores[&1].clone();
    let lease = store.lease_grant(Duration::from_secs(1000)).await.unwrap();
    let asking = tokio::spawn(async move {
        loop {
            // Whoever leads by then.
            let _ = store.lease_remaining(lease).await;
        }
    });
    cluster.grow(2).await;
    cluster.grow(3).await;
    cluster.voters(&[1, 2, 3]).await;
    asking.abort();
    cluster.close().await;
}
