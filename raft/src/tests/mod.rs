//! Integration tests of the store: openraft's storage suite, random histories, crashes, corruption, leases and
//! clusters.

mod cluster;
mod connection_failures;
mod corruption;
mod crash;
mod guard;
mod handshake;
mod histories;
mod identity;
mod leader_lease;
mod leases;
mod log;
mod memory;
mod servers;
mod snapshots;

mod suite;

use std::{path::Path, sync::Arc};

use storage::{KeyRange, Op, RangeRequest, Store, StoreError, Txn, TxnResponse};

use crate::{GuardOptions, NoPeers, Options, RaftStore, Server, store::Limits};

/// Limits small enough that every test triggers snapshots and purges.
const SMALL_LIMITS: Limits =
    Limits { entries_per_snapshot: 40, retained_entries: 5, revisions: u64::MAX, ..Limits::DEFAULT };

/// Returns the options of a single server without peers.
fn single_server() -> Options {
    Options {
        id: 1,
        cluster: "test".to_owned(),
        server: Server::default(),
        connect: Arc::new(NoPeers),
        bootstrap: true,
        promotes_learners: true,
        guard: GuardOptions::default(),
    }
}

async fn open(path: &Path) -> RaftStore {
    RaftStore::open_with_limits(path, single_server(), SMALL_LIMITS).await.unwrap()
}

fn put_op(key: impl Into<String>, value: impl Into<String>, lease: i64) -> Op {
    Op::Put { key: key.into().into(), value: value.into().into(), lease }
}

async fn put(store: &RaftStore, key: impl Into<String>, value: impl Into<String>) -> Result<TxnResponse, StoreError> {
    store.txn(Txn { success: vec![put_op(key, value, 0)], ..Txn::default() }).await
}

/// Returns all keys with their values and mod revisions.
async fn all(store: &RaftStore) -> Result<Vec<(String, String, u64)>, StoreError> {
    let found = store.range(RangeRequest::new(KeyRange::all())).await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(found.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value), kv.mod_revision)).collect())
}
