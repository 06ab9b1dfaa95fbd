//! A minimal reference model of the keyspace, which computes the expected outcome of each command.

use std::collections::BTreeMap;

use bytes::Bytes;
use storage::{Command, Compare, KeyRange, KeyValue, Lease, Op, OpResponse, Outcome, Rejection, Txn, TxnResponse};

pub(super) type State = BTreeMap<Bytes, KeyValue>;

/// The keyspace with its complete history.
pub(super) struct Model {
    /// The state after each revision, ending with the current one.
    states: Vec<(u64, State)>,
    /// The changes of each revision, in order.
    pub(super) changes: BTreeMap<u64, Vec<(Bytes, Option<KeyValue>)>>,
    leases: BTreeMap<i64, u64>,
    pub(super) compacted: u64,
}

impl Model {
    pub(super) fn new() -> Self {
        Self { states: vec![(1, State::new())], changes: BTreeMap::new(), leases: BTreeMap::new(), compacted: 0 }
    }

    pub(super) fn revision(&self) -> u64 {
        self.states.last().map_or(1, |(revision, _)| *revision)
    }

    fn present(&self) -> &State {
        &self.states.last().expect("there is a first state").1
    }

    /// Returns the state at a revision.
    pub(super) fn at(&self, revision: u64) -> Option<&State> {
        let found = self.states.partition_point(|(at, _)| *at <= revision).checked_sub(1)?;
        (revision <= self.revision()).then(|| &self.states[found].1)
    }

    pub(super) fn range(state: &State, range: &KeyRange) -> Vec<KeyValue> {
        state.values().filter(|kv| range.contains(&kv.key)).cloned().collect()
    }

    /// Applies a command and returns its outcome.
    pub(super) fn apply(&mut self, command: &Command) -> Outcome {
        match command {
            Command::Txn(txn) => self.txn(txn),
            Command::LeaseGrant { id, .. } if self.leases.contains_key(id) => {
                Outcome::Rejected(Rejection::LeaseExists(*id))
            }
            Command::LeaseGrant { id, ttl_seconds } => {
                self.leases.insert(*id, *ttl_seconds);
                Outcome::Granted(Lease { id: *id, ttl_seconds: *ttl_seconds })
            }
            Command::LeaseRevoke { id } => {
                if self.leases.remove(id).is_none() {
                    return Outcome::Rejected(Rejection::LeaseNotFound(*id));
                }
                let keys: Vec<Bytes> =
                    self.present().values().filter(|kv| kv.lease == *id).map(|kv| kv.key.clone()).collect();
                if !keys.is_empty() {
                    let mut draft = self.draft();
                    keys.iter().for_each(|key| drop(draft.delete(key)));
                    self.commit(draft);
                }
                Outcome::Done { revision: self.revision() }
            }
            Command::Compact { revision } if *revision > self.revision() => {
                Outcome::Rejected(Rejection::FutureRevision { requested: *revision, current: self.revision() })
            }
            Command::Compact { revision } if *revision <= self.compacted => {
                Outcome::Rejected(Rejection::Compacted { requested: *revision, compacted: self.compacted })
            }
            Command::Compact { revision } => {
                self.compacted = *revision;
                Outcome::Done { revision: self.revision() }
            }
            #[allow(unreachable_patterns, reason = "clients send no other commands")]
            _ => Outcome::Done { revision: self.revision() },
        }
    }

    fn draft(&self) -> Draft {
        Draft { revision: self.revision() + 1, state: self.present().clone(), changes: Vec::new() }
    }

    fn commit(&mut self, draft: Draft) {
        self.changes.insert(draft.revision, draft.changes);
        self.states.push((draft.revision, draft.state));
    }

    fn txn(&mut self, txn: &Txn) -> Outcome {
        let holds = |compare: &Compare| match compare {
            Compare::ModRevision { key, value, .. } => {
                self.present().get(key).map_or(0, |kv| kv.mod_revision) == *value
            }
            // Simulated clients use no other comparisons.
            _ => false,
        };
        let succeeded = txn.compare.iter().all(holds);
        let mut draft = self.draft();
        let mut responses = Vec::new();
        for op in if succeeded { &txn.success } else { &txn.failure } {
            match op {
                Op::Put { key, value, lease } => {
                    if *lease != 0 && !self.leases.contains_key(lease) {
                        return Outcome::Rejected(Rejection::LeaseNotFound(*lease));
                    }
                    responses.push(OpResponse::Put { prev_kv: draft.put(key, value, *lease) });
                }
                Op::DeleteRange { range } => {
                    let keys: Vec<Bytes> = draft.state.keys().filter(|key| range.contains(key)).cloned().collect();
                    let prev_kvs = keys.iter().filter_map(|key| draft.delete(key)).collect();
                    responses.push(OpResponse::DeleteRange { prev_kvs });
                }
                Op::Range(request) => {
                    let kvs = Self::range(&draft.state, &request.range);
                    let count = kvs.len() as u64;
                    let revision = draft.read_revision();
                    responses.push(OpResponse::Range(storage::RangeResponse { revision, kvs, more: false, count }));
                }
                Op::Update { .. } | Op::Txn(_) => {}
            }
        }

        if !draft.changes.is_empty() {
            self.commit(draft);
        }
        Outcome::Txn(TxnResponse { succeeded, revision: self.revision(), responses })
    }
}

/// The uncommitted state of a transaction.
struct Draft {
    revision: u64,
    state: State,
    changes: Vec<(Bytes, Option<KeyValue>)>,
}

impl Draft {
    /// Returns the revision that a read within the transaction reports.
    fn read_revision(&self) -> u64 {
        if self.changes.is_empty() { self.revision - 1 } else { self.revision }
    }

    fn put(&mut self, key: &Bytes, value: &Bytes, lease: i64) -> Option<KeyValue> {
        let before = self.state.get(key).cloned();
        let (create_revision, version) =
            before.as_ref().map_or((self.revision, 1), |before| (before.create_revision, before.version + 1));
        let (key, value) = (key.clone(), value.clone());
        let kv = KeyValue { key: key.clone(), value, create_revision, mod_revision: self.revision, version, lease };
        self.changes.push((key.clone(), Some(kv.clone())));
        self.state.insert(key, kv);
        before
    }

    fn delete(&mut self, key: &Bytes) -> Option<KeyValue> {
        let before = self.state.remove(key)?;
        self.changes.push((key.clone(), None));
        Some(before)
    }
}
