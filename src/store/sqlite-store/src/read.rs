//! Blocking reads of heads, journals and pages from the local replica.

use guest_data::{Replica, decode};
use prost::Message;
use sqlite_proto::{Page, Pages, Read, Reply};
use storage::{KeyRange, KeyValue, RangeRequest, StoreError};

use crate::layout::{Journal, Keys, StoredHead};

pub(crate) fn head(replica: &Replica, keys: &Keys) -> Result<StoredHead, StoreError> {
    let Some(kv) = replica.range(&RangeRequest::new(KeyRange::key(keys.head())))?.pop() else {
        return Ok(StoredHead::default());
    };
    Ok(StoredHead { record: decode(&kv.key, kv.value)?, version: kv.mod_revision })
}

pub(crate) fn journal(replica: &Replica, keys: &Keys) -> Result<Option<Journal>, StoreError> {
    let key = keys.journal();
    replica.get(&key)?.map(|value| decode(&key, value)).transpose()
}

/// Lists the heads or journals under `prefix` whose key continues with `start`.
pub(crate) fn records<T: Message + Default>(
    replica: &Replica,
    prefix: &str,
    start: &str,
) -> Result<Vec<(Keys, T)>, StoreError> {
    let mut records = Vec::new();
    for kv in replica.range(&RangeRequest::new(KeyRange::prefix(format!("{prefix}{start}"))))? {
        if let Some(keys) = Keys::parse(prefix, &kv.key) {
            records.push((keys, decode(&kv.key, kv.value)?));
        }
    }
    Ok(records)
}

pub(crate) fn reply(replica: &Replica, keys: &Keys, read: Read) -> Result<Reply, StoreError> {
    Ok(pages(replica, keys, read)?.map_or(Reply::Expired(()), |pages| Reply::Pages(Pages { pages })))
}

/// Returns `None` if a page has changed since the version, and the store has compacted its old content.
pub(crate) fn pages(replica: &Replica, keys: &Keys, read: Read) -> Result<Option<Vec<Page>>, StoreError> {
    let current = replica.keyspace.revision();
    if read.version > current {
        return Err(StoreError::FutureRevision { requested: read.version, current });
    }

    // The history is short, but a page that has not changed needs none. So an idle database is readable indefinitely.
    let numbers = read.first..read.first + read.count;
    let request = RangeRequest::new(keys.pages(numbers.clone()));
    let is_of_version =
        |kvs: &[KeyValue]| kvs.len() == numbers.len() && kvs.iter().all(|kv| kv.mod_revision <= read.version);
    let mut kvs = replica.range(&request)?;
    if !is_of_version(&kvs) {
        // Likewise, the oldest revision in the history has the pages that changed only after it.
        let mut revision = read.version;
        kvs = loop {
            match replica.range(&RangeRequest { revision: Some(revision), ..request.clone() }) {
                Err(StoreError::Compacted { compacted, .. }) => revision = compacted,
                kvs => break kvs?,
            }
        };
    }

    let is_complete = is_of_version(&kvs);
    Ok(is_complete.then(|| numbers.zip(kvs).map(|(number, kv)| Page { number, data: kv.value }).collect()))
}
