//! Linearizable reads from the local replica.

use std::sync::Arc;

use bytes::Bytes;
use guest_data::{Replica, blocking};
use keyvalue_proto::{Action, KeyPage, List, Operation, Output, Reply, Request, Results};
use storage::{KeyRange, StoreError};

use crate::{CONCURRENT_READS, Service, layout, rate_limit::KEY_COST};

/// Maximum number of keys in a page.
const PAGE_KEYS: usize = 1000;
/// A batch is cut short once it has cost this much, which bounds the response and the time that it holds a slot.
const BATCH_COST_MAX: u64 = 1 << 20;
/// The cost of a request and its read barrier, in bytes.
pub(crate) const REQUEST_COST: u64 = 4096;
/// The cost of a key that a listing scans.
const SCAN_COST: u64 = 16;
/// The cost of decoding a Pod and its Node.
const CONTAINER_COST: u64 = 1024;

/// Runs a batch of reads.
pub(crate) async fn execute(service: &Arc<Service>, request: Request) -> Result<Reply, StoreError> {
    if let Some(throttled) = service.read_limiter.throttle(&request.namespace) {
        return Ok(throttled);
    }

    service.store.current_revision().await?;
    let slot = service.read_slots.clone().acquire_owned().await;
    // A point read takes less time than waking another thread. Only one runs inline, so that a hung disk cannot block the executor.
    let is_point_read =
        matches!(request.operations[..], [Operation { action: Some(Action::Get(()) | Action::Exists(())), .. }]);
    if is_point_read && service.read_slots.available_permits() == CONCURRENT_READS - 1 {
        return read_batch(service, &request);
    }

    let service = service.clone();
    blocking(move || {
        let _slot = slot;
        read_batch(&service, &request)
    })
    .await
}

fn read_batch(service: &Service, request: &Request) -> Result<Reply, StoreError> {
    let mut outcomes = Vec::new();
    let mut cost = REQUEST_COST;
    for operation in &request.operations {
        let (output, bytes) = read(service, request, operation, &mut Vec::new())?;
        outcomes.push(output.into());
        cost += KEY_COST + bytes;
        if cost >= BATCH_COST_MAX {
            break;
        }
    }
    service.read_limiter.charge(&request.namespace, cost);

    // Checked last, so that the results never show partly deleted data.
    if service.namespaces.is_deleted(&request.namespace, &request.namespace_uid)? {
        return Ok(crate::plan::namespace_deleted(request));
    }
    Ok(Reply::Results(Results { outcomes, revision: 0 }))
}

/// Runs one read, and returns its output and its cost in bytes. Any keys of API objects that it reads are added to `objects`.
pub(crate) fn read(
    service: &Service,
    request: &Request,
    operation: &Operation,
    objects: &mut Vec<Bytes>,
) -> Result<(Output, u64), StoreError> {
    let replica = &service.replica;
    let uid = &request.namespace_uid;
    let key = || layout::entry(uid, &operation.bucket, &operation.key);
    match &operation.action {
        Some(Action::Get(())) => Ok(match replica.get(&key())? {
            Some(value) => (Output::Value(value.clone()), value.len() as u64),
            None => (Output::Empty(()), 0),
        }),
        Some(Action::Exists(())) => Ok((Output::Boolean(replica.keys(KeyRange::key(key()), 1)?.count > 0), 0)),
        Some(Action::Revision(())) => Ok((revision(replica, key())?.map_or(Output::Empty(()), Output::Number), 0)),
        Some(Action::List(list)) => list_keys(replica, &layout::bucket(uid, &operation.bucket), list),
        Some(Action::ListBuckets(list)) => list_buckets(replica, uid, &operation.bucket, list),
        Some(Action::IsRunning(())) => {
            let is_running = service.containers.is_running(&request.namespace, &operation.key, objects)?;
            Ok((Output::Boolean(is_running), CONTAINER_COST))
        }
        _ => Err(StoreError::Invalid("the operation is not a read".to_owned())),
    }
}

/// Returns the revision of the last write of `key`, or `None` if it is missing.
pub(crate) fn revision(replica: &Replica, key: Bytes) -> Result<Option<i64>, StoreError> {
    Ok(replica.keys(KeyRange::key(key), 1)?.kvs.first().map(|entry| entry.mod_revision.cast_signed()))
}

fn list_keys(replica: &Replica, prefix: &str, list: &List) -> Result<(Output, u64), StoreError> {
    let mut range = KeyRange::prefix(prefix.to_owned());
    if let Some(after) = &list.after {
        range.start = format!("{prefix}{after}\0").into();
    }

    let found = replica.keys(range, PAGE_KEYS)?;
    let keys: Vec<_> =
        found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned()).collect();
    let cost = found.count * SCAN_COST + keys.iter().map(|key| key.len() as u64).sum::<u64>();
    Ok((Output::Keys(KeyPage { keys, more: found.more }), cost))
}

/// Seeks from bucket to bucket. The layout sorts them by length first, so each length needs a seek to `prefix`.
fn list_buckets(replica: &Replica, uid: &str, prefix: &str, list: &List) -> Result<(Output, u64), StoreError> {
    let after = |bucket: &str| KeyRange::prefix(layout::bucket(uid, bucket)).end.unwrap_or_default();
    let mut range = KeyRange::prefix(layout::entries(uid));
    if let Some(bucket) = &list.after {
        range.start = after(bucket);
    }

    let mut buckets = Vec::new();
    let mut cost = 0;
    while buckets.len() < PAGE_KEYS {
        cost += KEY_COST;
        let first = replica.keys(range.clone(), 1)?.kvs.pop();
        let Some(bucket) = first.as_ref().and_then(|entry| layout::bucket_of(uid, &entry.key)) else { break };

        range.start = if bucket.starts_with(prefix) {
            buckets.push(bucket.to_owned());
            after(bucket)
        } else if bucket.len() >= prefix.len() && bucket < prefix {
            format!("{}{}:{prefix}", layout::entries(uid), bucket.len()).into()
        } else {
            // The semicolon follows the colon.
            format!("{}{};", layout::entries(uid), bucket.len()).into()
        };
    }
    Ok((Output::Keys(KeyPage { more: buckets.len() == PAGE_KEYS, keys: buckets }), cost))
}
