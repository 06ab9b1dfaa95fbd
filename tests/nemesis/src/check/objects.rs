//! Checks that each object is linearizable: some total order of its operations respects real time and explains every
//! response.
//!
//! The checker is `todc-utils`' Wing-Gong search with Lowe's memoization. It is exponential in the number of concurrent
//! operations, so each object receives a limited number of requests (see `traffic::writers`), and a search that times
//! out is reported as a violation.

use std::{
    collections::{BTreeMap, HashMap},
    sync::mpsc,
    thread,
    time::Duration,
};

use todc_utils::{
    Specification,
    linearizability::{
        WGLChecker,
        history::{Action, History as Actions},
    },
};

use super::timeline::{Timeline, WriteOutcome};
use crate::history::{Call, Consistency, History, Key, Operation, Outcome, Resource, Revision, Time, Value};

/// Time limit for the search on one object.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum operations printed for an object that fails the check.
const MAX_SHOWN: usize = 30;

/// An operation together with its response, as input to the model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// A read that returned this value and revision, or found no object.
    Read(Option<(Value, Revision)>),
    /// A write or delete.
    Change {
        /// The new value; `None` for a delete.
        to: Option<Value>,
        /// The state that the object must be in.
        precondition: Precondition,
        /// The server's response.
        response: Response,
    },
    /// Marks the end of the history. Indeterminate operations ordered after it have no effect.
    End,
}

/// The state that a change requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precondition {
    /// The object does not exist.
    Missing,
    /// The object exists.
    Any,
    /// The object was last modified at this revision.
    At(Revision),
    /// Like `At`, except that a missing object is created regardless of the revision.
    AtOrMissing(Revision),
}

/// The response to a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Response {
    /// Success, with the revision if the response contained one.
    Done(Option<Revision>),
    /// 404 NotFound.
    Absent,
    /// 409 AlreadyExists.
    Exists,
    /// 409 Conflict.
    Conflict,
    /// Indeterminate: the change may have taken effect, or may take effect later.
    Unknown,
}

/// The model's state for one object.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    /// The highest revision observed so far.
    last: Revision,
    /// The value, and its modification revision if a client has observed it.
    content: Option<(Value, Option<Revision>)>,
    /// Whether [`Step::End`] has been applied.
    ended: bool,
}

/// The sequential specification of an API object.
#[derive(Debug)]
pub struct Object;

impl State {
    /// Whether `revision` can be the object's last modification.
    fn may_be_at(&self, revision: Revision) -> bool {
        match self.content {
            Some((_, Some(at))) => at == revision,
            Some((_, None)) => revision > self.last,
            None => false,
        }
    }

    /// Whether the object exists and can have a modification revision other than `revision`.
    fn may_not_be_at(&self, revision: Revision) -> bool {
        matches!(self.content, Some((_, at)) if at != Some(revision))
    }

    fn satisfies(&self, precondition: Precondition) -> bool {
        match precondition {
            Precondition::Missing => self.content.is_none(),
            Precondition::Any => self.content.is_some(),
            Precondition::At(revision) => self.may_be_at(revision),
            Precondition::AtOrMissing(revision) => self.content.is_none() || self.may_be_at(revision),
        }
    }
}

impl Specification for Object {
    type State = State;
    type Operation = Step;

    fn init() -> State {
        State { last: 0, content: None, ended: false }
    }

    fn apply(step: &Step, state: &State) -> (bool, State) {
        let unchanged = |valid| (valid, state.clone());
        match step {
            Step::Read(None) => unchanged(state.content.is_none()),
            Step::Read(Some((value, revision))) => {
                let valid = state.content.is_some_and(|(current, _)| current == *value) && state.may_be_at(*revision);
                if !valid {
                    return unchanged(false);
                }
                let last = state.last.max(*revision);
                (true, State { last, content: Some((*value, Some(*revision))), ended: state.ended })
            }
            Step::Change { to, precondition, response } => match response {
                Response::Done(at) => {
                    let later = at.is_none_or(|at| at > state.last);
                    if !later || !state.satisfies(*precondition) {
                        return unchanged(false);
                    }
                    let last = at.unwrap_or(state.last).max(state.last);
                    (true, State { last, content: to.map(|to| (to, *at)), ended: state.ended })
                }
                Response::Absent => unchanged(state.content.is_none()),
                Response::Exists => unchanged(state.content.is_some()),
                Response::Conflict => match precondition {
                    Precondition::At(revision) | Precondition::AtOrMissing(revision) => {
                        unchanged(state.may_not_be_at(*revision))
                    }
                    // The server ran out of retries against concurrent writers, which says nothing about the state.
                    Precondition::Missing | Precondition::Any => unchanged(true),
                },
                // An operation that never took effect is ordered after `End`. Before `End` it is valid only where it
                // changes the state, so the search skips all the positions where it would be a no-op.
                Response::Unknown if state.ended => unchanged(true),
                Response::Unknown if state.satisfies(*precondition) => {
                    (true, State { content: to.map(|to| (to, None)), ..state.clone() })
                }
                Response::Unknown => unchanged(false),
            },
            Step::End => (true, State { ended: true, ..state.clone() }),
        }
    }
}

/// An operation's invocation time, completion time (`None` if indeterminate) and effect.
type Span = (Time, Option<Time>, Step);

/// Converts an operation to a step, or `None` if it does not constrain the object.
///
/// A complete timeline resolves an indeterminate write: it committed at a known revision or never. If the watches are
/// wrong about that, the reads contradict them and the check fails.
fn step(operation: &Operation, timelines: &[Timeline]) -> Option<Step> {
    let response = match &operation.outcome {
        Outcome::Found(value, revision) => return Some(Step::Read(Some((*value, *revision)))),
        Outcome::Absent if operation.call == Call::Get => return Some(Step::Read(None)),
        // The timeline check verifies that a rejected write had no effect.
        Outcome::Refused(_) => return None,
        Outcome::Unknown(_) if operation.call == Call::Get => return None,
        Outcome::Written(revision) => Response::Done(Some(*revision)),
        Outcome::Deleted => Response::Done(None),
        Outcome::Absent => Response::Absent,
        Outcome::Exists => Response::Exists,
        Outcome::Conflict => Response::Conflict,
        Outcome::Unknown(_) => {
            let timeline = timelines.iter().find(|timeline| timeline.resource == operation.key.resource);
            match operation.call.value().and_then(|value| timeline?.write_outcome(value)) {
                Some(WriteOutcome::Committed(revision)) => Response::Done(Some(revision)),
                Some(WriteOutcome::Never) => return None,
                None => Response::Unknown,
            }
        }
    };

    let precondition = match operation.call {
        Call::Create(_) => Precondition::Missing,
        // As in kube-apiserver (`AllowCreateOnUpdate`): kubelets PUT their Lease without checking that it exists.
        Call::Update(_, Some(at)) if operation.key.resource == Resource::Leases => Precondition::AtOrMissing(at),
        Call::Update(_, at) | Call::Delete(at) => at.map_or(Precondition::Any, Precondition::At),
        Call::Get | Call::Patch(_) => Precondition::Any,
    };
    Some(Step::Change { to: operation.call.value(), precondition, response })
}

/// Groups the operations by object, and adds a read for each consistent list that could contain the object.
fn by_object<'a>(history: &'a History, timelines: &[Timeline]) -> BTreeMap<&'a Key, Vec<Span>> {
    let mut objects: BTreeMap<&Key, Vec<Span>> = BTreeMap::new();
    let mut lifetimes: HashMap<&Key, (Time, Time)> = HashMap::new();
    for operation in &history.operations {
        let (first, last) = lifetimes.entry(&operation.key).or_insert((operation.called, operation.returned));
        (*first, *last) = ((*first).min(operation.called), (*last).max(operation.returned));
        let Some(step) = step(operation, timelines) else { continue };
        let open = matches!(operation.outcome, Outcome::Unknown(_));
        let span = (operation.called, (!open).then_some(operation.returned), step);
        objects.entry(&operation.key).or_default().push(span);
    }

    // Lists before an object's first operation or after its last are skipped, except for the final lists, which every
    // object must agree with.
    let mut listings: Vec<_> =
        history.listings.iter().filter(|listing| listing.consistency == Consistency::Latest).collect();
    listings.sort_unstable_by_key(|listing| listing.called);

    for (key, spans) in &mut objects {
        let (first, last) = lifetimes[key];
        let during = listings.iter().skip(listings.partition_point(|listing| listing.called < first));
        let during = during.take_while(|listing| listing.called <= last || listing.last);
        let after = listings.iter().filter(|listing| listing.last && listing.called > last);
        for listing in during.filter(|listing| listing.called <= last).chain(after) {
            if listing.resource != key.resource {
                continue;
            }
            let found = listing.items.iter().find(|(name, ..)| *name == key.name);
            let read = Step::Read(found.map(|(_, value, revision)| (*value, *revision)));
            spans.push((listing.called, Some(listing.returned), read));
        }
    }

    objects
}

/// Builds the checker's input: invocations and responses in time order, with one process per operation. Indeterminate
/// operations complete last.
fn actions(spans: &[Span]) -> Actions<Step> {
    let mut ends: Vec<(Time, bool, usize)> = Vec::new();
    for (index, (called, returned, _)) in spans.iter().enumerate() {
        ends.push((*called, false, index));
        ends.push((returned.unwrap_or(Time::MAX), true, index));
    }

    let end = spans.len();
    ends.extend([(Time::MAX - 1, false, end), (Time::MAX - 1, true, end)]);

    // At equal times invocations sort first. That admits more orders, so ties cause no false positives.
    ends.sort_unstable();
    let action = |(_, returned, index): (Time, bool, usize)| {
        let step = spans.get(index).map_or(Step::End, |(_, _, step)| step.clone());
        (index, if returned { Action::Response(step) } else { Action::Call(step) })
    };
    Actions::from_actions(ends.into_iter().map(action).collect())
}

/// Whether the operations are linearizable; `None` if the search timed out.
fn linearizable(spans: &[Span]) -> Option<bool> {
    if spans.is_empty() {
        return Some(true);
    }
    let actions = actions(spans);
    let (sender, receiver) = mpsc::channel();
    // A search that times out keeps running, which is harmless because the process exits soon.
    thread::spawn(move || sender.send(WGLChecker::<Object>::is_linearizable(actions)));
    receiver.recv_timeout(SEARCH_TIMEOUT).ok()
}

/// The history up to `time`. Changes in flight become indeterminate, and reads in flight are dropped.
fn prefix_until(spans: &[Span], time: Time) -> Vec<Span> {
    let invoked = spans.iter().filter(|(called, ..)| *called <= time);
    invoked
        .filter_map(|(called, returned, step)| match (returned, step) {
            (Some(returned), step) if *returned <= time => Some((*called, Some(*returned), step.clone())),
            (_, Step::Change { to, precondition, .. }) => Some((
                *called,
                None,
                Step::Change { to: *to, precondition: *precondition, response: Response::Unknown },
            )),
            (_, Step::Read(_) | Step::End) => None,
        })
        .collect()
}

/// The shortest prefix that is not linearizable. Its last response is the impossible one.
fn shortest_invalid_prefix(spans: &[Span]) -> Vec<Span> {
    let mut completions: Vec<Time> = spans.iter().filter_map(|(_, returned, _)| *returned).collect();
    completions.sort_unstable();
    let valid = completions.partition_point(|time| linearizable(&prefix_until(spans, *time)) == Some(true));
    completions.get(valid).map_or_else(|| spans.to_vec(), |time| prefix_until(spans, *time))
}

/// Checks every object. Returns the number of objects and the violations.
pub fn check(history: &History, timelines: &[Timeline]) -> (usize, Vec<String>) {
    let objects = by_object(history, timelines);
    let mut violations = Vec::new();
    for (key, spans) in &objects {
        match linearizable(spans) {
            Some(true) => {}
            Some(false) => violations
                .push(format!("{key} is not linearizable:\n{}", format_spans(&shortest_invalid_prefix(spans)))),
            None => violations.push(format!("linearizability check of {key} timed out:\n{}", format_spans(spans))),
        }
    }
    (objects.len(), violations)
}

/// Formats the last operations, in order of completion.
fn format_spans(spans: &[Span]) -> String {
    let mut spans = spans.to_vec();
    spans.sort_unstable_by_key(|(called, returned, _)| (returned.unwrap_or(*called), *called));
    let skipped = spans.len().saturating_sub(MAX_SHOWN);
    let lines = spans.iter().skip(skipped).map(|(called, returned, step)| {
        let returned = returned.map_or("?".to_owned(), |returned| returned.to_string());
        format!("    {called:>10}..{returned:<10} {step:?}")
    });
    let head = (skipped > 0).then(|| format!("    ({skipped} earlier operations omitted)"));
    head.into_iter().chain(lines).collect::<Vec<_>>().join("\n")
}
