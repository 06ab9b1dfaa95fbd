//! Turns write batches into one transaction: deduplication, the operations' semantics, quotas, expiry and garbage collection.
//!
//! A full store rejects every transaction that contains a put. Deletes then run without a session record, which is safe
//! as long as no key can be re-created between two attempts. They delete the usage record instead of updating it.
//!
//! Puts are rejected much earlier, once the disks have no space for them. Deletes then still get a session record.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use guest_data::{Replica, decode};
use keyvalue_proto::{Action, Failure, Operation, Outcome, Output, Reason, Reply, Request, Results, Session, Swap};
use prost::Message;
use storage::{KeyRange, Op, RangeRequest, StoreError};

use crate::{
    Limits, Service,
    expiry::{Expired, Sweeper},
    layout::{self, NamespaceRecord, SessionRecord, Usage, entry_size},
    rate_limit::KEY_COST,
};

/// Maximum session records per namespace. There is one live session per node that runs a guest of the namespace.
pub(crate) const SESSIONS_MAX: usize = 512;
/// Keys of a deleted namespace that are listed at once.
const GARBAGE_LIST_KEYS: usize = 4096;
/// Keys of a deleted namespace that one transaction deletes.
const GARBAGE_ROUND_KEYS: usize = 64;
/// Reading this many bytes of an old value costs as much as writing one.
const READ_BYTES_PER_COST: usize = 32;

/// A transaction, and the replies that are valid once it has committed.
pub(crate) struct Plan {
    pub operations: Vec<Op>,
    pub replies: Vec<Reply>,
    pub more_garbage: bool,
}

/// The state that the writer caches between transactions. It is invalid if a plan was not committed.
pub(crate) struct Planner {
    service: Arc<Service>,
    /// The namespaces that have data, by UID.
    namespaces: HashMap<String, Namespace>,
    /// Keys of a deleted namespace that are still to be deleted.
    garbage: Vec<Bytes>,
    sweeper: Sweeper,
}

#[derive(Clone, Default)]
struct Namespace {
    record: NamespaceRecord,
    usage: Usage,
}

/// The keyspace, overlaid with the changes of the transaction being planned.
struct Overlay<'a> {
    replica: &'a Replica,
    /// `None` deletes the key.
    changes: BTreeMap<Bytes, Option<Bytes>>,
}

impl Overlay<'_> {
    fn get(&self, key: &Bytes) -> Result<Option<Bytes>, StoreError> {
        self.changes.get(key).map_or_else(|| self.replica.get(key), |changed| Ok(changed.clone()))
    }

    fn put_record(&mut self, key: Bytes, record: &impl Message) {
        self.changes.insert(key, Some(record.encode_to_vec().into()));
    }
}

impl Planner {
    pub fn load(service: Arc<Service>) -> Result<Self, StoreError> {
        let replica = &service.replica;
        let prefix = layout::namespaces();
        let mut namespaces = HashMap::new();
        for kv in replica.range(&RangeRequest::new(KeyRange::prefix(prefix.clone())))? {
            let uid = String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned();
            let namespace = Namespace { record: decode(&kv.key, kv.value)?, usage: load_usage(replica, &uid)? };
            namespaces.insert(uid, namespace);
        }
        let sweeper = Sweeper::new(service.clock.clone());
        Ok(Self { service, namespaces, garbage: Vec::new(), sweeper })
    }

    /// Returns the usage of all namespaces, including deleted ones whose data still exists.
    pub fn total(&self) -> Usage {
        self.namespaces.values().fold(Usage::default(), |total, Namespace { usage, .. }| Usage {
            bytes: total.bytes + usage.bytes,
            keys: total.keys + usage.keys,
        })
    }

    /// Returns the time until a plan has expired entries to look for.
    pub fn sweep_delay(&self) -> Option<Duration> {
        self.sweeper.delay()
    }

    /// Plans `requests` in order. With `collect`, also deletes some data of deleted namespaces. That requires a sync of the namespaces
    /// since the previous plan. Without `has_space`, puts are rejected.
    pub fn plan(&mut self, requests: &[Request], collect: bool, has_space: bool) -> Result<Plan, StoreError> {
        let service = self.service.clone();
        let mut overlay = Overlay { replica: &service.replica, changes: BTreeMap::new() };
        // First, so that no request writes to a namespace that this transaction considers deleted.
        let more_garbage = collect && self.collect_garbage(&mut overlay)?;
        if let Some(expired) = self.sweeper.step(&service.replica)? {
            self.delete_expired(&mut overlay, expired);
        }
        let replies = requests.iter().map(|request| self.plan_batch(&mut overlay, request, has_space));
        let replies = replies.collect::<Result<_, _>>()?;

        let operations = overlay.changes.into_iter().map(|(key, value)| match value {
            Some(value) => service.replica.put(key, value),
            None => Op::DeleteRange { range: KeyRange::key(key) },
        });
        Ok(Plan { operations: operations.collect(), replies, more_garbage })
    }

    /// Takes one step towards deleting the data of a deleted namespace. Returns `false` if there is none.
    fn collect_garbage(&mut self, overlay: &mut Overlay<'_>) -> Result<bool, StoreError> {
        if self.garbage.is_empty() {
            let Some(uid) = self.find_deleted_namespace()? else { return Ok(false) };
            let found = overlay.replica.keys(KeyRange::prefix(layout::data(&uid)), GARBAGE_LIST_KEYS)?;
            self.garbage = found.kvs.into_iter().map(|kv| kv.key).collect();
            if self.garbage.is_empty() {
                self.garbage.push(layout::namespace(&uid));
                self.namespaces.remove(&uid);
                self.sweeper.remove(&uid);
            }
        }

        let remaining = self.garbage.len().saturating_sub(GARBAGE_ROUND_KEYS);
        overlay.changes.extend(self.garbage.drain(remaining..).map(|key| (key, None)));
        Ok(true)
    }

    /// This must precede the requests, because the entries were read from the replica.
    fn delete_expired(&mut self, overlay: &mut Overlay<'_>, Expired { uid, entries }: Expired) {
        let store_full = self.service.replica.is_full();
        let Some(Namespace { usage, .. }) = self.namespaces.get_mut(&uid).filter(|_| !entries.is_empty()) else {
            return;
        };

        for (key, value) in entries {
            usage.bytes = usage.bytes.saturating_sub(entry_size(&key, &value));
            usage.keys = usage.keys.saturating_sub(1);
            overlay.changes.insert(key, None);
        }
        overlay.changes.insert(layout::usage(&uid), (!store_full).then(|| usage.encode_to_vec().into()));
    }

    /// Schedules the sweeps that a batch calls for. Any namespace's expired entries may be the cause of a rejection.
    fn schedule_sweeps(&mut self, request: &Request, outcomes: &[Outcome]) {
        for operation in &request.operations {
            if let Some(Action::Set(value) | Action::Swap(Swap { value, .. })) = &operation.action {
                self.sweeper.observe(&request.namespace_uid, value);
            }
        }

        let quotas = [Reason::KeyQuota, Reason::ByteQuota, Reason::TotalQuota, Reason::StoreFull];
        if outcomes.iter().filter_map(failure_reason).any(|reason| quotas.contains(&reason)) {
            for uid in self.namespaces.keys() {
                self.sweeper.sweep_once(uid);
            }
        }
    }

    fn find_deleted_namespace(&self) -> Result<Option<String>, StoreError> {
        for (uid, namespace) in &self.namespaces {
            if self.service.namespaces.is_deleted(&namespace.record.name, uid)? {
                return Ok(Some(uid.clone()));
            }
        }
        Ok(None)
    }

    fn plan_batch(
        &mut self,
        overlay: &mut Overlay<'_>,
        request: &Request,
        has_space: bool,
    ) -> Result<Reply, StoreError> {
        let uid = &request.namespace_uid;
        if self.service.namespaces.is_deleted(&request.namespace, uid)? {
            return Ok(namespace_deleted(request));
        }

        let before = self.namespaces.get(uid).cloned().unwrap_or_default();
        let Some(session) = request.session else { return Ok(self.new_session()) };
        let session_key = layout::session(uid, session.id);
        let latest =
            overlay.get(&session_key)?.map(|value| decode::<SessionRecord>(&session_key, value)).transpose()?;
        match &latest {
            Some(latest) if latest.sequence == session.sequence => return Ok(results(latest.outcomes.clone())),
            Some(latest) if latest.sequence > session.sequence => {
                return Ok(Reply::Invalid("a later batch of the session has been applied".to_owned()));
            }
            None if before.record.evicted_revision > session.since => return Ok(self.new_session()),
            _ => {}
        }
        if let Some(throttled) = self.service.write_limiter.throttle(&request.namespace) {
            return Ok(throttled);
        }

        let store_full = self.service.replica.is_full();
        let mut batch = Batch {
            overlay,
            uid,
            limits: &self.service.limits,
            rejects_puts: store_full || !has_space,
            other_bytes: self.total().bytes - before.usage.bytes,
            usage: before.usage,
            cost: 0,
        };
        let outcomes = request.operations.iter().map(|operation| batch.apply(operation).map(Outcome::from));
        let record = SessionRecord { sequence: session.sequence, outcomes: outcomes.collect::<Result<_, _>>()? };
        let Batch { usage, cost, .. } = batch;
        self.service.write_limiter.charge(&request.namespace, cost + KEY_COST + record.encoded_len() as u64);
        self.schedule_sweeps(request, &record.outcomes);

        // A guest that keeps retrying must not fill the disk with the records of batches that had no effect.
        if store_full || record.outcomes.iter().all(|outcome| failure_reason(outcome) == Some(Reason::StoreFull)) {
            if let Some(namespace) = self.namespaces.get_mut(uid).filter(|namespace| namespace.usage != usage) {
                namespace.usage = usage;
                overlay.changes.insert(layout::usage(uid), None);
            }
            return Ok(results(record.outcomes));
        }

        let evicted = if latest.is_none() { evict_sessions(overlay, uid)? } else { None };
        let evicted = evicted.map_or(0, |revision| self.service.revision_offset + revision);
        let evicted_revision = evicted.max(before.record.evicted_revision);
        let after = Namespace { record: NamespaceRecord { name: request.namespace.clone(), evicted_revision }, usage };
        if after.record != before.record {
            overlay.put_record(layout::namespace(uid), &after.record);
        }
        if after.usage != before.usage {
            overlay.put_record(layout::usage(uid), &after.usage);
        }
        overlay.put_record(session_key, &record);
        self.namespaces.insert(uid.clone(), after);
        Ok(results(record.outcomes))
    }

    fn new_session(&self) -> Reply {
        let mut id = [0; 8];
        self.service.entropy.fill(&mut id);
        let since = self.service.revision();
        Reply::NewSession(Session { id: u64::from_be_bytes(id), sequence: 1, since })
    }
}

/// The state of the batch being planned.
struct Batch<'a, 'b> {
    overlay: &'a mut Overlay<'b>,
    uid: &'a str,
    limits: &'a Limits,
    rejects_puts: bool,
    /// The usage of all other namespaces.
    other_bytes: u64,
    usage: Usage,
    /// The charge for the rate limit so far.
    cost: u64,
}

impl Batch<'_, '_> {
    fn apply(&mut self, operation: &Operation) -> Result<Output, StoreError> {
        let key = layout::entry(self.uid, &operation.bucket, &operation.key);
        let old = self.overlay.get(&key)?;
        // Changes of the same key within a transaction are stored as one.
        if !self.overlay.changes.contains_key(&key) {
            self.cost += KEY_COST + (key.len() + old.as_ref().map_or(0, Bytes::len) / READ_BYTES_PER_COST) as u64;
        }

        let (new, output) = match &operation.action {
            Some(Action::Set(value)) => (Some(value.clone()), Output::Empty(())),
            Some(Action::Delete(())) => (None, Output::Empty(())),
            Some(Action::Swap(Swap { expected, .. })) if *expected != old => return Ok(Output::Boolean(false)),
            // A change in this transaction has no revision yet.
            Some(Action::Swap(Swap { revision: Some(expected), .. }))
                if self.overlay.changes.contains_key(&key)
                    || crate::read::revision(self.overlay.replica, key.clone())? != Some(*expected) =>
            {
                return Ok(Output::Boolean(false));
            }
            Some(Action::Swap(Swap { value, .. })) => (Some(value.clone()), Output::Boolean(true)),
            Some(Action::Increment(delta)) => match increment(old.as_deref(), *delta) {
                Ok(sum) => (Some(sum.to_string().into()), Output::Number(sum)),
                Err(reason) => return Ok(failed(reason, 0)),
            },
            _ => return Err(StoreError::Invalid("the operation is not a write".to_owned())),
        };

        let size = |value: &Option<Bytes>| value.as_ref().map_or(0, |value| entry_size(&key, value));
        let usage = Usage {
            bytes: self.usage.bytes.saturating_sub(size(&old)) + size(&new),
            keys: self.usage.keys.saturating_sub(old.is_some().into()) + u64::from(new.is_some()),
        };
        if let Some(value) = &new {
            if let Some(rejection) = self.check_quotas(usage) {
                return Ok(rejection);
            }
            self.cost += value.len() as u64;
        }

        self.usage = usage;
        self.overlay.changes.insert(key, new);
        Ok(output)
    }

    /// Checks a put that results in `usage`. A quota that has been lowered below the usage only rejects growth.
    fn check_quotas(&self, usage: Usage) -> Option<Output> {
        let limits = self.limits;
        let grows = usage.bytes > self.usage.bytes;
        if self.rejects_puts {
            Some(failed(Reason::StoreFull, 0))
        } else if usage.keys > self.usage.keys && exceeds(usage.keys, limits.namespace_keys) {
            Some(failed(Reason::KeyQuota, limits.namespace_keys))
        } else if grows && exceeds(usage.bytes, limits.namespace_bytes) {
            Some(failed(Reason::ByteQuota, limits.namespace_bytes))
        } else if grows && exceeds(self.other_bytes + usage.bytes, limits.total_bytes) {
            Some(failed(Reason::TotalQuota, limits.total_bytes))
        } else {
            None
        }
    }
}

/// Adds `delta` to a counter in canonical decimal.
fn increment(value: Option<&[u8]>, delta: i64) -> Result<i64, Reason> {
    let Some(value) = value else { return Ok(delta) };
    let parsed = str::from_utf8(value).ok().and_then(|text| text.parse::<i64>().ok());
    let current = parsed.filter(|number| number.to_string().as_bytes() == value).ok_or(Reason::NotACounter)?;
    current.checked_add(delta).ok_or(Reason::Overflow)
}

/// Evicts the least recently written sessions to make space for a new one. Returns their highest revision.
fn evict_sessions(overlay: &mut Overlay<'_>, uid: &str) -> Result<Option<u64>, StoreError> {
    let prefix = layout::sessions(uid);
    let mut unchanged = overlay.replica.keys(KeyRange::prefix(prefix.clone()), 0)?.kvs;
    unchanged.retain(|kv| !overlay.changes.contains_key(&kv.key));
    let written = overlay.changes.iter().filter(|(key, value)| value.is_some() && key.starts_with(prefix.as_bytes()));
    let excess = (unchanged.len() + written.count() + 1).saturating_sub(SESSIONS_MAX);

    unchanged.sort_by_key(|kv| kv.mod_revision);
    unchanged.truncate(excess);
    let revision = unchanged.last().map(|kv| kv.mod_revision);
    overlay.changes.extend(unchanged.into_iter().map(|kv| (kv.key, None)));
    Ok(revision)
}

fn load_usage(replica: &Replica, uid: &str) -> Result<Usage, StoreError> {
    let key = layout::usage(uid);
    if let Some(record) = replica.get(&key)? {
        return decode(&key, record);
    }

    let mut usage = Usage::default();
    for kv in replica.keys(KeyRange::prefix(layout::entries(uid)), 0)?.kvs {
        usage.bytes += entry_size(&kv.key, &replica.get(&kv.key)?.unwrap_or_default());
        usage.keys += 1;
    }
    Ok(usage)
}

fn exceeds(value: u64, limit: u64) -> bool {
    limit > 0 && value > limit
}

fn failed(reason: Reason, limit: u64) -> Output {
    Output::Failed(Failure { reason: reason.into(), limit, message: String::new() })
}

fn failure_reason(outcome: &Outcome) -> Option<Reason> {
    match &outcome.output {
        Some(Output::Failed(failure)) => Some(failure.reason()),
        _ => None,
    }
}

fn results(outcomes: Vec<Outcome>) -> Reply {
    Reply::Results(Results { outcomes, revision: 0 })
}

pub(crate) fn namespace_deleted(request: &Request) -> Reply {
    Reply::Forbidden(format!("namespace {:?} has been deleted", request.namespace))
}
