//! The recent changes of one resource, bounded in bytes and age.
//!
//! A watcher has no queue of its own, only a position in a shared log, so memory does not grow with the number of
//! watchers. Besides the log of all changes, there is one for each index value that is being watched, such as a node's
//! name. A change therefore wakes only the watchers that it may concern.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use tokio::{sync::watch, time::Instant};

use super::{Entry, Index, IndexValue};

/// Maximum size of the history.
pub const BURST_BYTES: usize = 16 << 20;
/// Maximum age of the changes beyond [`TAIL_BYTES`]. Watchers that lag further behind read from the store.
pub const BURST_AGE: Duration = Duration::from_secs(2);
/// Size up to which changes are retained for watchers that reconnect.
pub const TAIL_BYTES: usize = 256 << 10;
/// Maximum age of any change.
pub const TAIL_AGE: Duration = Duration::from_secs(90);
/// Approximate size of a change and an entry, without the encoded object.
const CHANGE_OVERHEAD_BYTES: usize = 512;

/// A create, update or delete of one object.
#[derive(Debug)]
pub struct Change {
    /// Store revision of the write.
    pub revision: u64,
    /// The new state, or the last state if the object was deleted.
    pub entry: Arc<Entry>,
    /// The previous state; `None` for a create.
    pub before: Option<Arc<Entry>>,
    /// Whether the object was deleted.
    pub deleted: bool,
}

impl Change {
    pub(super) fn put(entry: Arc<Entry>, before: Option<Arc<Entry>>) -> Self {
        Self { revision: entry.revision, entry, before, deleted: false }
    }

    pub(super) fn delete(before: Arc<Entry>, revision: u64) -> Self {
        Self { revision, entry: Arc::new(before.with_revision(revision)), before: Some(before), deleted: true }
    }

    /// Iterates over the new state (omitted for a delete), then the previous state.
    pub fn entries(&self) -> impl Iterator<Item = &Arc<Entry>> {
        (!self.deleted).then_some(&self.entry).into_iter().chain(&self.before)
    }

    /// Returns this change with its entries replaced, consuming `entries` in the order of [`Self::entries`].
    pub fn with_entries(&self, entries: &mut impl Iterator<Item = Arc<Entry>>) -> Self {
        let entry = if self.deleted { None } else { entries.next() };
        Self {
            revision: self.revision,
            entry: entry.unwrap_or_else(|| self.entry.clone()),
            before: self.before.as_ref().and_then(|_| entries.next()),
            deleted: self.deleted,
        }
    }

    /// Iterates over the distinct values of `index` after and before the change.
    fn values(&self, index: Index) -> impl Iterator<Item = &str> {
        let after = index.value(&self.entry);
        let before = self.before.as_ref().map(|before| index.value(before));
        std::iter::once(after).chain(before.filter(|before| *before != after))
    }
}

/// Changes in the order of their revisions.
#[derive(Debug, Default)]
pub struct Log {
    changes: VecDeque<Arc<Change>>,
    /// The log contains every change after this revision.
    pub since: u64,
    notifier: watch::Sender<()>,
    /// The number of cursors; only counted for the log of an index value.
    subscribers: usize,
}

impl Log {
    /// Iterates over the changes after `revision`.
    pub fn after(&self, revision: u64) -> impl Iterator<Item = &Arc<Change>> {
        self.changes.range(self.changes.partition_point(|change| change.revision <= revision)..)
    }

    fn push(&mut self, change: Arc<Change>) {
        self.changes.push_back(change);
        self.notifier.send_replace(());
    }

    fn pop(&mut self) -> Option<Arc<Change>> {
        let change = self.changes.pop_front()?;
        self.since = change.revision;
        shrink(&mut self.changes);
        Some(change)
    }

    fn reset(&mut self, revision: u64) {
        self.changes = VecDeque::new();
        self.since = revision;
        self.notifier.send_replace(());
    }
}

fn shrink<T>(queue: &mut VecDeque<T>) {
    if queue.len() < queue.capacity() / 4 {
        queue.shrink_to(queue.len() * 2);
    }
}

#[derive(Debug, Default)]
pub struct History {
    all: Log,
    /// The time and size of each change in `all`.
    accounting: VecDeque<(Instant, usize)>,
    bytes: usize,
    /// For each of [`Index::ALL`], the logs of the watched values.
    indexed: [BTreeMap<String, Log>; Index::ALL.len()],
}

impl History {
    /// Returns the log of a subscribed index value, or of all changes.
    pub fn log(&self, index: Option<&IndexValue>) -> &Log {
        index.and_then(|(index, value)| self.indexed[*index as usize].get(value)).unwrap_or(&self.all)
    }

    /// Returns the notifications of a log. Each call with an index value needs a call of [`Self::unsubscribe`].
    pub fn subscribe(&mut self, index: Option<&IndexValue>) -> watch::Receiver<()> {
        let Some((index, value)) = index else { return self.all.notifier.subscribe() };
        let log = self.indexed[*index as usize].entry(value.clone()).or_insert_with(|| {
            let changes = self.all.changes.iter().filter(|change| change.values(*index).any(|other| other == value));
            Log { changes: changes.cloned().collect(), since: self.all.since, ..Log::default() }
        });
        log.subscribers += 1;
        log.notifier.subscribe()
    }

    pub fn unsubscribe(&mut self, (index, value): &IndexValue) {
        let logs = &mut self.indexed[*index as usize];
        let Some(log) = logs.get_mut(value) else { return };
        log.subscribers -= 1;
        if log.subscribers == 0 {
            logs.remove(value);
        }
    }

    /// Appends a change that keeps `object_bytes` of encoded objects alive.
    pub fn push(&mut self, change: Change, object_bytes: usize, now: Instant) {
        let change = Arc::new(change);
        self.for_each_indexed(&change, |log| log.push(change.clone()));
        self.all.push(change);

        let bytes = object_bytes + CHANGE_OVERHEAD_BYTES;
        self.accounting.push_back((now, bytes));
        self.bytes += bytes;
    }

    /// Evicts the changes beyond the limits. Returns the time at which the next one is due.
    pub fn trim(&mut self, now: Instant) -> Option<Instant> {
        loop {
            let (recorded, bytes) = *self.accounting.front()?;
            let due = recorded + if self.bytes > TAIL_BYTES { BURST_AGE } else { TAIL_AGE };
            if now < due && self.bytes <= BURST_BYTES {
                return Some(due);
            }

            self.accounting.pop_front();
            shrink(&mut self.accounting);
            self.bytes -= bytes;
            let change = self.all.pop()?;
            self.for_each_indexed(&change, |log| drop(log.pop()));
        }
    }

    /// Empties all logs, which then start at `revision`.
    pub fn reset(&mut self, revision: u64) {
        self.accounting = VecDeque::new();
        self.bytes = 0;
        self.all.reset(revision);
        self.indexed.iter_mut().flat_map(BTreeMap::values_mut).for_each(|log| log.reset(revision));
    }

    fn for_each_indexed(&mut self, change: &Change, mut visit: impl FnMut(&mut Log)) {
        for (index, logs) in Index::ALL.into_iter().zip(&mut self.indexed).filter(|(_, logs)| !logs.is_empty()) {
            for value in change.values(index) {
                if let Some(log) = logs.get_mut(value) {
                    visit(log);
                }
            }
        }
    }
}
