//! Log purging, history compaction, and the behaviour of an idle or closed store.

use std::{fs, path::Path, time::Duration};

use futures::StreamExt;
use openraft::async_runtime::watch::WatchReceiver;
use storage::{KeyRange, Op, RangeRequest, Store, StoreError, Txn, WatchRequest};

use super::{SMALL_LIMITS, all, open, put, single_server};
use crate::{RaftStore, store::Limits};

#[tokio::test(flavor = "multi_thread")]
async fn log_is_purged_after_snapshots_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    for n in 0..5 * SMALL_LIMITS.entries_per_snapshot {
        put(&store, format!("{n}"), "x").await.unwrap();
    }

    let min_purged = 3 * SMALL_LIMITS.entries_per_snapshot;
    let purged = store.raft.wait(Some(Duration::from_secs(20)));
    purged.metrics(|metrics| metrics.purged.is_some_and(|last| last.index >= min_purged), "purged").await.unwrap();
    store.close().await;
    drop(store);
    let store = open(dir.path()).await;
    assert_eq!(all(&store).await.unwrap().len() as u64, 5 * SMALL_LIMITS.entries_per_snapshot);
    store.close().await;
}

/// Returns the name, size and modification time of every file.
fn file_stats(dir: &Path) -> Vec<(std::ffi::OsString, u64, std::time::SystemTime)> {
    let mut files: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|file| {
            let file = file.unwrap();
            let meta = file.metadata().unwrap();
            (file.file_name(), meta.len(), meta.modified().unwrap())
        })
        .collect();
    files.sort();
    files
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_store_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    store.lease_grant(Duration::from_secs(1000)).await.unwrap();
    put(&store, "a", "1").await.unwrap();
    let before = file_stats(dir.path());
    // Wait longer than any Raft timer.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(file_stats(dir.path()), before);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_store_rejects_writes_and_ends_watches() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let mut watch = store.watch(WatchRequest { range: KeyRange::all(), start_revision: None }).unwrap();
    watch.next().await.unwrap().unwrap();
    store.close().await;
    assert!(watch.next().await.is_none());
    let error = put(&store, "a", "1").await.unwrap_err();
    assert!(matches!(error, StoreError::Unavailable(_)), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_request_never_reaches_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let last = store.raft.metrics().borrow_watched().last_log_index;
    let error = put(&store, "a", "x".repeat(storage::MAX_REQUEST_BYTES)).await.unwrap_err();
    assert!(matches!(error, StoreError::TooLarge { .. }), "{error}");
    assert_eq!(store.raft.metrics().borrow_watched().last_log_index, last);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_history_is_compacted_once() {
    let dir = tempfile::tempdir().unwrap();
    let limits = Limits { history: Duration::from_millis(100), ..SMALL_LIMITS };
    let store = RaftStore::open_with_limits(dir.path(), single_server(), limits).await.unwrap();
    for value in ["1", "2", "3"] {
        put(&store, "a", value).await.unwrap();
    }

    let mut compactions = store.keyspace.compactions();
    let compaction = compactions.wait_for(|compacted| *compacted == store.revision());
    tokio::time::timeout(Duration::from_secs(30), compaction).await.expect("history is compacted").unwrap();
    let request = RangeRequest { revision: Some(2), ..RangeRequest::new(KeyRange::all()) };
    assert!(matches!(store.range(request).await, Err(StoreError::Compacted { .. })));
    assert_eq!(all(&store).await.unwrap(), [("a".to_owned(), "3".to_owned(), 4)]);

    let last = store.raft.metrics().borrow_watched().last_log_index;
    tokio::time::sleep(3 * limits.history).await;
    assert_eq!(store.raft.metrics().borrow_watched().last_log_index, last);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_held_until_the_holding_key_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let limits = Limits { history: Duration::from_millis(100), history_holds: Some("hold/"), ..SMALL_LIMITS };
    let store = RaftStore::open_with_limits(dir.path(), single_server(), limits).await.unwrap();
    put(&store, "hold/a", "").await.unwrap();
    let held = store.revision();
    put(&store, "a", "1").await.unwrap();

    let mut compactions = store.keyspace.compactions();
    let compaction = compactions.wait_for(|compacted| *compacted >= held);
    let compacted = *tokio::time::timeout(Duration::from_secs(30), compaction).await.expect("compact").unwrap();
    assert_eq!(compacted, held);
    assert_eq!(store.compactable(store.revision()).await, held);

    let delete = Op::DeleteRange { range: KeyRange::key("hold/a") };
    store.txn(Txn { success: vec![delete], ..Txn::default() }).await.unwrap();
    let compaction = compactions.wait_for(|compacted| *compacted == store.revision());
    tokio::time::timeout(Duration::from_secs(30), compaction).await.expect("compact the rest").unwrap();
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_history_is_compacted_regardless_of_age() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_with_limits(dir.path(), single_server(), Limits { revisions: 10, ..SMALL_LIMITS })
        .await
        .unwrap();
    let mut compactions = store.keyspace.compactions();
    for (reached, compaction) in [(20, 10), (30, 20)] {
        while store.revision() < reached {
            put(&store, "a", "x").await.unwrap();
        }
        tokio::time::timeout(Duration::from_secs(30), compactions.changed())
            .await
            .expect("history is compacted")
            .unwrap();
        assert_eq!(*compactions.borrow_and_update(), compaction);
    }

    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frequently_restarted_server_purges_its_log() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..4 {
        let store = open(dir.path()).await;
        for n in 0..SMALL_LIMITS.entries_per_snapshot / 2 {
            put(&store, format!("{round}/{n}"), "x").await.unwrap();
        }
        store.close().await;
    }

    let store = open(dir.path()).await;
    let purged = store.raft.wait(Some(Duration::from_secs(20)));
    purged.metrics(|metrics| metrics.purged.is_some(), "purged").await.unwrap();
    assert_eq!(all(&store).await.unwrap().len() as u64, 4 * (SMALL_LIMITS.entries_per_snapshot / 2));
    store.close().await;
}
