//! Write sessions, which apply commands and commit them as one atomic batch.
//!
//! A session reads a snapshot of the database, overlaid with its own changes. Several commands can therefore share a
//! batch, each seeing the effects of the previous ones. Nothing is visible to others before [`Session::commit`].

use std::{collections::BTreeMap, sync::atomic::Ordering};

use bytes::Bytes;
use parking_lot::MutexGuard;
use rocksdb::WriteBatch;

use super::{
    Digest, Keyspace,
    checksums::Checksums,
    filter::BloomFilter,
    layout::{self, Change, Position, Version, state},
    leases::LeaseChanges,
    view::View,
};
use crate::{
    Alarm, Alarms, Command, Compare, Event, EventKind, KeyRange, KeyValue, Lease, Op, OpResponse, Outcome,
    RangeRequest, RangeResponse, Rejection, StoreError, Txn, TxnResponse, WatchBatch,
};

/// An exclusive write session. Dropping it discards its changes.
pub struct Session<'a> {
    keyspace: &'a Keyspace,
    view: View<'a>,
    batch: WriteBatch,
    revision: u64,
    compacted: u64,
    /// The latest version of each key that this session read or wrote; `None` if the key does not exist.
    present: BTreeMap<Bytes, Option<KeyValue>>,
    leases: LeaseChanges,
    changed: Vec<WatchBatch>,
    alarms: Alarms,
    checksums: Checksums,
    /// The write lock, which also guards the Bloom filter.
    filter: MutexGuard<'a, BloomFilter>,
}

/// The branch taken by a transaction and each nested transaction, in depth-first order.
#[derive(Default)]
pub(super) struct Branches(Vec<bool>);

impl Branches {
    /// Evaluates all comparisons against the state before the transaction, and records the branches taken.
    pub(super) fn evaluate(
        &mut self,
        txn: &Txn,
        holds: &mut impl FnMut(&Compare) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded &= holds(compare)?;
        }

        self.0.push(succeeded);
        for op in txn.branch(succeeded) {
            if let Op::Txn(inner) = op {
                self.evaluate(inner, holds)?;
            }
        }
        Ok(())
    }

    pub(super) fn walk(&self) -> BranchCursor<'_> {
        BranchCursor(self.0.iter())
    }
}

/// A cursor over [`Branches`].
pub(super) struct BranchCursor<'a>(std::slice::Iter<'a, bool>);

impl BranchCursor<'_> {
    pub(super) fn next(&mut self) -> bool {
        *self.0.next().expect("transactions run in the order in which they were evaluated")
    }
}

/// The changes of one transaction, which all share a revision.
struct Changes {
    revision: u64,
    events: Vec<Event>,
}

impl<'a> Session<'a> {
    pub(super) fn new(keyspace: &'a Keyspace) -> Self {
        let filter = keyspace.inner.write_lock.lock();
        Self {
            keyspace,
            view: View::new(keyspace),
            batch: WriteBatch::default(),
            revision: keyspace.revision(),
            compacted: keyspace.compacted_revision(),
            present: BTreeMap::new(),
            leases: LeaseChanges::default(),
            changed: Vec::new(),
            alarms: keyspace.replicated_alarms(),
            checksums: *keyspace.inner.checksums.lock(),
            filter,
        }
    }

    /// Returns the revision that the keyspace will have after the commit.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the digest that the keyspace will have after the commit.
    pub fn digest(&self) -> Digest {
        Digest::new(self.revision, self.compacted, &self.checksums, &self.alarms)
    }

    /// Returns the session's write batch, so that the caller can add records that must commit atomically with it.
    pub fn batch(&mut self) -> &mut WriteBatch {
        &mut self.batch
    }

    /// Applies a command deterministically: the same commands produce the same outcomes and state on every member.
    ///
    /// # Errors
    /// Fails only on an I/O error. An invalid command yields [`Outcome::Rejected`].
    pub fn apply(&mut self, command: &Command) -> Result<Outcome, StoreError> {
        if let Err(rejection) = command.check() {
            return Ok(Outcome::Rejected(rejection));
        }
        if let Some(rejection) = crate::alarm::rejection(&self.alarms, command) {
            return Ok(Outcome::Rejected(rejection));
        }

        let outcome = match command {
            Command::Txn(txn) => self.txn(txn)?.map(Outcome::Txn),
            Command::Compact { revision } => self.compact(*revision),
            Command::LeaseGrant { id, ttl_seconds } => self.grant(*id, *ttl_seconds)?,
            Command::LeaseRevoke { id } => self.revoke(*id)?,
            Command::Alarm { alarm, raised } => self.alarm(*alarm, *raised),
            Command::SkipRevisions { count } => self.skip_revisions(*count),
        };
        Ok(outcome.unwrap_or_else(Outcome::Rejected))
    }

    /// Advances to `revision` unless the keyspace is already past it, and compacts all history.
    pub fn skip_to(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
        self.compacted = self.revision;
    }

    /// Writes all changes atomically, then publishes them to readers and watches.
    ///
    /// # Errors
    /// Fails on an I/O error. The keyspace is then unchanged.
    pub fn commit(self) -> Result<(), StoreError> {
        self.write(false)
    }

    /// Like [`Session::commit`], but also syncs the WAL.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn commit_synced(self) -> Result<(), StoreError> {
        self.write(true)
    }

    fn write(mut self, sync: bool) -> Result<(), StoreError> {
        let inner = &self.keyspace.inner;
        let database = &inner.database;
        let families = self.view.families();
        let family = database.family(families.state);
        let previous_revision = self.keyspace.revision();
        if self.revision > previous_revision {
            self.batch.put_cf(family, state::REVISION, self.revision.to_be_bytes());
        }

        let compacts = self.compacted > self.keyspace.compacted_revision();
        if compacts {
            self.batch.put_cf(family, state::COMPACTED, self.compacted.to_be_bytes());
        }

        self.leases.write(database, families, &mut self.batch);
        if self.checksums != *inner.checksums.lock() {
            self.batch.put_cf(family, state::CHECKSUMS, self.checksums.encode());
        }

        let alarms_changed = self.alarms != *inner.alarms.borrow();
        if alarms_changed {
            self.batch.put_cf(family, state::ALARMS, crate::alarm::encode(&self.alarms));
        }

        if sync {
            database.write_synced(self.batch)?
        } else {
            database.write(self.batch)?
        }

        inner.revision.store(self.revision, Ordering::Release);
        *inner.checksums.lock() = self.checksums;
        self.keyspace.publish_size();
        if alarms_changed {
            inner.alarms.send_replace(self.alarms);
        }
        if compacts {
            inner.compacted.send_replace(self.compacted);
        }

        if self.revision - previous_revision == self.changed.len() as u64 {
            inner.hub.publish(&self.changed);
        } else {
            // Revisions were skipped. The watches replay, and find that their position is compacted.
            inner.hub.reset(self.revision);
        }
        Ok(())
    }

    fn done(&self) -> Result<Outcome, Rejection> {
        Ok(Outcome::Done { revision: self.revision })
    }

    fn compact(&mut self, revision: u64) -> Result<Outcome, Rejection> {
        if revision > self.revision {
            return Err(Rejection::FutureRevision { requested: revision, current: self.revision });
        }
        if revision <= self.compacted {
            return Err(Rejection::Compacted { requested: revision, compacted: self.compacted });
        }
        self.compacted = revision;
        self.done()
    }

    fn skip_revisions(&mut self, count: u32) -> Result<Outcome, Rejection> {
        self.skip_to(self.revision + u64::from(count));
        self.done()
    }

    fn grant(&mut self, id: i64, ttl_seconds: u64) -> Result<Result<Outcome, Rejection>, StoreError> {
        let lease = match id {
            0 => self.leases.grant(&self.view, ttl_seconds)?,
            _ if self.leases.get(&self.view, id)?.is_some() => return Ok(Err(Rejection::LeaseExists(id))),
            _ => self.leases.insert(Lease { id, ttl_seconds }),
        };
        self.checksums.grant(&lease);
        Ok(Ok(Outcome::Granted(lease)))
    }

    fn revoke(&mut self, id: i64) -> Result<Result<Outcome, Rejection>, StoreError> {
        let Some(lease) = self.leases.get(&self.view, id)? else { return Ok(Err(Rejection::LeaseNotFound(id))) };
        let mut changes = self.begin();
        for key in self.leases.keys(&self.view, id)? {
            if let Some(previous) = self.get(&key)? {
                self.delete(&mut changes, previous);
            }
        }
        self.leases.revoke(id);
        self.checksums.revoke(&lease);
        self.end(changes);
        Ok(self.done())
    }

    fn alarm(&mut self, alarm: Alarm, raised: bool) -> Result<Outcome, Rejection> {
        if raised {
            self.alarms.insert(alarm);
        } else {
            self.alarms.remove(&alarm);
        }
        self.done()
    }

    fn txn(&mut self, txn: &Txn) -> Result<Result<TxnResponse, Rejection>, StoreError> {
        let mut branches = Branches::default();
        branches.evaluate(txn, &mut |compare| match compare.range() {
            None => Ok(compare.holds(self.get(compare.key())?.as_ref())),
            Some(range) => Ok(compare.holds_for_all(&self.get_range(&range)?)),
        })?;

        // Run all checks before the first change, so that a rejected transaction has no effect. As in etcd, writes are
        // checked before reads.
        for check in [Self::check_write, Self::check_read] {
            if let Some(rejection) = self.check_ops(txn, &mut branches.walk(), check)? {
                return Ok(Err(rejection));
            }
        }

        let mut changes = self.begin();
        let mut response = self.run(txn, &mut branches.walk(), &mut changes)?;
        self.end(changes);
        response.set_revision(self.revision);
        Ok(Ok(response))
    }

    /// Runs `check` on each operation of the branches taken, and returns the first rejection.
    fn check_ops(
        &mut self,
        txn: &Txn,
        branches: &mut BranchCursor<'_>,
        check: fn(&mut Self, &Op) -> Result<Option<Rejection>, StoreError>,
    ) -> Result<Option<Rejection>, StoreError> {
        for op in txn.branch(branches.next()) {
            let rejection = match op {
                Op::Txn(inner) => self.check_ops(inner, branches, check)?,
                op => check(self, op)?,
            };
            if rejection.is_some() {
                return Ok(rejection);
            }
        }
        Ok(None)
    }

    fn check_write(&mut self, op: &Op) -> Result<Option<Rejection>, StoreError> {
        match op {
            Op::Put { lease, .. } => self.check_lease(*lease),
            Op::Update { key, .. } if self.get(key)?.is_none() => {
                Ok(Some(Rejection::KeyNotFound(String::from_utf8_lossy(key).into_owned())))
            }
            Op::Update { lease, .. } => self.check_lease(lease.unwrap_or(0)),
            Op::DeleteRange { .. } | Op::Range(_) | Op::Txn(_) => Ok(None),
        }
    }

    fn check_read(&mut self, op: &Op) -> Result<Option<Rejection>, StoreError> {
        Ok(match op {
            Op::Range(RangeRequest { revision: Some(requested), .. }) => self.check_revision(*requested),
            _ => None,
        })
    }

    fn check_lease(&self, id: i64) -> Result<Option<Rejection>, StoreError> {
        let missing = id != 0 && self.leases.get(&self.view, id)?.is_none();
        Ok(missing.then_some(Rejection::LeaseNotFound(id)))
    }

    fn check_revision(&self, requested: u64) -> Option<Rejection> {
        if requested > self.revision {
            Some(Rejection::FutureRevision { requested, current: self.revision })
        } else {
            (requested < self.compacted).then_some(Rejection::Compacted { requested, compacted: self.compacted })
        }
    }

    /// Executes the branches that `evaluate` selected.
    fn run(
        &mut self,
        txn: &Txn,
        branches: &mut BranchCursor<'_>,
        changes: &mut Changes,
    ) -> Result<TxnResponse, StoreError> {
        let succeeded = branches.next();
        let ops = txn.branch(succeeded);
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            responses.push(match op {
                Op::Put { key, value, lease } => {
                    let prev_kv = self.get(key)?;
                    self.put(changes, key, value, *lease, prev_kv.clone());
                    OpResponse::Put { prev_kv }
                }
                Op::Update { key, value, lease } => {
                    let prev_kv = self.get(key)?;
                    let (old_value, old_lease) =
                        prev_kv.as_ref().map_or_else(Default::default, |kv| (kv.value.clone(), kv.lease));
                    let value = value.as_ref().unwrap_or(&old_value);
                    self.put(changes, key, value, lease.unwrap_or(old_lease), prev_kv.clone());
                    OpResponse::Put { prev_kv }
                }
                Op::DeleteRange { range } => {
                    let prev_kvs = self.get_range(range)?;
                    for previous in &prev_kvs {
                        self.delete(changes, previous.clone());
                    }
                    OpResponse::DeleteRange { prev_kvs }
                }
                Op::Range(request) => OpResponse::Range(self.range(request, changes)?),
                Op::Txn(inner) => OpResponse::Txn(self.run(inner, branches, changes)?),
            });
        }

        Ok(TxnResponse { succeeded, revision: 0, responses })
    }

    /// Returns the latest version of a key. The result is cached, since a transaction usually writes the key it
    /// compared.
    fn get(&mut self, key: &Bytes) -> Result<Option<KeyValue>, StoreError> {
        if let Some(present) = self.present.get(key) {
            return Ok(present.clone());
        }
        let found = if self.filter.may_contain(key) { self.view.get(key, u64::MAX)? } else { None };
        self.present.insert(key.clone(), found.clone());
        Ok(found)
    }

    /// Returns the latest versions of the keys in a range, in order.
    fn get_range(&mut self, range: &KeyRange) -> Result<Vec<KeyValue>, StoreError> {
        if range.end.is_none() {
            return Ok(self.get(&range.start)?.into_iter().collect());
        }

        let before = self.view.range(&RangeRequest::new(range.clone()), u64::MAX)?;
        let mut kvs: BTreeMap<Bytes, KeyValue> = before.kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        for (key, present) in &self.present {
            if range.contains(key) {
                match present {
                    Some(kv) => kvs.insert(key.clone(), kv.clone()),
                    None => kvs.remove(key),
                };
            }
        }
        Ok(kvs.into_values().collect())
    }

    /// Reads a range at a past `revision`, which this session may have created.
    fn get_range_at(&self, range: &KeyRange, revision: u64) -> Result<Vec<KeyValue>, StoreError> {
        let before = self.view.range(&RangeRequest::new(range.clone()), revision)?;
        let mut kvs: BTreeMap<Bytes, KeyValue> = before.kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        let pending_events =
            self.changed.iter().filter(|batch| batch.revision <= revision).flat_map(|batch| &*batch.events);
        for event in pending_events.filter(|event| range.contains(&event.kv.key)) {
            match event.kind {
                EventKind::Put => kvs.insert(event.kv.key.clone(), event.kv.clone()),
                EventKind::Delete => kvs.remove(&event.kv.key),
            };
        }
        Ok(kvs.into_values().collect())
    }

    fn range(&mut self, request: &RangeRequest, changes: &Changes) -> Result<RangeResponse, StoreError> {
        let present = if changes.events.is_empty() { self.revision } else { changes.revision };
        let revision = request.revision.unwrap_or(present);
        let mut pending_events = self.changed.iter().flat_map(|batch| &*batch.events).chain(&changes.events);
        if !pending_events.any(|event| request.range.contains(&event.kv.key)) {
            // The session has not touched this range, so read it from disk, which honours the limit.
            let found = self.view.range(request, request.revision.unwrap_or(u64::MAX))?;
            return Ok(RangeResponse { revision, ..found });
        }

        let mut kvs = match request.revision {
            None => self.get_range(&request.range)?,
            Some(revision) => self.get_range_at(&request.range, revision)?,
        };
        let count = kvs.len() as u64;
        if request.count_only {
            kvs.clear();
        } else if request.limit > 0 {
            kvs.truncate(request.limit);
        }

        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        let more = !request.count_only && count > kvs.len() as u64;
        Ok(RangeResponse { revision, kvs, more, count })
    }

    fn begin(&self) -> Changes {
        Changes { revision: self.revision + 1, events: Vec::new() }
    }

    fn end(&mut self, changes: Changes) {
        if !changes.events.is_empty() {
            self.revision = changes.revision;
            self.changed.push(WatchBatch { revision: changes.revision, events: changes.events.into() });
        }
    }

    fn put(&mut self, changes: &mut Changes, key: &Bytes, value: &Bytes, lease: i64, prev_kv: Option<KeyValue>) {
        let kv = KeyValue {
            key: key.clone(),
            value: value.clone(),
            create_revision: prev_kv.as_ref().map_or(changes.revision, |previous| previous.create_revision),
            mod_revision: changes.revision,
            version: prev_kv.as_ref().map_or(0, |previous| previous.version) + 1,
            lease,
        };
        self.record(changes, Event { kind: EventKind::Put, kv, prev_kv });
    }

    fn delete(&mut self, changes: &mut Changes, previous: KeyValue) {
        let kv = KeyValue {
            key: previous.key.clone(),
            value: Bytes::new(),
            create_revision: 0,
            mod_revision: changes.revision,
            version: 0,
            lease: 0,
        };
        self.record(changes, Event { kind: EventKind::Delete, kv, prev_kv: Some(previous) });
    }

    fn record(&mut self, changes: &mut Changes, event: Event) {
        let database = self.view.database();
        let families = self.view.families();
        let deleted = event.kind == EventKind::Delete;

        // The operations of a transaction are limited to far fewer than `u32::MAX`, and its deletions to the existing
        // keys.
        let number = u32::try_from(changes.events.len()).unwrap_or(u32::MAX);
        let position = Position { revision: changes.revision, number };
        let version = Version::new(&event.kv, number, deleted);
        let encoded = Change::encode(&event.kv, deleted);
        self.checksums.change(&event.kv, deleted, &encoded, event.prev_kv.as_ref());
        self.batch.put_cf(database.family(families.revisions), position.key(), encoded);

        let index_key = layout::version_key(&event.kv.key, changes.revision);
        self.batch.put_cf(database.family(families.index), index_key, version.encode());
        if let Some(previous) = &event.prev_kv {
            self.leases.detach(previous.lease, &previous.key);
        }

        self.leases.attach(event.kv.lease, &event.kv.key);
        self.filter.add(&event.kv.key);
        self.present.insert(event.kv.key.clone(), (!deleted).then(|| event.kv.clone()));
        changes.events.push(event);
    }
}
