//! Builds the store transaction for an object and the keys that change with it, such as IP and port allocations.

use bytes::Bytes;
use storage::{Compare, CompareOp, KeyRange, Op, SharedStore, StoreError, Txn};
use tokio::time::Instant;

use crate::metrics;

/// A conditional write: preconditions, and the operations to apply if they all hold.
#[derive(Debug, Default)]
pub struct Mutation {
    compare: Vec<Compare>,
    ops: Vec<Op>,
}

/// The result of committing a [`Mutation`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The write is durable at this revision.
    Done(u64),
    /// A precondition failed and nothing was written.
    Conflict,
}

impl Mutation {
    /// Returns whether there are no preconditions and no operations.
    pub fn is_empty(&self) -> bool {
        self.compare.is_empty() && self.ops.is_empty()
    }

    /// Requires that `key` does not exist.
    pub fn absent(&mut self, key: Bytes) -> &mut Self {
        self.compare.push(Compare::ModRevision { key, op: CompareOp::Equal, value: 0 });
        self
    }

    /// Requires that `key` was last written at `revision`.
    pub fn unchanged(&mut self, key: Bytes, revision: u64) -> &mut Self {
        self.compare.push(Compare::ModRevision { key, op: CompareOp::Equal, value: revision });
        self
    }

    /// Writes `value` under `key`.
    pub fn put(&mut self, key: Bytes, value: Bytes) -> &mut Self {
        self.ops.push(Op::Put { key, value, lease: 0 });
        self
    }

    /// Deletes `key`.
    pub fn delete(&mut self, key: Bytes) -> &mut Self {
        self.ops.push(Op::DeleteRange { range: KeyRange::key(key) });
        self
    }

    /// Appends the preconditions and operations of `other`.
    pub fn and(&mut self, other: Mutation) -> &mut Self {
        self.compare.extend(other.compare);
        self.ops.extend(other.ops);
        self
    }

    /// Commits the transaction.
    ///
    /// # Errors
    /// Fails on a store error. A failed precondition is not an error.
    pub async fn commit(self, store: &SharedStore) -> Result<Outcome, StoreError> {
        let started = Instant::now();
        let response = store.txn(Txn { compare: self.compare, success: self.ops, failure: Vec::new() }).await;
        metrics::record_transaction(started.elapsed());

        let response = response?;
        Ok(if response.succeeded { Outcome::Done(response.revision) } else { Outcome::Conflict })
    }
}
