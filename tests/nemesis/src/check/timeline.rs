//! The timeline: the single sequence of changes merged from all watches of a resource.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use crate::history::{Change, Consistency, Event, History, Kind, Outcome, Resource, Revision, Value};

/// All observed changes to one resource's objects, by revision.
#[derive(Debug)]
pub struct Timeline {
    /// The resource that was watched.
    pub resource: Resource,
    /// The revision at the start of the round, when no objects existed.
    pub start: Revision,
    /// The revision up to which the watches cover every revision since `start`.
    pub complete: Revision,
    changes: BTreeMap<Revision, Step>,
    written: HashMap<Value, Revision>,
}

/// The outcome of a write according to the watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write committed at this revision.
    Committed(Revision),
    /// The write did not commit while clients were watching.
    Never,
}

/// One change to an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The object's name.
    pub name: Arc<str>,
    /// The previous value; `None` for a create.
    pub before: Option<Value>,
    /// The new value; `None` for a delete.
    pub now: Option<Value>,
}

impl Timeline {
    /// Merges the unfiltered watches of `resource`. Also returns the contradictions between them.
    pub fn from_watches(history: &History, resource: Resource) -> (Self, Vec<String>) {
        let mut violations = Vec::new();
        let mut delivered: BTreeMap<Revision, (&Change, usize)> = BTreeMap::new();
        let unfiltered =
            || history.streams.iter().filter(|stream| stream.resource == resource && stream.half.is_none());
        for stream in unfiltered() {
            for event in &stream.events {
                let Event::Change(change) = event else { continue };
                let (first, server) = delivered.entry(change.revision).or_insert((change, stream.server));
                // Watches must agree on each revision. The event type is checked against the previous state below.
                if *first != change {
                    violations.push(format!(
                        "two watches disagree on {resource:?} at revision {}: s{} delivered {first:?}, s{} delivered {change:?}",
                        change.revision,
                        *server + 1,
                        stream.server + 1
                    ));
                }
            }
        }

        let mut spans: Vec<_> = unfiltered().map(|stream| (stream.from, stream.upto())).collect();
        spans.sort_unstable();

        let complete = spans.iter().fold(
            history.start,
            |complete, (from, upto)| {
                if *from <= complete { complete.max(*upto) } else { complete }
            },
        );

        let mut state: HashMap<Arc<str>, Value> = HashMap::new();
        let (mut changes, mut written) = (BTreeMap::new(), HashMap::new());
        for (revision, (change, server)) in delivered {
            let before = state.get(&change.name).copied();
            let now = if change.kind == Kind::Deleted { None } else { Some(change.value) };

            let consistent = match (change.kind, before) {
                (Kind::Added, None) | (Kind::Modified, Some(_)) => true,
                (Kind::Deleted, before) => before == Some(change.value),
                _ => false,
            };

            if !consistent && revision <= complete {
                violations.push(format!(
                    "s{} delivered {change:?}, but the value of {resource:?}/{} was {before:?} before",
                    server + 1,
                    change.name
                ));
            }

            match now {
                Some(value) => state.insert(change.name.clone(), value),
                None => state.remove(&change.name),
            };

            if let Some(value) = now {
                written.insert(value, revision);
            }
            changes.insert(revision, Step { name: change.name.clone(), before, now });
        }

        (Self { resource, start: history.start, complete, changes, written }, violations)
    }

    /// The number of changes.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Whether no change was observed.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Looks up the write of `value`. Returns `None` if it was not observed and the watches have gaps.
    pub fn write_outcome(&self, value: Value) -> Option<WriteOutcome> {
        let gapless = self.changes.last_key_value().is_none_or(|(last, _)| *last <= self.complete);
        match self.written.get(&value) {
            Some(revision) => Some(WriteOutcome::Committed(*revision)),
            None => gapless.then_some(WriteOutcome::Never),
        }
    }

    /// The changes with revisions in `(after, upto]`.
    pub fn between(&self, after: Revision, upto: Revision) -> impl Iterator<Item = (&Revision, &Step)> {
        self.changes.range(after.saturating_add(1)..upto.saturating_add(1).max(after.saturating_add(1)))
    }

    /// All changes, in revision order.
    pub fn steps(&self) -> impl Iterator<Item = (&Revision, &Step)> {
        self.changes.iter()
    }

    /// Checks that the timeline has each acknowledged write at its revision, no rejected or unrequested write, and no
    /// duplicates.
    pub fn check_operations(&self, history: &History) -> Vec<String> {
        let mut violations = Vec::new();
        let mut written: HashMap<Value, Vec<(Revision, &Step)>> = HashMap::new();
        for (revision, step) in &self.changes {
            if let Some(value) = step.now {
                written.entry(value).or_default().push((*revision, step));
            }
        }

        for (value, at) in &written {
            if at.len() > 1 {
                let revisions: Vec<_> = at.iter().map(|(revision, _)| revision).collect();
                violations.push(format!("the write of {value} was applied more than once, at revisions {revisions:?}"));
            }
        }

        for operation in history.operations.iter().filter(|operation| operation.key.resource == self.resource) {
            let Some(value) = operation.call.value() else { continue };
            let observed = written.remove(&value).unwrap_or_default();
            match &operation.outcome {
                Outcome::Written(revision) => {
                    let present = observed.iter().any(|(at, step)| at == revision && step.name == operation.key.name);
                    if !present && (*revision <= self.complete || !observed.is_empty()) {
                        violations.push(format!(
                            "acknowledged write is missing from the watches: {operation:?}, observed {observed:?}"
                        ));
                    }
                }
                Outcome::Unknown(_) => {
                    let elsewhere = observed.iter().any(|(_, step)| step.name != operation.key.name);
                    let message =
                        || format!("write was applied to another object: {operation:?}, observed {observed:?}");
                    violations.extend(elsewhere.then(message));
                }
                _ if !observed.is_empty() => {
                    violations.push(format!("rejected write took effect: {operation:?}, observed {observed:?}"));
                }
                _ => {}
            }
        }

        violations
            .extend(written.iter().map(|(value, at)| format!("no client wrote {value}, but watches delivered {at:?}")));
        violations
    }
}

/// Checks real-time order: after a response with revision R, a later write has a revision above R and a later
/// consistent list has at least R.
pub fn check_real_time_order(history: &History) -> Vec<String> {
    let writes = history.operations.iter().filter_map(|operation| match operation.outcome {
        Outcome::Written(revision) => Some((operation.called, operation.returned, revision, true)),
        _ => None,
    });

    let reads = history.listings.iter().filter_map(|listing| {
        (listing.consistency == Consistency::Latest).then_some((
            listing.called,
            listing.returned,
            listing.revision,
            false,
        ))
    });
    let mut by_call: Vec<_> = writes.chain(reads).collect();
    let mut by_return = by_call.clone();
    by_call.sort_unstable();
    by_return.sort_unstable_by_key(|(_, returned, ..)| *returned);

    let (mut next, mut newest) = (0, (0, 0));
    let mut violations = Vec::new();
    for (called, _, revision, is_write) in by_call {
        while let Some((_, returned, revision, _)) = by_return.get(next)
            && *returned < called
        {
            newest = newest.max((*revision, *returned));
            next += 1;
        }

        if newest.0 > revision || is_write && newest.0 == revision {
            let verb = if is_write { "write" } else { "list" };
            violations.push(format!(
                "a {verb} invoked at {called} µs has revision {revision}, but {} µs earlier a response had revision {}",
                called - newest.1,
                newest.0
            ));
        }
    }

    violations
}
