//! One-time rewrites of the objects that earlier releases stored. The key `/coracle/migrations/NAME` marks one as complete.
//!
//! A server runs them before it serves the API. They write to the store directly, so no admission webhook can block them.
//! Other servers may still run the previous release, and an upgrade's trial may return to it. So a migration must write only
//! values that the previous release understands, and be safe to interrupt and to run on several servers at once.

mod daemon_set_cron;

use std::time::Duration;

use bytes::Bytes;
use component_base::Backoff;
use futures::future::BoxFuture;
use raft::RaftStore;
use serde_json::Value;
use storage::{Compare, CompareOp, KeyRange, Op, RangeRequest, Store, StoreError, Txn};

/// The migrations by name, in order.
const MIGRATIONS: [(&str, Plan); 1] = [("daemon-set-cron", |store| Box::pin(daemon_set_cron::plan(store)))];
const MARKER_PREFIX: &str = "/coracle/migrations/";
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));

/// Returns the writes that a migration still needs, in order.
type Plan = fn(&dyn Store) -> BoxFuture<'_, Result<Vec<Batch>, StoreError>>;
/// Changed objects that are written in one transaction.
type Batch = Vec<StoredObject>;

/// An API object and the revision at which it was read.
struct StoredObject {
    key: Bytes,
    mod_revision: u64,
    value: Value,
}

/// Runs the migrations that are not complete.
pub async fn run(store: &dyn Store) -> Result<(), StoreError> {
    for (name, plan) in MIGRATIONS {
        let marker = Bytes::from(format!("{MARKER_PREFIX}{name}"));
        while store.range(RangeRequest::new(KeyRange::key(marker.clone()))).await?.kvs.is_empty() {
            write(store, &marker, plan(store).await?).await?;
        }
    }
    Ok(())
}

/// Repeats [`run`] until it succeeds.
pub async fn retry(store: RaftStore) {
    let mut backoff = BACKOFF;
    while run(&store).await.is_err() {
        backoff.wait().await;
    }
}

/// Writes the batches, and then the marker. Stops early if an object has changed, or another server has finished.
async fn write(store: &dyn Store, marker: &Bytes, batches: Vec<Batch>) -> Result<(), StoreError> {
    let unchanged = |key, value| Compare::ModRevision { key, op: CompareOp::Equal, value };
    for batch in batches {
        let mut txn = Txn { compare: vec![unchanged(marker.clone(), 0)], ..Txn::default() };
        for StoredObject { key, mod_revision, value } in batch {
            txn.compare.push(unchanged(key.clone(), mod_revision));
            txn.success.push(Op::Put { key, value: value.to_string().into(), lease: 0 });
        }
        if !store.txn(txn).await?.succeeded {
            return Ok(());
        }
    }

    let put = Op::Put { key: marker.clone(), value: Bytes::new(), lease: 0 };
    store.txn(Txn { success: vec![put], ..Txn::default() }).await.map(drop)
}

/// Reads the objects whose keys start with `prefix`, except those that are not JSON.
async fn list(store: &dyn Store, prefix: String) -> Result<Vec<StoredObject>, StoreError> {
    let response = store.range(RangeRequest::new(KeyRange::prefix(prefix))).await?;
    let objects = response.kvs.into_iter().filter_map(|kv| {
        let value = serde_json::from_slice(&kv.value).ok()?;
        Some(StoredObject { key: kv.key, mod_revision: kv.mod_revision, value })
    });
    Ok(objects.collect())
}
