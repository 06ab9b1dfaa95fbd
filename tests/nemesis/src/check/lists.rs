//! Checks that every list response matches the timeline at the list's revision.

use std::{collections::BTreeMap, sync::Arc};

use super::timeline::Timeline;
use crate::history::{Consistency, History, Revision, Value};

/// The existing objects by name, each with its value and last modification revision.
type State = BTreeMap<Arc<str>, (Value, Revision)>;

/// Compares lists with the complete part of the timeline. Returns the number of lists compared and the violations.
pub fn check(history: &History, timeline: &Timeline) -> (usize, Vec<String>) {
    let mut violations = Vec::new();
    let mut listings: Vec<_> =
        history.listings.iter().filter(|listing| listing.resource == timeline.resource).collect();
    listings.sort_unstable_by_key(|listing| listing.revision);

    let mut steps = timeline.steps().peekable();
    let mut state = State::new();
    let mut compared = 0;
    for listing in listings {
        let (server, revision) = (listing.server + 1, listing.revision);
        match listing.consistency {
            Consistency::Exactly(consistency) if consistency != revision => {
                violations.push(format!("s{server} returned revision {revision} for a list at exactly {consistency}"));
            }
            Consistency::NotOlder(consistency) if consistency > revision => {
                violations
                    .push(format!("s{server} returned revision {revision} for a list not older than {consistency}"));
            }
            _ => {}
        }

        if revision < timeline.start || revision > timeline.complete {
            continue;
        }

        while let Some((at, step)) = steps.next_if(|(at, _)| **at <= revision) {
            match step.now {
                Some(value) => state.insert(step.name.clone(), (value, *at)),
                None => state.remove(&step.name),
            };
        }

        compared += 1;
        let items = listing.items.iter();
        let listed: State = items.map(|(name, value, revision)| (name.clone(), (*value, *revision))).collect();
        if listed != state || listed.len() != listing.items.len() {
            violations.push(format!(
                "s{server} listed {:?} as of revision {revision} ({:?}, called at {} µs): {}",
                listing.resource,
                listing.consistency,
                listing.called,
                difference(&listed, &state)
            ));
        }
    }

    (compared, violations)
}

fn difference(listed: &State, expected: &State) -> String {
    let names = listed.keys().chain(expected.keys().filter(|name| !listed.contains_key(*name)));
    let differing = names.filter(|name| listed.get(*name) != expected.get(*name));
    let lines: Vec<_> = differing
        .map(|name| format!("{name}: listed {:?}, watched {:?}", listed.get(name), expected.get(name)))
        .collect();
    if lines.is_empty() { "an object is listed twice".to_owned() } else { lines.join("; ") }
}
