//! Moves key-value data from the cluster's store into the guest store, and encrypts it.
//!
//! Only releases before 0.2.0 wrote the source. The guest store's leader copies it and then writes a marker, without
//! which no replica serves requests. So any leader can start over. The source is deleted only after the marker has committed.

use bytes::Bytes;
use guest_data::{Replica, blocking};
use storage::{KeyRange, Op, SharedStore, StoreError, Txn};

/// The marker's key in the guest store.
pub(crate) const MIGRATED: &str = "/coracle/guest-store/v1/migrated";
/// A transaction is sent once it has this many bytes. With the largest value on top, it is still within the store's limit.
const COPY_BYTES: usize = 256 << 10;
const COPY_KEYS: usize = 1024;
/// The store holds the values that a transaction deletes in memory.
const DELETE_KEYS: usize = 64;

pub(crate) async fn has_source(source: &Replica) -> Result<bool, StoreError> {
    let source = source.clone();
    Ok(blocking(move || source.keys(KeyRange::prefix(keyvalue::PREFIX), 1)).await?.count > 0)
}

/// Copies all data unless the marker exists. `source` must already have the guest store's records.
pub(crate) async fn copy(source: &Replica, target: &Replica, fenced: &SharedStore) -> Result<(), StoreError> {
    if target.get(&MIGRATED.into())?.is_some() {
        return Ok(());
    }

    let mut keys = source_keys(source).await?;
    if !keys.is_empty() {
        tracing::info!(keys = keys.len(), "moving key-value data to the guest store");
    }
    while !keys.is_empty() {
        let source = source.clone();
        let target = target.clone();
        let puts;
        (puts, keys) = blocking(move || Ok((next_puts(&source, &target, &mut keys)?, keys))).await?;
        fenced.txn(Txn { success: puts, ..Txn::default() }).await?;
    }

    fenced.txn(Txn { success: vec![target.put(MIGRATED.into(), Bytes::new())], ..Txn::default() }).await?;
    Ok(())
}

pub(crate) async fn delete_source(source: &Replica, fenced: &SharedStore) -> Result<(), StoreError> {
    for keys in source_keys(source).await?.chunks(DELETE_KEYS) {
        let deletes = keys.iter().map(|key| Op::DeleteRange { range: KeyRange::key(key.clone()) });
        fenced.txn(Txn { success: deletes.collect(), ..Txn::default() }).await?;
    }
    Ok(())
}

async fn source_keys(source: &Replica) -> Result<Vec<Bytes>, StoreError> {
    let source = source.clone();
    let found = blocking(move || source.keys(KeyRange::prefix(keyvalue::PREFIX), 0)).await?;
    Ok(found.kvs.into_iter().map(|kv| kv.key).collect())
}

/// Removes as many of `keys` as fit into a transaction, and returns its operations.
fn next_puts(source: &Replica, target: &Replica, keys: &mut Vec<Bytes>) -> Result<Vec<Op>, StoreError> {
    let mut puts = Vec::new();
    let mut bytes = 0;
    while bytes < COPY_BYTES
        && puts.len() < COPY_KEYS
        && let Some(key) = keys.pop()
    {
        // A later leader has finished the migration, so this one's store is fenced.
        let Some(value) = source.get(&key)? else { continue };
        bytes += key.len() + value.len();
        puts.push(target.put(key, value));
    }
    Ok(puts)
}
