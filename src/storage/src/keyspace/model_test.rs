//! Compares the keyspace with a naive in-memory model over random histories that include compaction, lease revocation,
//! reopening and reads at past revisions.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use proptest::{collection::vec, prelude::*};

use super::{
    Keyspace,
    tests::{open, reopen},
};
use crate::{
    Command, Compare, CompareOp, EventKind, KeyRange, KeyValue, Lease, Op, Outcome, RangeRequest, StoreError, Txn,
    WatchRequest,
};

type Keys = BTreeMap<Vec<u8>, KeyValue>;

/// Every past state, indexed by revision.
struct Model {
    states: Vec<Keys>,
    compacted: u64,
}

#[derive(Debug, Clone)]
enum Step {
    Txn(Txn),
    Grant,
    Revoke(i64),
    /// The distance from the current revision, and the reclaim batch size.
    Compact(u64, usize),
    Reopen,
}

impl Model {
    fn new() -> Self {
        Self { states: vec![Keys::new(), Keys::new()], compacted: 0 }
    }

    fn revision(&self) -> u64 {
        self.states.len() as u64 - 1
    }

    fn present(&self) -> &Keys {
        self.states.last().expect("the model starts with two states")
    }

    fn txn(&mut self, txn: &Txn) -> bool {
        let mut next = self.present().clone();
        let mut changed = false;
        let succeeded = self.run(txn, &mut next, &mut changed);
        if changed {
            self.states.push(next);
        }
        succeeded
    }

    fn run(&self, txn: &Txn, next: &mut Keys, changed: &mut bool) -> bool {
        let succeeded = txn.compare.iter().all(|compare| {
            let range = compare.range().unwrap_or_else(|| KeyRange::key(compare.key().clone()));
            let within: Vec<_> = self.present().values().filter(|kv| range.contains(&kv.key)).cloned().collect();
            compare.holds_for_all(&within)
        });

        for op in if succeeded { &txn.success } else { &txn.failure } {
            match op {
                Op::Put { key, value, lease } => self.put(next, key, value.clone(), *lease, changed),
                Op::Update { key, value, lease } => {
                    let old = next.get(&key[..]).expect("an update of a missing key is rejected").clone();
                    let value = value.clone().unwrap_or(old.value);
                    self.put(next, key, value, lease.unwrap_or(old.lease), changed);
                }
                Op::DeleteRange { range } => {
                    let before = next.len();
                    next.retain(|key, _| !range.contains(key));
                    *changed |= next.len() != before;
                }
                Op::Txn(inner) => {
                    self.run(inner, next, changed);
                }
                Op::Range(_) => {}
            }
        }

        succeeded
    }

    fn put(&self, next: &mut Keys, key: &Bytes, value: Bytes, lease: i64, changed: &mut bool) {
        let (old, revision) = (next.get(&key[..]), self.revision() + 1);
        let kv = KeyValue {
            key: key.clone(),
            value,
            create_revision: old.map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            version: old.map_or(1, |kv| kv.version + 1),
            lease,
        };
        next.insert(key.to_vec(), kv);
        *changed = true;
    }

    fn revoke(&mut self, id: i64) {
        let mut next = self.present().clone();
        next.retain(|_, kv| kv.lease != id);
        if next.len() != self.present().len() {
            self.states.push(next);
        }
    }
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    // A small set of keys that are prefixes of each other and contain the bytes that the encoding escapes.
    vec(prop_oneof![Just(0u8), Just(1), Just(b'a'), Just(0xff)], 1..3)
}

fn range() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        key().prop_map(KeyRange::key),
        key().prop_map(KeyRange::prefix),
        (key(), key()).prop_map(|(start, end)| KeyRange { start: start.into(), end: Some(end.into()) }),
        Just(KeyRange::all()),
    ]
}

fn op() -> impl Strategy<Value = Op> {
    let lease = || prop_oneof![4 => Just(0i64), 1 => 1..3i64];
    let value = || vec(any::<u8>(), 0..4).prop_map(Bytes::from);
    let put = (key(), value(), lease()).prop_map(|(key, value, lease)| Op::Put { key: key.into(), value, lease });
    let update = (key(), proptest::option::of(value()), proptest::option::of(lease()))
        .prop_map(|(key, value, lease)| Op::Update { key: key.into(), value, lease });
    prop_oneof![6 => put, 1 => update, 3 => range().prop_map(|range| Op::DeleteRange { range })]
}

fn txn() -> impl Strategy<Value = Txn> {
    let flat = || {
        (vec(compare(), 0..2), vec(op(), 0..4), vec(op(), 0..3)).prop_map(|(compare, success, failure)| Txn {
            compare,
            success,
            failure,
        })
    };

    (flat(), proptest::option::weighted(0.2, (flat(), any::<bool>()))).prop_map(|(mut outer, inner)| {
        match inner {
            Some((inner, true)) => outer.success.insert(0, Op::Txn(inner)),
            Some((inner, false)) => outer.success.push(Op::Txn(inner)),
            None => {}
        }
        outer
    })
}

fn compare() -> impl Strategy<Value = Compare> {
    let relation =
        prop_oneof![Just(CompareOp::Equal), Just(CompareOp::NotEqual), Just(CompareOp::Greater), Just(CompareOp::Less)];
    (key(), relation, 0..12u64, 0..5u8, proptest::option::weighted(0.2, key())).prop_map(
        |(key, op, value, target, end)| {
            let key = key.into();
            let each = match target {
                0 => Compare::ModRevision { key, op, value },
                1 => Compare::CreateRevision { key, op, value },
                2 => Compare::Version { key, op, value },
                3 => Compare::Lease { key, op, value: value as i64 },
                _ => Compare::Value { key, op, value: vec![value as u8].into() },
            };
            match end {
                Some(end) => Compare::Range { end: end.into(), each: Box::new(each) },
                None => each,
            }
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => txn().prop_map(Step::Txn),
        2 => Just(Step::Grant),
        1 => (1..3i64).prop_map(Step::Revoke),
        2 => (0..6u64, 1..5usize).prop_map(|(back, batch_size)| Step::Compact(back, batch_size)),
        1 => Just(Step::Reopen),
    ]
}

fn apply(keyspace: &Keyspace, command: &Command) -> Outcome {
    let mut session = keyspace.session();
    let outcome = session.apply(command).unwrap();
    session.commit().unwrap();
    outcome
}

/// Compares a range with the model at every revision.
fn assert_same_history(keyspace: &Keyspace, model: &Model, range: &KeyRange) {
    assert_eq!(keyspace.revision(), model.revision());
    assert_eq!(keyspace.compacted_revision(), model.compacted);

    for revision in 1..=model.revision() {
        let request = RangeRequest { revision: Some(revision), ..RangeRequest::new(range.clone()) };
        let found = keyspace.range(&request);
        if revision < model.compacted {
            assert!(matches!(found, Err(StoreError::Compacted { .. })), "{found:?}");
            continue;
        }
        let keys = &model.states[usize::try_from(revision).unwrap()];
        let expected: Vec<_> = keys.values().filter(|kv| range.contains(&kv.key)).cloned().collect();
        let found = found.unwrap();
        assert_eq!(found.kvs, expected, "revision {revision}");
        assert_eq!(found.count, expected.len() as u64);
    }

    let future = RangeRequest { revision: Some(model.revision() + 1), ..RangeRequest::new(range.clone()) };
    assert!(matches!(keyspace.range(&future), Err(StoreError::FutureRevision { .. })));
}

/// Replays a watch from the oldest available revision and compares the state after each batch with the model.
fn assert_same_events(keyspace: &Keyspace, model: &Model) {
    let first = model.compacted.max(2);
    let mut revision = first - 1;
    let request = WatchRequest { range: KeyRange::all(), start_revision: Some(first) };
    let mut watch = keyspace.watch(request).unwrap();
    let mut keys = model.states[usize::try_from(revision).unwrap()].clone();
    while revision < model.revision() {
        let batch = watch.next().now_or_never().expect("replay does not block").unwrap().unwrap();
        assert_eq!(batch.revision, revision + 1);

        for event in batch.events.iter() {
            let has_history = batch.revision > model.compacted;
            assert_eq!(event.prev_kv.as_ref(), keys.get(&event.kv.key[..]).filter(|_| has_history), "prev_kv");
            match event.kind {
                EventKind::Put => keys.insert(event.kv.key.to_vec(), event.kv.clone()),
                EventKind::Delete => keys.remove(&event.kv.key[..]),
            };
        }

        revision = batch.revision;
        assert_eq!(keys, model.states[usize::try_from(revision).unwrap()], "after revision {revision}");
    }

    let progress = watch.next().now_or_never().expect("a progress notification follows").unwrap().unwrap();
    assert!(progress.events.is_empty() && progress.revision == model.revision());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, max_shrink_iters: 400, ..ProptestConfig::default() })]

    #[test]
    fn keyspace_matches_model(steps in vec(step(), 1..40), range in range()) {
        let (directory, mut keyspace) = open();
        let mut model = Model::new();
        let mut leases = BTreeMap::new();
        let mut granted = 0;
        for step in steps {
            match step {
                Step::Txn(txn) => match apply(&keyspace, &Command::Txn(txn.clone())) {
                    Outcome::Txn(response) => {
                        prop_assert_eq!(response.succeeded, model.txn(&txn));
                        prop_assert_eq!(response.revision, model.revision());
                    }
                    // A duplicate key or a missing lease. The checks below verify that nothing changed.
                    outcome => prop_assert!(matches!(outcome, Outcome::Rejected(_))),
                },
                Step::Grant => {
                    granted += 1;
                    let lease = Lease { id: granted, ttl_seconds: 1 };
                    let grant = Command::LeaseGrant { id: 0, ttl_seconds: 1 };
                    prop_assert_eq!(apply(&keyspace, &grant), Outcome::Granted(lease));
                    leases.insert(granted, lease);
                }
                Step::Revoke(id) => {
                    apply(&keyspace, &Command::LeaseRevoke { id });
                    if leases.remove(&id).is_some() {
                        model.revoke(id);
                    }
                }
                Step::Compact(back, batch_size) => {
                    let revision = model.revision().saturating_sub(back);
                    apply(&keyspace, &Command::Compact { revision });
                    model.compacted = model.compacted.max(revision);
                    keyspace.reclaim(batch_size).unwrap();
                }
                Step::Reopen => {
                    drop(keyspace);
                    keyspace = reopen(directory.path());
                }
            }

            prop_assert_eq!(keyspace.leases().unwrap(), leases.values().copied().collect::<Vec<_>>());
        }

        prop_assert!(keyspace.scrub(|_| true).unwrap().unwrap().is_ok());
        assert_same_history(&keyspace, &model, &range);
        assert_same_history(&keyspace, &model, &KeyRange::all());
        assert_same_events(&keyspace, &model);

        while keyspace.reclaim(2).unwrap() {}
        assert_same_history(&keyspace, &model, &KeyRange::all());
        assert_same_events(&keyspace, &model);
        prop_assert!(keyspace.scrub(|_| true).unwrap().unwrap().is_ok());

        // The incremental checksums equal freshly computed ones.
        let digest = keyspace.digest();
        keyspace.reset_checksums().unwrap();
        prop_assert_eq!(keyspace.digest(), digest);
    }
}
