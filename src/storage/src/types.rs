//! The store's data types: key-values, ranges, transactions and events. They mirror etcd's v3 API.

use std::sync::Arc;

use bytes::Bytes;

/// One version of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value. Empty in keys-only reads and in tombstones.
    pub value: Bytes,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The revision of this version.
    pub mod_revision: u64,
    /// The number of writes since the key was created; 0 in a tombstone.
    pub version: u64,
    /// The ID of the attached lease, or 0.
    pub lease: i64,
}

/// A range of keys: one key, or all from `start` up to `end`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRange {
    /// The first key.
    pub start: Bytes,
    /// The exclusive upper bound. `None` selects only `start`; [`KeyRange::UNBOUNDED`] means no upper bound, as in
    /// etcd.
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// The `end` value that means no upper bound.
    pub const UNBOUNDED: &'static [u8] = b"\0";

    /// Selects a single key.
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self { start: key.into(), end: None }
    }

    /// Selects all keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start: Bytes = prefix.into();
        let mut end = start.to_vec();
        while let Some(last) = end.last_mut() {
            if *last < u8::MAX {
                *last += 1;
                return Self { start, end: Some(end.into()) };
            }
            end.pop();
        }
        Self { start, end: Some(Bytes::from_static(Self::UNBOUNDED)) }
    }

    /// Selects all keys.
    pub fn all() -> Self {
        Self { start: Bytes::new(), end: Some(Bytes::from_static(Self::UNBOUNDED)) }
    }

    /// Whether the range has no upper bound.
    pub(crate) fn is_unbounded(&self) -> bool {
        self.end.as_deref() == Some(Self::UNBOUNDED)
    }

    /// Whether `key` lies in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            None => key == self.start,
            Some(_) if self.is_unbounded() => key >= &self.start[..],
            Some(end) => key >= &self.start[..] && key < &end[..],
        }
    }
}

/// How a [`Compare`] compares the stored value with the given one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompareOp {
    /// `stored == given`.
    Equal,
    /// `stored != given`.
    NotEqual,
    /// `stored > given`.
    Greater,
    /// `stored < given`.
    Less,
}

impl CompareOp {
    pub(crate) fn holds<T: Ord + ?Sized>(self, stored: &T, given: &T) -> bool {
        match self {
            Self::Equal => stored == given,
            Self::NotEqual => stored != given,
            Self::Greater => stored > given,
            Self::Less => stored < given,
        }
    }
}

/// A condition of a transaction. For a missing key, all numeric fields are 0 and every value comparison fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Compare {
    /// Compares the key's mod revision.
    ModRevision {
        /// The key.
        key: Bytes,
        /// The comparison operator.
        op: CompareOp,
        /// The right-hand side.
        value: u64,
    },
    /// Compares the key's create revision.
    CreateRevision {
        /// The key.
        key: Bytes,
        /// The comparison operator.
        op: CompareOp,
        /// The right-hand side.
        value: u64,
    },
    /// Compares the key's version.
    Version {
        /// The key.
        key: Bytes,
        /// The comparison operator.
        op: CompareOp,
        /// The right-hand side.
        value: u64,
    },
    /// Compares the key's value.
    Value {
        /// The key.
        key: Bytes,
        /// The comparison operator.
        op: CompareOp,
        /// The right-hand side.
        value: Bytes,
    },
    /// Compares the ID of the key's lease.
    Lease {
        /// The key.
        key: Bytes,
        /// The comparison operator.
        op: CompareOp,
        /// The right-hand side.
        value: i64,
    },
    /// Applies a comparison to every key in a range. An empty range is compared like a missing key.
    Range {
        /// The exclusive upper bound, as in [`KeyRange`].
        end: Bytes,
        /// The comparison, whose key is the start of the range. Must not be another `Range`.
        each: Box<Compare>,
    },
}

impl Compare {
    /// Returns the compared key, or the start of the compared range.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::ModRevision { key, .. }
            | Self::CreateRevision { key, .. }
            | Self::Version { key, .. }
            | Self::Value { key, .. }
            | Self::Lease { key, .. } => key,
            Self::Range { each, .. } => each.key(),
        }
    }

    /// Returns the compared range, or `None` for a single key.
    pub(crate) fn range(&self) -> Option<KeyRange> {
        match self {
            Self::Range { end, each } => Some(KeyRange { start: each.key().clone(), end: Some(end.clone()) }),
            _ => None,
        }
    }

    /// Evaluates the comparison against all key-values of its range.
    pub(crate) fn holds_for_all(&self, present: &[KeyValue]) -> bool {
        if present.is_empty() { self.holds(None) } else { present.iter().all(|kv| self.holds(Some(kv))) }
    }

    /// Evaluates the comparison against the latest version of its key.
    pub(crate) fn holds(&self, present: Option<&KeyValue>) -> bool {
        let number = |field: fn(&KeyValue) -> u64| present.map_or(0, field);
        match self {
            Self::Lease { op, value, .. } => op.holds(&present.map_or(0, |kv| kv.lease), value),
            Self::Range { each, .. } => each.holds(present),
            Self::ModRevision { op, value, .. } => op.holds(&number(|kv| kv.mod_revision), value),
            Self::CreateRevision { op, value, .. } => op.holds(&number(|kv| kv.create_revision), value),
            Self::Version { op, value, .. } => op.holds(&number(|kv| kv.version), value),
            Self::Value { op, value, .. } => present.is_some_and(|kv| op.holds(&kv.value[..], &value[..])),
        }
    }
}

/// An operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Writes a key.
    Put {
        /// The key.
        key: Bytes,
        /// The new value.
        value: Bytes,
        /// The ID of the lease to attach, or 0.
        lease: i64,
    },
    /// Deletes all keys of a range.
    DeleteRange {
        /// The keys to delete.
        range: KeyRange,
    },
    /// Reads a range, including the effects of earlier operations in the transaction.
    Range(RangeRequest),
    /// Updates an existing key, like etcd's put with `ignore_value` or `ignore_lease`. Rejected if the key does not
    /// exist.
    Update {
        /// The key.
        key: Bytes,
        /// The new value; `None` keeps the current one.
        value: Option<Bytes>,
        /// The ID of the lease to attach, or 0 to detach; `None` keeps the current one.
        lease: Option<i64>,
    },
    /// A nested transaction. As in etcd, its comparisons see the state before the outermost transaction.
    Txn(Txn),
}

/// An atomic if/then/else transaction. All its changes share one revision.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Txn {
    /// The conditions.
    pub compare: Vec<Compare>,
    /// The operations to run if all conditions hold.
    pub success: Vec<Op>,
    /// The operations to run otherwise.
    pub failure: Vec<Op>,
}

impl Txn {
    /// Whether neither branch can change anything.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            Op::Range(_) => true,
            Op::Txn(inner) => inner.is_read_only(),
            Op::Put { .. } | Op::Update { .. } | Op::DeleteRange { .. } => false,
        })
    }

    /// Returns the operations of the selected branch.
    pub(crate) fn branch(&self, succeeded: bool) -> &[Op] {
        if succeeded { &self.success } else { &self.failure }
    }
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnResponse {
    /// Whether the conditions held.
    pub succeeded: bool,
    /// The store's revision after the transaction.
    pub revision: u64,
    /// One response per executed operation.
    pub responses: Vec<OpResponse>,
}

impl TxnResponse {
    /// Sets the final revision on this response and all nested ones.
    pub(crate) fn set_revision(&mut self, revision: u64) {
        self.revision = revision;
        for response in &mut self.responses {
            if let OpResponse::Txn(inner) = response {
                inner.set_revision(revision);
            }
        }
    }
}

/// The result of one operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpResponse {
    /// The key was written.
    Put {
        /// The previous version, if the key existed.
        prev_kv: Option<KeyValue>,
    },
    /// The keys were deleted.
    DeleteRange {
        /// The deleted key-values, ordered by key.
        prev_kvs: Vec<KeyValue>,
    },
    /// The result of a read.
    Range(RangeResponse),
    /// The result of a nested transaction. Its revision is that of the outermost transaction.
    Txn(TxnResponse),
}

/// A read of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeRequest {
    /// The keys to read.
    pub range: KeyRange,
    /// The revision to read at; `None` means the current one.
    pub revision: Option<u64>,
    /// The maximum number of keys to return; 0 means no limit.
    pub limit: usize,
    /// Omits the values.
    pub keys_only: bool,
    /// Returns only the count.
    pub count_only: bool,
}

impl RangeRequest {
    /// Reads all keys and values in `range` at the current revision.
    pub fn new(range: KeyRange) -> Self {
        Self { range, revision: None, limit: 0, keys_only: false, count_only: false }
    }
}

/// The response to a [`RangeRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeResponse {
    /// The revision at which the range was read.
    pub revision: u64,
    /// The keys, in order.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit truncated the result.
    pub more: bool,
    /// The number of keys in the range, regardless of the limit.
    pub count: u64,
}

/// The type of a watch event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// The key was created or modified.
    Put,
    /// The key was deleted.
    Delete,
}

/// A change to one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The event type.
    pub kind: EventKind,
    /// The new version. For a delete, only the key and `mod_revision` are set.
    pub kv: KeyValue,
    /// The previous version, if the key existed and that revision is not compacted.
    pub prev_kv: Option<KeyValue>,
}

/// The events of one revision that match a watch. A batch without events is a progress notification: the watch has seen
/// everything up to `revision`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchBatch {
    /// The revision of the events.
    pub revision: u64,
    /// The events, in the order of the transaction's operations.
    pub events: Arc<[Event]>,
}

/// The parameters of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchRequest {
    /// The keys to watch.
    pub range: KeyRange,
    /// The first revision to report; `None` or 0 starts after the current revision.
    pub start_revision: Option<u64>,
}

/// A lease. Its attached keys are deleted when it expires or is revoked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// The lease ID, never 0. The store never allocates the same ID twice.
    pub id: i64,
    /// The granted TTL. The keyspace only records it; the Raft leader tracks expiry.
    pub ttl_seconds: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_range_contains_exactly_the_prefixed_keys() {
        let range = KeyRange::prefix("/pods/");
        assert!(range.contains(b"/pods/"));
        assert!(range.contains(b"/pods/\xff\xff"));
        assert!(!range.contains(b"/pods"));
        assert!(!range.contains(b"/pods0"));
        let last = KeyRange::prefix(&b"a\xff"[..]);
        assert!(last.contains(b"a\xff\xff"));
        assert!(!last.contains(b"b"));
        assert!(KeyRange::prefix(&b"\xff"[..]).contains(b"\xff\xff\xff"));
        assert!(KeyRange::prefix("").contains(b"anything"));
    }

    #[test]
    fn an_absent_key_compares_as_zero_and_never_by_value() {
        let absent = Compare::ModRevision { key: "a".into(), op: CompareOp::Equal, value: 0 };
        assert!(absent.holds(None));
        let value = Compare::Value { key: "a".into(), op: CompareOp::NotEqual, value: "x".into() };
        assert!(!value.holds(None));
    }
}
