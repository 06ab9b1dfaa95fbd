//! Checks that a watch delivers every event after its start revision once, in order and with the right type.

use std::collections::HashMap;

use super::timeline::{Step, Timeline};
use crate::history::{Change, Event, Half, History, Kind, Revision, Stream};

/// Compares each watch with the complete part of the timeline.
pub fn check(history: &History, timeline: &Timeline) -> Vec<String> {
    let streams = history.streams.iter().filter(|stream| stream.resource == timeline.resource);
    streams.filter_map(|stream| first_violation(stream, timeline)).collect()
}

/// The first violation in a watch, if any.
fn first_violation(stream: &Stream, timeline: &Timeline) -> Option<String> {
    let violation = |problem: String| {
        let Stream { server, resource, half, from, opened, .. } = stream;
        let half = half.map_or("all", Half::label);
        Some(format!(
            "a watch on s{} for {resource:?} ({half}) from revision {from} (opened at {opened} µs) {problem}",
            server + 1
        ))
    };

    let mut last = stream.from;
    let mut seen: HashMap<Revision, &Change> = HashMap::new();
    for event in &stream.events {
        match event {
            Event::Bookmark(revision) | Event::Other(revision) if stream.from <= *revision && *revision < last => {
                return violation(format!("went back to revision {revision} from {last}"));
            }
            Event::Bookmark(revision) | Event::Other(revision) => last = last.max(*revision),
            Event::Change(change) => {
                if let Some(before) = seen.insert(change.revision, change) {
                    return violation(format!("delivered a duplicate of {before:?} ({change:?})"));
                }
                if change.revision <= last {
                    return violation(format!("delivered {change:?} after reaching revision {last}"));
                }
                last = change.revision;
            }
        }
    }

    let upto = last.min(timeline.complete);
    let mut delivered = stream.events.iter().filter_map(|event| match event {
        Event::Change(change) if change.revision <= upto => Some(change),
        _ => None,
    });

    let changes = timeline.between(stream.from, upto);
    for expected in changes.filter_map(|(revision, step)| expected_event(stream.half, *revision, step)) {
        match delivered.next() {
            Some(change) if *change == expected => {}
            Some(change) if change.revision > expected.revision => {
                return violation(format!("skipped {expected:?} and delivered {change:?}"));
            }
            Some(change) => return violation(format!("delivered {change:?} instead of {expected:?}")),
            None => return violation(format!("skipped {expected:?} but reached revision {last}")),
        }
    }

    delivered.next().map(|change| format!("delivered {change:?}, which is not in the timeline")).and_then(violation)
}

/// The event that a watch with this label selector should get. An object that starts to match is `Added`, and one that
/// stops matching is `Deleted`.
fn expected_event(half: Option<Half>, revision: Revision, step: &Step) -> Option<Change> {
    let selected = |value: &u64| half.is_none_or(|half| Half::of(*value) == half);
    let (before, now) = (step.before.filter(selected), step.now.filter(selected));
    let (kind, value) = match (before, now) {
        (None, None) => return None,
        (None, Some(now)) => (Kind::Added, now),
        (Some(_), Some(now)) => (Kind::Modified, now),
        (Some(before), None) => (Kind::Deleted, before),
    };
    Some(Change { revision, kind, name: step.name.clone(), value })
}
