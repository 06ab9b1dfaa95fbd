//! Caches the results of `get` and `exists` under a read lease on their bucket.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use futures::FutureExt;
use keyvalue_proto::{Action, Operation, Output, Reply, Request};
use parking_lot::Mutex;
use prost::Message;
use read_lease::{Grant, Holder, LeaseCall};

use super::Transport;

/// Maximum cached buckets. Reads of further ones go to a server.
const BUCKETS_MAX: usize = 8;
/// Capacity of a bucket's cache. A full one is cleared.
const BUCKET_BYTES_MAX: usize = 2 << 20;
/// Capacity that an entry takes in addition to its key and value.
const ENTRY_OVERHEAD: usize = 256;

/// The caches of one namespace.
pub(super) struct Cache {
    transport: Arc<Transport>,
    namespace: String,
    buckets: Mutex<HashMap<String, Arc<Holder<Entries>>>>,
}

impl Cache {
    pub fn new(transport: Arc<Transport>, namespace: &str) -> Self {
        Self { transport, namespace: namespace.to_owned(), buckets: Mutex::default() }
    }

    /// Returns the lease that may cover `operation`. A write releases that of its bucket instead.
    pub fn prepare(&self, operation: &Operation) -> Option<Arc<Holder<Entries>>> {
        let mut buckets = self.buckets.lock();
        let holder = buckets.get(&operation.bucket);
        if operation.is_write() {
            holder?.release();
            return None;
        }
        if !matches!(operation.action, Some(Action::Get(()) | Action::Exists(()))) {
            return None;
        }
        if let Some(holder) = holder {
            return Some(holder.clone());
        }

        if buckets.len() >= BUCKETS_MAX {
            let idle = buckets.iter().find(|(_, holder)| holder.is_idle())?.0.clone();
            buckets.remove(&idle);
        }
        let holder = self.new_holder(operation.bucket.clone());
        buckets.insert(operation.bucket.clone(), holder.clone());
        Some(holder)
    }

    pub fn release_all(&self) {
        for holder in self.buckets.lock().values() {
            holder.release();
        }
    }

    fn new_holder(&self, bucket: String) -> Arc<Holder<Entries>> {
        let transport = self.transport.clone();
        let namespace = self.namespace.clone();
        Holder::new(move |call: LeaseCall| {
            let operations = vec![Operation::new(&bucket, "", Action::Lease(call))];
            let request = Request { namespace: namespace.clone(), operations, ..Request::default() };
            transport(request.encode_to_vec().into()).map(|(reply, _)| grant(reply).unwrap_or_default()).boxed()
        })
    }
}

fn grant(reply: Reply) -> Option<Grant> {
    let Reply::Results(mut results) = reply else { return None };
    let Output::Lease(grant) = results.outcomes.pop()?.output? else { return None };
    Some(grant)
}

/// The cached results of one bucket, by key.
#[derive(Default)]
pub(super) struct Entries {
    values: HashMap<String, Option<Bytes>>,
    exists: HashMap<String, bool>,
    bytes: usize,
}

impl Entries {
    pub fn get(&self, operation: &Operation) -> Option<Output> {
        match operation.action {
            Some(Action::Get(())) => {
                Some(self.values.get(&operation.key)?.clone().map_or(Output::Empty(()), Output::Value))
            }
            Some(Action::Exists(())) => self.exists.get(&operation.key).copied().map(Output::Boolean),
            _ => None,
        }
    }

    /// Records the result of a `get` or an `exists`.
    pub fn insert(&mut self, key: String, output: &Output) {
        let value = if let Output::Value(value) = output { Some(value) } else { None };
        let bytes = ENTRY_OVERHEAD + key.len() + value.map_or(0, Bytes::len);
        if self.bytes + bytes > BUCKET_BYTES_MAX {
            *self = Self::default();
        }

        self.bytes += bytes;
        if let Output::Boolean(exists) = output {
            self.exists.insert(key, *exists);
        } else {
            // A slice would keep the whole response in memory.
            self.values.insert(key, value.map(|value| Bytes::copy_from_slice(value)));
        }
    }
}

#[cfg(test)]
mod tests {
    use keyvalue_proto::VALUE_BYTES_MAX;

    use super::*;

    #[test]
    fn full_cache_is_cleared() {
        let mut entries = Entries::default();
        let value = Output::Value(vec![0; VALUE_BYTES_MAX].into());
        entries.insert("old".to_owned(), &value);
        entries.insert("new".to_owned(), &value);

        assert!(entries.get(&Operation::new("default", "old", Action::Get(()))).is_none());
        assert!(entries.get(&Operation::new("default", "new", Action::Get(()))) == Some(value));
    }
}
