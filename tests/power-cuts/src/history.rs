//! The checker: tracks requests and acknowledgements, and verifies the store's state after each recovery.

use std::collections::{BTreeMap, BTreeSet};

use crate::protocol::{KeyState, Message, Op, digest, value, writer_of_key, writer_of_lease};

/// A model of the states that the store may recover to after a crash.
#[derive(Debug)]
pub struct History {
    /// The state that must be present, because it was acknowledged or seen after a recovery.
    confirmed: State,
    /// Requests with an indeterminate outcome, at most one per writer.
    pending: BTreeMap<u64, PendingRequest>,
    /// The number of acknowledged or recovered changes that consumed a revision.
    changes: u64,
    /// The highest revision that was acknowledged or recovered.
    highest: u64,
    used_revisions: BTreeSet<u64>,
    compacted: u64,
    /// The keys that each revision changed.
    past: BTreeMap<u64, Vec<(String, Option<KeyState>)>>,
    /// Keys deleted at an unknown revision, each with the revision from which its state is known again.
    uncertain: BTreeMap<String, u64>,
    /// The state that the current process has reported so far.
    recovered: Option<RecoveredState>,
    acknowledged: u64,
    /// Set if there is a lazy writer.
    lazy: Option<LazyKey>,
}

/// The revisions of the key with lazy durability.
#[derive(Debug, Clone, Copy, Default)]
struct LazyKey {
    acknowledged: u64,
    /// The last write that must survive, because a later synced write was acknowledged.
    durable: u64,
}

/// The keys and leases of a store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct State {
    keys: BTreeMap<String, KeyState>,
    leases: BTreeSet<i64>,
}

#[derive(Debug, Clone)]
struct PendingRequest {
    op: Op,
    /// The highest revision acknowledged before the request was sent.
    after: u64,
    /// The last lazy write acknowledged before the request was sent.
    after_lazy: u64,
}

/// The state that a process reported after opening the store.
#[derive(Debug, Default)]
struct RecoveredState {
    revision: u64,
    compacted: u64,
    state: State,
    past_read: Option<(u64, Vec<KeyState>)>,
    lazy_key: u64,
}

impl History {
    /// Creates the model of an empty store.
    pub fn new(has_lazy_writer: bool) -> Self {
        Self {
            confirmed: State::default(),
            pending: BTreeMap::new(),
            changes: 0,
            // The revision of an empty store.
            highest: 1,
            used_revisions: BTreeSet::new(),
            compacted: 0,
            past: BTreeMap::new(),
            uncertain: BTreeMap::new(),
            recovered: None,
            acknowledged: 0,
            lazy: has_lazy_writer.then(LazyKey::default),
        }
    }
}

impl State {
    fn for_writer(&self, writer: u64) -> Self {
        let is_own = |(key, _): &(&String, &KeyState)| writer_of_key(key) == Some(writer);
        Self {
            keys: self.keys.iter().filter(is_own).map(|(key, entry)| (key.clone(), entry.clone())).collect(),
            leases: self.leases.iter().copied().filter(|id| writer_of_lease(*id) == Some(writer)).collect(),
        }
    }

    /// Applies `op` and returns the changed keys with their new state.
    fn apply(&mut self, op: &Op, revision: u64) -> Vec<(String, Option<KeyState>)> {
        let mut changed = Vec::new();
        match op {
            Op::Put { keys, stamp, size, lease } => {
                for key in keys {
                    let version = self.keys.get(key).map_or(0, |entry| entry.version) + 1;
                    let digest = digest(&value(key, *stamp, *size));
                    let entry = KeyState { key: key.clone(), digest, lease: *lease, revision, version };
                    self.keys.insert(key.clone(), entry.clone());
                    changed.push((key.clone(), Some(entry)));
                }
            }
            Op::Delete { key } => {
                self.keys.remove(key);
                changed.push((key.clone(), None));
            }
            Op::Grant { id } => {
                self.leases.insert(*id);
            }
            Op::Revoke { id } => {
                self.leases.remove(id);
                let removed: Vec<_> = self.keys.extract_if(.., |_, entry| entry.lease == *id).collect();
                changed.extend(removed.into_iter().map(|(key, _)| (key, None)));
            }
            Op::Compact { .. } => {}
        }

        changed
    }

    /// Describes the first difference from `other`, which is the expected state.
    fn difference(&self, other: &Self) -> String {
        let keys: BTreeSet<_> = self.keys.keys().chain(other.keys.keys()).collect();
        let key = keys.into_iter().find(|key| self.keys.get(*key) != other.keys.get(*key));
        match key {
            Some(key) => format!("{key} is {:?}, expected {:?}", self.keys.get(key), other.keys.get(key)),
            None => format!("the leases are {:?}, expected {:?}", self.leases, other.leases),
        }
    }
}

/// A description of a crash-consistency violation.
pub type Violation = String;

impl History {
    /// The number of acknowledged operations.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Begins a new process start, discarding any incomplete report of the previous one.
    pub fn start(&mut self) {
        self.recovered = None;
    }

    /// Updates the model with a message from the writer process.
    ///
    /// # Errors
    /// Fails if the message reveals a violation.
    pub fn observe(&mut self, message: Message) -> Result<(), Violation> {
        match message {
            Message::Opened { revision, compacted, committed, applied } => {
                self.recovered = Some(RecoveredState { revision, compacted, ..RecoveredState::default() });
                if applied > committed {
                    return Err(format!("entry {applied} is applied, but only {committed} is committed"));
                }
            }
            Message::Key(entry) => {
                let start = self.recovered.as_mut().ok_or("key reported before the store was open")?;
                start.state.keys.insert(entry.key.clone(), entry);
            }
            Message::Lease(id) => {
                self.recovered.as_mut().ok_or("lease reported before the store was open")?.state.leases.insert(id);
            }
            Message::PastKeys { revision, keys } => {
                self.recovered.as_mut().ok_or("past keys reported before the store was open")?.past_read =
                    Some((revision, keys));
            }
            Message::Ready => {
                let start = self.recovered.take().ok_or("ready reported before the store was open")?;
                self.compare(start)?;
            }
            Message::Request { writer, op } => {
                let after_lazy = self.lazy.map_or(0, |lazy| lazy.acknowledged);
                self.pending.insert(writer, PendingRequest { op, after: self.highest, after_lazy });
            }
            Message::Acknowledged { writer, revision } => self.acknowledge(writer, revision)?,
            Message::LazyKey(revision) => {
                self.recovered.as_mut().ok_or("lazy key reported before the store was open")?.lazy_key = revision;
            }
            Message::LazyAcknowledged(revision) => self.acknowledge_lazy(revision)?,
            Message::Failed { .. } | Message::Closed => {}
        }

        Ok(())
    }

    fn acknowledge_lazy(&mut self, revision: u64) -> Result<(), Violation> {
        let lazy = self.lazy.as_mut().ok_or("lazy write without a lazy writer")?;
        if revision <= lazy.acknowledged || !self.used_revisions.insert(revision) {
            return Err(format!("a lazy write got revision {revision}, which is already in use or too old"));
        }
        lazy.acknowledged = revision;
        self.highest = self.highest.max(revision);
        self.changes += 1;
        Ok(())
    }

    /// Checks the recovered lazy key. Returns whether the store has skipped revisions, as it must after losing a write.
    fn compare_lazy(&mut self, start: &RecoveredState) -> Result<bool, Violation> {
        let Some(lazy) = self.lazy else { return Ok(false) };
        let has_skipped = start.compacted == start.revision && start.revision > self.highest + 1;
        if start.lazy_key < lazy.durable {
            return Err(format!("the lazy key has revision {}, but {} was synced", start.lazy_key, lazy.durable));
        }
        if start.lazy_key < lazy.acknowledged && !has_skipped {
            return Err(format!("the lazy write at {} was lost, but watches can resume from it", lazy.acknowledged));
        }
        if start.lazy_key > lazy.acknowledged {
            // The write that was in flight is durable. Nothing is skipped if it shared a sync with other writes.
            self.acknowledge_lazy(start.lazy_key)?;
        }

        self.lazy = Some(LazyKey { acknowledged: start.lazy_key, durable: start.lazy_key });
        Ok(has_skipped)
    }

    fn acknowledge(&mut self, writer: u64, revision: Option<u64>) -> Result<(), Violation> {
        let PendingRequest { op, after, after_lazy } =
            self.pending.remove(&writer).ok_or("acknowledgement without a request")?;
        // A compaction is deferred along with lazy writes.
        if let Some(lazy) = self.lazy.as_mut().filter(|_| !matches!(op, Op::Compact { .. })) {
            lazy.durable = lazy.durable.max(after_lazy);
        }
        self.acknowledged += 1;
        if let Some(revision) = revision {
            if revision <= after {
                return Err(format!("{op:?} got revision {revision}, but {after} was acknowledged before the request"));
            }
            if !self.used_revisions.insert(revision) {
                return Err(format!("{op:?} got revision {revision}, which is already in use"));
            }
            self.highest = self.highest.max(revision);
        }

        let changed = self.confirmed.apply(&op, revision.unwrap_or(0));
        self.changes += u64::from(!changed.is_empty());
        if let Op::Compact { revision } = op {
            self.compacted = self.compacted.max(revision);
        }
        self.record_changes(revision, changed);
        Ok(())
    }

    /// Records the changes to keys at `revision`, which is `None` if unknown.
    fn record_changes(&mut self, revision: Option<u64>, changed: Vec<(String, Option<KeyState>)>) {
        for (key, entry) in changed {
            match revision {
                Some(revision) => {
                    self.uncertain.entry(key.clone()).and_modify(|from| *from = (*from).min(revision));
                    self.past.entry(revision).or_default().push((key, entry));
                }
                None => {
                    self.uncertain.insert(key, u64::MAX);
                }
            }
        }
    }

    /// Checks the recovered state against the model.
    fn compare(&mut self, start: RecoveredState) -> Result<(), Violation> {
        let has_skipped = self.compare_lazy(&start)?;
        let RecoveredState { revision, compacted, state, past_read, .. } = start;
        let unexpected = state.keys.keys().find(|key| writer_of_key(key).is_none());
        if let Some(key) = unexpected {
            return Err(format!("{key} exists but was never written"));
        }

        let all = state.keys.keys().filter_map(|key| writer_of_key(key));
        let leases = state.leases.iter().filter_map(|id| writer_of_lease(*id));
        let known = self.confirmed.keys.keys().filter_map(|key| writer_of_key(key));
        let known_leases = self.confirmed.leases.iter().filter_map(|id| writer_of_lease(*id));
        let writers: BTreeSet<u64> =
            all.chain(leases).chain(known).chain(known_leases).chain(self.pending.keys().copied()).collect();
        for writer in writers {
            self.compare_writer(writer, &state.for_writer(writer), compacted)?;
        }

        if has_skipped {
            (self.compacted, self.changes) = (revision, revision - 1);
        }
        if compacted != self.compacted {
            return Err(format!("the compacted revision is {compacted}, expected {}", self.compacted));
        }

        // Each change consumes one revision, and an empty store is at revision 1.
        if revision != self.changes + 1 {
            return Err(format!("the store is at revision {revision} after {} changes", self.changes));
        }
        if revision < self.highest {
            return Err(format!("the store is at revision {revision}, but {} was acknowledged", self.highest));
        }

        self.highest = revision;
        past_read.map_or(Ok(()), |(revision, keys)| self.compare_past(revision, keys))
    }

    /// Checks one writer's keys and leases. They must match the model either with or without the writer's pending
    /// request.
    fn compare_writer(&mut self, writer: u64, actual: &State, compacted: u64) -> Result<(), Violation> {
        let confirmed = self.confirmed.for_writer(writer);
        let pending = self.pending.remove(&writer);
        if let Some(PendingRequest { op: Op::Compact { revision }, .. }) = pending
            && compacted == revision
        {
            self.compacted = revision;
        }

        if *actual == confirmed {
            return Ok(());
        }

        let Some(PendingRequest { op, after, .. }) = pending else { return Err(actual.difference(&confirmed)) };
        let revision = match &op {
            Op::Put { keys, .. } => keys.first().and_then(|key| actual.keys.get(key)).map(|entry| entry.revision),
            _ => None,
        };
        let mut applied = confirmed.clone();
        let changed = applied.apply(&op, revision.unwrap_or(0));
        if *actual != applied {
            let (one, other) = (actual.difference(&confirmed), actual.difference(&applied));
            return Err(format!("{one}; the unacknowledged {op:?} does not explain it either: {other}"));
        }

        if let Some(revision) = revision
            && (revision <= after || !self.used_revisions.insert(revision))
        {
            return Err(format!("{op:?} has revision {revision}, which is already in use or too old"));
        }

        self.changes += u64::from(!changed.is_empty());
        self.confirmed.apply(&op, revision.unwrap_or(0));
        self.record_changes(revision, changed);
        Ok(())
    }

    /// Checks a read at a past revision against the recorded changes.
    fn compare_past(&mut self, revision: u64, keys: Vec<KeyState>) -> Result<(), Violation> {
        let mut expected: BTreeMap<&String, &KeyState> = BTreeMap::new();
        for (key, entry) in self.past.range(..=revision).flat_map(|(_, changed)| changed) {
            match entry {
                Some(entry) => {
                    expected.insert(key, entry);
                }
                None => {
                    expected.remove(key);
                }
            }
        }

        let is_known = |key: &String| self.uncertain.get(key).is_none_or(|from| *from <= revision);
        let actual: BTreeMap<&String, &KeyState> = keys.iter().map(|entry| (&entry.key, entry)).collect();
        for key in expected.keys().chain(actual.keys()) {
            if is_known(key) && expected.get(key) != actual.get(key) {
                return Err(format!(
                    "{key} at revision {revision} should be {:?}, but is {:?}",
                    expected.get(key),
                    actual.get(key)
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recovers a store whose only acknowledged write is a lazy one at revision 2.
    fn recover(revision: u64, lazy_key: u64) -> Result<(), Violation> {
        let mut history = History::new(true);
        history.observe(Message::LazyAcknowledged(2))?;
        history.observe(Message::Opened { revision, compacted: 0, committed: 0, applied: 0 })?;
        history.observe(Message::LazyKey(lazy_key))?;
        history.observe(Message::Ready)
    }

    #[test]
    fn unacknowledged_lazy_write_explains_exactly_one_revision() {
        assert_eq!(recover(3, 3), Ok(()));
        assert!(recover(3, 2).is_err());
        assert!(recover(4, 4).is_err());
    }
}
