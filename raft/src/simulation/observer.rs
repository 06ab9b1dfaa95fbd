//! Records the log and state machine events of all servers, for the invariants to check.
//!
//! The log store and the state machine report events, identified by their database directory. Outside a simulation,
//! reporting does nothing.

use std::{
    cell::RefCell,
    collections::{BTreeMap, hash_map::DefaultHasher},
    hash::{Hash, Hasher},
    path::Path,
};

use openraft::EntryPayload;
use storage::{Command, Outcome};

use super::invariants;
use crate::types::{Entry, LeaderId, LogId, Vote};

thread_local! {
    static OBSERVER: RefCell<Option<Observer>> = const { RefCell::new(None) };
}

/// Everything recorded so far.
#[derive(Default)]
pub(crate) struct Observer {
    /// The simulated time in milliseconds.
    pub(super) now: u64,
    pub(super) servers: BTreeMap<String, Log>,
    /// Every entry that any server has applied, by index.
    pub(super) applied: BTreeMap<u64, AppliedEntry>,
    /// The predecessor and payload hash of every entry that any server has appended.
    pub(super) entries: BTreeMap<LogId, (Option<LogId>, u64)>,
    /// The first invariant violation.
    pub(super) violation: Option<String>,
    /// A running hash of the applied entries, for comparing two runs.
    pub(super) digest: u64,
}

/// One server's log, as its current process sees it.
#[derive(Default)]
pub(super) struct Log {
    pub(super) entries: BTreeMap<u64, LogId>,
    pub(super) purged: Option<LogId>,
    pub(super) applied: Option<LogId>,
    /// The leader ID of its last vote.
    pub(super) vote: Option<LeaderId>,
}

impl Log {
    pub(super) fn last(&self) -> Option<LogId> {
        self.entries.values().next_back().copied().or(self.purged)
    }
}

/// An applied log entry.
pub(super) struct AppliedEntry {
    pub(super) id: LogId,
    pub(super) hash: u64,
    pub(super) command: Option<Command>,
    pub(super) outcome: Outcome,
    /// An upper bound on the leader that committed the entry: the vote of the first server to apply it. An entry from
    /// an earlier term commits only together with one of the current leader.
    pub(super) committed_by: LeaderId,
    /// The time at which it was first applied.
    pub(super) at: u64,
}

/// An event in one server's log or state machine.
pub(super) enum StorageEvent<'a> {
    Appended(&'a Entry),
    Truncated { from: u64 },
    Purged(LogId),
    Applied { entry: LogId, hash: u64, outcome: &'a Outcome },
    Installed(Option<LogId>),
}

/// Starts recording on this thread.
pub(super) fn install() {
    OBSERVER.set(Some(Observer::default()));
}

/// Runs a closure with this thread's observer.
pub(super) fn with<T>(inspect: impl FnOnce(&mut Observer) -> T) -> T {
    OBSERVER.with_borrow_mut(|observer| inspect(observer.as_mut().expect("the simulation installs the observer first")))
}

/// Returns the server name for a database directory.
pub(super) fn server_of(database: &Path) -> String {
    database.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn report(database: &Path, event: impl FnOnce(&mut Observer, &str)) {
    OBSERVER.with_borrow_mut(|observer| {
        if let Some(observer) = observer {
            // Use only the last path component, because the parent directory differs between runs.
            event(observer, &server_of(database));
        }
    });
}

impl Observer {
    fn check(&mut self, server: &str, event: &StorageEvent<'_>) {
        if self.violation.is_none()
            && let Err(reason) = invariants::check_event(self, server, event)
        {
            self.violation = Some(format!("at {} ms, {server}: {reason}", self.now));
        }
    }

    pub(super) fn digest(&mut self, what: &impl Hash) {
        let mut hasher = DefaultHasher::new();
        (self.digest, self.now, what).hash(&mut hasher);
        self.digest = hasher.finish();
    }
}

/// Hashes an entry's payload.
fn hash(entry: &Entry) -> u64 {
    let mut hasher = DefaultHasher::new();
    match &entry.payload {
        EntryPayload::Blank => 0.hash(&mut hasher),
        EntryPayload::Normal(command) => command.encode().hash(&mut hasher),
        EntryPayload::Membership(membership) => format!("{membership:?}").hash(&mut hasher),
    }
    hasher.finish()
}

/// Records that a log was opened with these entries.
pub(crate) fn opened(database: &Path, vote: Option<Vote>, purged: Option<LogId>, entries: Vec<LogId>) {
    report(database, |observer, server| {
        let entries = entries.into_iter().map(|id| (id.index, id)).collect();
        let vote = vote.map(|vote| vote.leader_id);
        observer.servers.insert(server.to_owned(), Log { entries, purged, applied: None, vote });
    });
}

/// Records a saved vote.
pub(crate) fn voted(database: &Path, vote: Vote) {
    report(database, |observer, server| {
        observer.servers.entry(server.to_owned()).or_default().vote = Some(vote.leader_id);
    });
}

/// Records an append.
pub(crate) fn appended(database: &Path, entry: &Entry) {
    report(database, |observer, server| {
        observer.check(server, &StorageEvent::Appended(entry));
        let log = observer.servers.entry(server.to_owned()).or_default();
        let before = log.last();
        log.entries.insert(entry.log_id.index, entry.log_id);
        observer.entries.entry(entry.log_id).or_insert_with(|| (before, hash(entry)));
    });
}

/// Records a truncation of the entries from index `from`.
pub(crate) fn truncated(database: &Path, from: u64) {
    report(database, |observer, server| {
        observer.check(server, &StorageEvent::Truncated { from });
        observer.servers.entry(server.to_owned()).or_default().entries.retain(|index, _| *index < from);
    });
}

/// Records a purge of the entries up to `upto`.
pub(crate) fn purged(database: &Path, upto: LogId) {
    report(database, |observer, server| {
        observer.check(server, &StorageEvent::Purged(upto));
        let log = observer.servers.entry(server.to_owned()).or_default();
        log.entries.retain(|index, _| *index > upto.index);
        log.purged = Some(upto);
    });
}

/// Records the last applied entry at startup.
pub(crate) fn started(database: &Path, applied: Option<LogId>) {
    report(database, |observer, server| observer.servers.entry(server.to_owned()).or_default().applied = applied);
}

/// Records an applied entry.
pub(crate) fn applied(database: &Path, entry: &Entry, outcome: &Outcome) {
    report(database, |observer, server| {
        let (id, hash) = (entry.log_id, hash(entry));
        observer.check(server, &StorageEvent::Applied { entry: id, hash, outcome });
        let log = observer.servers.entry(server.to_owned()).or_default();
        log.applied = Some(id);
        let committed_by = log.vote.map_or(id.leader_id, |vote| vote.max(id.leader_id));
        observer.digest(&(server, id.index, hash));

        let at = observer.now;
        observer.applied.entry(id.index).or_insert_with(|| AppliedEntry {
            id,
            hash,
            command: match &entry.payload {
                EntryPayload::Normal(command) => Some(command.clone()),
                _ => None,
            },
            outcome: outcome.clone(),
            committed_by,
            at,
        });
    });
}

/// Records an installed snapshot.
pub(crate) fn installed(database: &Path, last: Option<LogId>) {
    report(database, |observer, server| {
        observer.check(server, &StorageEvent::Installed(last));
        observer.servers.entry(server.to_owned()).or_default().applied = last;
    });
}
