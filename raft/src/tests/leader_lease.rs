//! Reads on a partitioned leader, whose lease runs on a clock that the test sets.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use storage::StoreError;

use super::{
    SMALL_LIMITS, all,
    cluster::{TestCluster, eventually, put_with_retry},
};
use crate::{GuardOptions, LeaderLease, Limits, RaftStore};

const DURATION: Duration = Duration::from_secs(1);

/// Returns a cluster and its leader, which has a lease and has just been cut off.
async fn partitioned_leader(clock: fn() -> Duration) -> (TestCluster, RaftStore) {
    let limits = Limits { leader_lease: Some(LeaderLease { duration: DURATION, clock }), ..SMALL_LIMITS };
    let cluster = TestCluster::three_with_guard(limits, GuardOptions::default()).await;
    let id = cluster.leader().await;
    let leader = cluster.stores[&id].clone();
    put_with_retry(&leader, "a", "1").await;
    eventually(|| all(&leader)).await;

    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|other| *other != id).collect();
    cluster.network.isolate(id, &others);
    (cluster, leader)
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_does_not_outlast_a_suspension() {
    static SECONDS: AtomicU64 = AtomicU64::new(0);
    let (cluster, leader) = partitioned_leader(|| Duration::from_secs(SECONDS.load(Ordering::SeqCst))).await;

    SECONDS.store(DURATION.as_secs(), Ordering::SeqCst);
    let error = all(&leader).await.unwrap_err();
    assert!(matches!(error, StoreError::Unavailable(_)), "{error}");
    drop(leader);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_does_not_confirm_leadership() {
    let (cluster, leader) = partitioned_leader(|| Duration::ZERO).await;

    assert!(leader.confirm_leadership(leader.progress().term).await.is_err());
    drop(leader);
    cluster.close().await;
}
