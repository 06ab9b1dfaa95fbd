//! The commands that Raft replicates to the keyspace, and their outcomes.
//!
//! A command that cannot be executed is rejected. The rejection is part of the deterministic outcome and is the same on
//! every node. Applying a command only fails on a disk error.

use std::{collections::BTreeSet, fmt};

use crate::{Alarm, Compare, KeyRange, Lease, Op, Txn, TxnResponse};

/// Maximum size of a transaction's keys and values: 1.5 MiB, as in etcd.
pub const MAX_REQUEST_BYTES: usize = 3 << 19;

/// Maximum number of operations and comparisons in a transaction.
const MAX_OPS: usize = 4096;

/// Maximum nesting depth of transactions.
pub(crate) const MAX_DEPTH: usize = 16;

/// Maximum lease TTL: one year.
const MAX_TTL_SECONDS: u64 = 366 * 24 * 3600;

/// A change to the keyspace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Runs a transaction.
    Txn(Txn),
    /// Compacts the history before a revision.
    Compact {
        /// The oldest revision that stays readable.
        revision: u64,
    },
    /// Grants a lease.
    LeaseGrant {
        /// The lease ID; 0 allocates the next free one.
        id: i64,
        /// The time to live.
        ttl_seconds: u64,
    },
    /// Revokes a lease and deletes its keys.
    LeaseRevoke {
        /// The lease ID.
        id: i64,
    },
    /// Raises or disarms an alarm.
    Alarm {
        /// The alarm to change.
        alarm: Alarm,
        /// `true` raises the alarm, `false` disarms it.
        raised: bool,
    },
    /// Advances the revision without changing a key, and compacts all history. After a crash that may have lost
    /// acknowledged writes, this keeps their revisions from being reused, and makes their observers list again.
    SkipRevisions {
        /// The number of revisions to skip.
        count: u32,
    },
}

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The command was applied and has no further result.
    Done {
        /// The store's revision after the command.
        revision: u64,
    },
    /// The transaction ran.
    Txn(TxnResponse),
    /// The lease was granted.
    Granted(Lease),
    /// The command was rejected and changed nothing.
    Rejected(Rejection),
}

/// The reason why a command was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rejection {
    /// See [`StoreError::Compacted`](crate::StoreError::Compacted).
    Compacted {
        /// The requested revision.
        requested: u64,
        /// The compacted revision.
        compacted: u64,
    },
    /// See [`StoreError::FutureRevision`](crate::StoreError::FutureRevision).
    FutureRevision {
        /// The requested revision.
        requested: u64,
        /// The current revision.
        current: u64,
    },
    /// See [`StoreError::TooLarge`](crate::StoreError::TooLarge).
    TooLarge {
        /// The request size in bytes.
        size: usize,
        /// The maximum size in bytes.
        limit: usize,
    },
    /// See [`StoreError::Invalid`](crate::StoreError::Invalid).
    Invalid(String),
    /// See [`StoreError::DuplicateKey`](crate::StoreError::DuplicateKey).
    DuplicateKey(String),
    /// See [`StoreError::NoSpace`](crate::StoreError::NoSpace).
    NoSpace,
    /// See [`StoreError::ClusterCorrupt`](crate::StoreError::ClusterCorrupt).
    ClusterCorrupt,
    /// See [`StoreError::LeaseNotFound`](crate::StoreError::LeaseNotFound).
    LeaseNotFound(i64),
    /// See [`StoreError::LeaseExists`](crate::StoreError::LeaseExists).
    LeaseExists(i64),
    /// See [`StoreError::KeyNotFound`](crate::StoreError::KeyNotFound).
    KeyNotFound(String),
}

impl fmt::Display for Command {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Txn(txn) => {
                write!(formatter, "transaction of {}+{} operations", txn.success.len(), txn.failure.len())
            }
            Self::Compact { revision } => write!(formatter, "compaction at {revision}"),
            Self::LeaseGrant { ttl_seconds, .. } => write!(formatter, "lease grant for {ttl_seconds} s"),
            Self::LeaseRevoke { id } => write!(formatter, "revoke lease {id}"),
            Self::Alarm { alarm, raised: true } => write!(formatter, "raise alarm {alarm}"),
            Self::Alarm { alarm, raised: false } => write!(formatter, "disarm alarm {alarm}"),
            Self::SkipRevisions { count } => write!(formatter, "skip {count} revisions"),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done { revision } => write!(formatter, "done at {revision}"),
            Self::Txn(response) => write!(formatter, "transaction at {}", response.revision),
            Self::Granted(lease) => write!(formatter, "lease {}", lease.id),
            Self::Rejected(rejection) => write!(formatter, "rejected: {}", crate::StoreError::from(rejection.clone())),
        }
    }
}

impl Command {
    /// Runs the checks that need no state: size limits, lease ID and TTL, and that no key is changed twice. Applying a
    /// command repeats them; checking first keeps invalid commands out of the Raft log.
    ///
    /// # Errors
    /// Returns the rejection that applying the command would produce.
    pub fn check(&self) -> Result<(), Rejection> {
        match self {
            Self::Txn(txn) => check(txn),
            Self::LeaseGrant { id, .. } if *id < 0 => {
                Err(Rejection::Invalid(format!("lease ID must be positive, got {id}")))
            }
            Self::LeaseGrant { ttl_seconds: 1..=MAX_TTL_SECONDS, .. } => Ok(()),
            Self::LeaseGrant { ttl_seconds, .. } => {
                Err(Rejection::Invalid(format!("lease TTL must be 1 to {MAX_TTL_SECONDS} seconds, got {ttl_seconds}")))
            }
            Self::Compact { .. } | Self::LeaseRevoke { .. } | Self::Alarm { .. } | Self::SkipRevisions { .. } => Ok(()),
        }
    }
}

fn check(txn: &Txn) -> Result<(), Rejection> {
    let mut size = TxnSize::default();
    size.add(txn, 0)?;
    if size.ops > MAX_OPS {
        return Err(Rejection::Invalid(format!("transaction has {} operations, the limit is {MAX_OPS}", size.ops)));
    }
    if size.bytes > MAX_REQUEST_BYTES {
        return Err(Rejection::TooLarge { size: size.bytes, limit: MAX_REQUEST_BYTES });
    }
    WriteSet::from_ops(&txn.success)?;
    WriteSet::from_ops(&txn.failure)?;
    Ok(())
}

/// The size of a transaction, including nested transactions.
#[derive(Default)]
struct TxnSize {
    ops: usize,
    bytes: usize,
}

impl TxnSize {
    fn add(&mut self, txn: &Txn, depth: usize) -> Result<(), Rejection> {
        if depth > MAX_DEPTH {
            return Err(Rejection::Invalid(format!("transactions are nested more than {MAX_DEPTH} deep")));
        }

        self.ops += txn.compare.len() + txn.success.len() + txn.failure.len();
        self.bytes += txn.compare.iter().map(compare_size).sum::<usize>();

        for op in txn.success.iter().chain(&txn.failure) {
            if let Op::Put { key, .. } | Op::Update { key, .. } = op
                && key.is_empty()
            {
                return Err(Rejection::Invalid("key is empty".to_owned()));
            }

            let bytes = match op {
                Op::Put { key, value, .. } => key.len() + value.len(),
                Op::Update { key, value, .. } => key.len() + value.as_ref().map_or(0, bytes::Bytes::len),
                Op::DeleteRange { range } => range_size(range),
                Op::Range(request) => range_size(&request.range),
                Op::Txn(inner) => {
                    self.add(inner, depth + 1)?;
                    0
                }
            };
            self.bytes += bytes;
        }

        Ok(())
    }
}

fn compare_size(compare: &Compare) -> usize {
    let value = match compare {
        Compare::Value { value, .. } => value.len(),
        Compare::Range { end, each } => end.len() + compare_size(each) - each.key().len(),
        _ => 0,
    };
    compare.key().len() + value
}

fn range_size(range: &KeyRange) -> usize {
    range.start.len() + range.end.as_ref().map_or(0, bytes::Bytes::len)
}

/// The keys that a list of operations may write. A revision can change a key only once, whichever branches run.
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deleted: Vec<&'a KeyRange>,
}

impl<'a> WriteSet<'a> {
    fn from_ops(ops: &'a [Op]) -> Result<Self, Rejection> {
        let deletion = |op: &'a Op| if let Op::DeleteRange { range } = op { Some(range) } else { None };
        let mut all = Self { puts: BTreeSet::new(), deleted: ops.iter().filter_map(deletion).collect() };
        for op in ops {
            if let Op::Put { key, .. } | Op::Update { key, .. } = op {
                all.add(key)?;
            }
        }

        for op in ops {
            if let Op::Txn(inner) = op {
                all.add_branches(&Self::from_ops(&inner.success)?, &Self::from_ops(&inner.failure)?)?;
            }
        }
        Ok(all)
    }

    fn add(&mut self, key: &'a [u8]) -> Result<(), Rejection> {
        if !self.puts.insert(key) || self.deleted.iter().any(|range| range.contains(key)) {
            return Err(Rejection::DuplicateKey(String::from_utf8_lossy(key).into_owned()));
        }
        Ok(())
    }

    /// Merges the write sets of a nested transaction. Only one branch runs, so both may write the same key.
    fn add_branches(&mut self, success: &Self, failure: &Self) -> Result<(), Rejection> {
        let deleted = success.deleted.iter().chain(&failure.deleted);
        if let Some(key) = self.puts.iter().find(|key| deleted.clone().any(|range| range.contains(key))) {
            return Err(Rejection::DuplicateKey(String::from_utf8_lossy(key).into_owned()));
        }
        for key in &success.puts | &failure.puts {
            self.add(key)?;
        }
        self.deleted.extend(deleted);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn put(key: &'static str, size: usize) -> Op {
        Op::Put { key: key.into(), value: Bytes::from(vec![0; size]), lease: 0 }
    }

    fn delete_key(key: &'static str) -> Op {
        Op::DeleteRange { range: KeyRange::key(key) }
    }

    fn txn(success: Vec<Op>) -> Txn {
        Txn { success, ..Txn::default() }
    }

    #[test]
    fn transaction_cannot_change_a_key_twice() {
        assert!(check(&txn(vec![put("a", 1), put("b", 1)])).is_ok());
        let rejected = |ops| matches!(check(&txn(ops)), Err(Rejection::DuplicateKey(_)));
        assert!(rejected(vec![put("a", 1), put("a", 1)]));
        let delete = || Op::DeleteRange { range: KeyRange::prefix("a") };
        assert!(rejected(vec![put("ab", 1), delete()]));
        assert!(rejected(vec![put("a", 1), Op::Update { key: "a".into(), value: None, lease: Some(0) }]));

        let nested = |success, failure| Op::Txn(Txn { compare: vec![], success, failure });
        assert!(!rejected(vec![nested(vec![put("a", 1)], vec![put("a", 1)]), put("b", 1)]));
        assert!(!rejected(vec![nested(vec![put("a", 1)], vec![delete()]), delete_key("c")]));
        assert!(rejected(vec![nested(vec![put("a", 1)], vec![]), put("a", 1)]));
        assert!(rejected(vec![nested(vec![], vec![put("a", 1)]), delete()]));
        assert!(rejected(vec![nested(vec![put("a", 1)], vec![]), nested(vec![], vec![delete()])]));
    }

    #[test]
    fn transaction_nesting_depth_is_limited() {
        let deep = |depth: usize| (0..depth).fold(txn(vec![put("a", 1)]), |inner, _| txn(vec![Op::Txn(inner)]));
        assert!(check(&deep(MAX_DEPTH)).is_ok());
        assert!(matches!(check(&deep(MAX_DEPTH + 1)), Err(Rejection::Invalid(_))));
    }

    #[test]
    fn oversized_transaction_is_rejected_with_its_size() {
        let rejection = check(&txn(vec![put("a", MAX_REQUEST_BYTES)])).unwrap_err();
        assert_eq!(rejection, Rejection::TooLarge { size: MAX_REQUEST_BYTES + 1, limit: MAX_REQUEST_BYTES });
        assert!(check(&txn(vec![put("a", MAX_REQUEST_BYTES - 1)])).is_ok());
    }
}
