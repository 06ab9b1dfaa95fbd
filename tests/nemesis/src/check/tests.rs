//! Tests of the checker: a valid history passes, and each kind of anomaly is detected.

use std::sync::Arc;

use super::*;
use crate::history::{
    Call, Change, Consistency, Event, Half, Key, Kind, Listing, Operation, Outcome, Revision, Stream, Time, Value,
};

const RESOURCE: Resource = Resource::ConfigMaps;

fn key(name: &str) -> Key {
    Key { resource: RESOURCE, name: name.into() }
}

fn operation(called: Time, returned: Time, name: &str, call: Call, outcome: Outcome) -> Operation {
    Operation { server: 0, key: key(name), call, called, returned, outcome }
}

fn listing(called: Time, consistency: Consistency, revision: Revision, items: &[(&str, Value, Revision)]) -> Listing {
    let items = items.iter().map(|(name, value, revision)| (Arc::from(*name), *value, *revision)).collect();
    Listing { server: 1, resource: RESOURCE, consistency, called, returned: called + 5, revision, items, last: false }
}

fn change(revision: Revision, kind: Kind, name: &str, value: Value) -> Event {
    Event::Change(Change { revision, kind, name: name.into(), value })
}

fn stream(server: usize, half: Option<Half>, from: Revision, events: Vec<Event>) -> Stream {
    Stream { server, resource: RESOURCE, half, from, opened: 0, events, ended: String::new() }
}

/// All events of the valid history.
fn events() -> Vec<Event> {
    vec![
        change(11, Kind::Added, "k-1", 1),
        change(12, Kind::Modified, "k-1", 2),
        change(13, Kind::Added, "k-2", 4),
        change(14, Kind::Deleted, "k-1", 2),
        change(15, Kind::Modified, "k-2", 5),
        Event::Bookmark(16),
    ]
}

fn valid_history() -> History {
    History {
        start: 10,
        operations: vec![
            operation(0, 5, "k-1", Call::Get, Outcome::Absent),
            operation(10, 15, "k-1", Call::Create(1), Outcome::Written(11)),
            operation(20, 25, "k-1", Call::Update(2, Some(11)), Outcome::Written(12)),
            operation(22, 27, "k-1", Call::Update(3, Some(11)), Outcome::Conflict),
            operation(30, 35, "k-2", Call::Create(4), Outcome::Written(13)),
            operation(40, 45, "k-1", Call::Get, Outcome::Found(2, 12)),
            operation(50, 55, "k-1", Call::Delete(Some(12)), Outcome::Deleted),
            operation(60, 65, "k-2", Call::Patch(5), Outcome::Unknown("no answer".to_owned())),
            operation(60, 65, "k-2", Call::Update(6, Some(13)), Outcome::Unknown("no answer".to_owned())),
            operation(70, 75, "k-1", Call::Patch(7), Outcome::Absent),
            operation(80, 85, "k-2", Call::Get, Outcome::Found(5, 15)),
        ],
        listings: vec![
            listing(46, Consistency::Latest, 13, &[("k-1", 2, 12), ("k-2", 4, 13)]),
            listing(90, Consistency::Exactly(12), 12, &[("k-1", 2, 12)]),
            listing(90, Consistency::NotOlder(0), 14, &[("k-2", 4, 13)]),
            Listing { last: true, ..listing(95, Consistency::Latest, 16, &[("k-2", 5, 15)]) },
        ],
        streams: vec![
            stream(0, None, 10, events()),
            stream(1, None, 12, events()[2..].to_vec()),
            stream(2, None, 30, vec![Event::Bookmark(16)]),
            stream(
                1,
                Some(Half::Even),
                10,
                vec![
                    change(12, Kind::Added, "k-1", 2),
                    change(13, Kind::Added, "k-2", 4),
                    change(14, Kind::Deleted, "k-1", 2),
                    change(15, Kind::Deleted, "k-2", 4),
                ],
            ),
            stream(
                2,
                Some(Half::Odd),
                10,
                vec![change(11, Kind::Added, "k-1", 1), change(12, Kind::Deleted, "k-1", 1)],
            ),
        ],
        leases: 0,
        faults: vec![],
    }
}

#[test]
fn valid_history_passes() {
    let report = check(&valid_history());
    assert_eq!(report.violations, Vec::<String>::new());
    let Stats { objects, lists_compared, changes, unknown, bookmarks, .. } = report.stats;
    assert_eq!((objects, lists_compared, changes, unknown, bookmarks), (2, 4, 5, 2, 3));
}

/// The violations reported after `corrupt` has modified the valid history.
fn violations_after(corrupt: impl FnOnce(&mut History)) -> Vec<String> {
    let mut history = valid_history();
    corrupt(&mut history);
    check(&history).violations
}

#[track_caller]
fn assert_violation(expected: &str, corrupt: impl FnOnce(&mut History)) {
    let violations = violations_after(corrupt);
    assert!(violations.iter().any(|violation| violation.contains(expected)), "{expected:?} is not in {violations:#?}");
}

fn without(events: Vec<Event>, revision: Revision) -> Vec<Event> {
    let is_at_revision = |event: &Event| matches!(event, Event::Change(change) if change.revision == revision);
    events.into_iter().filter(|event| !is_at_revision(event)).collect()
}

#[test]
fn detects_lost_write_in_reads_and_watches() {
    let lost = |history: &mut History| {
        history.operations[10].outcome = Outcome::Absent;
        history.operations[7].outcome = Outcome::Unknown(String::new());
        history.listings = vec![];
    };
    assert_violation("ConfigMaps/k-2 is not linearizable", lost);
    assert_violation("acknowledged write is missing from the watches", |history| {
        history.streams = vec![stream(0, None, 10, without(events(), 13))];
    });
    // A write that disappears only from the final lists is also lost.
    assert_violation("ConfigMaps/k-2 is not linearizable", |history| history.listings[3].items.clear());
}

#[test]
fn detects_stale_read() {
    assert_violation("ConfigMaps/k-1 is not linearizable", |history| {
        history.operations[5].outcome = Outcome::Found(1, 11)
    });
    assert_violation("ConfigMaps/k-1 is not linearizable", |history| {
        history.operations.push(operation(90, 95, "k-1", Call::Get, Outcome::Found(2, 12)));
    });

    // The same read is valid while it is concurrent with the update.
    let early =
        violations_after(|history| history.operations.push(operation(18, 24, "k-1", Call::Get, Outcome::Found(1, 11))));
    assert_eq!(early, Vec::<String>::new());
    assert_violation("a list invoked at", |history| {
        history.listings[0].revision = 12;
        history.listings[0].items.pop();
    });
}

#[test]
fn detects_duplicate_write() {
    assert_violation("was applied more than once", |history| {
        history.streams = vec![stream(0, None, 10, [events(), vec![change(17, Kind::Modified, "k-2", 5)]].concat())];
    });
    // An update that succeeded although its `resourceVersion` was stale.
    assert_violation("ConfigMaps/k-1 is not linearizable", |history| {
        history.operations[3].outcome = Outcome::Written(16);
    });
}

#[test]
fn detects_rejected_or_unrequested_write() {
    assert_violation("rejected write took effect", |history| {
        history.operations[7].outcome = Outcome::Refused("503".to_owned());
    });
    assert_violation("no client wrote 99", |history| {
        history.streams[0].events.push(change(17, Kind::Modified, "k-2", 99));
    });
}

#[test]
fn indeterminate_write_may_commit_late_or_never() {
    let never = violations_after(|history| {
        history.operations[10].outcome = Outcome::Found(4, 13);
        history.listings[3].items[0] = ("k-2".into(), 4, 13);
        history.streams = vec![stream(0, None, 10, without(events(), 15))];
    });
    assert_eq!(never, Vec::<String>::new());
    let late = violations_after(|history| {
        history.operations[10].outcome = Outcome::Found(4, 13);
    });
    assert_eq!(late, Vec::<String>::new());
}

#[test]
fn detects_spurious_conflict() {
    assert_violation("ConfigMaps/k-1 is not linearizable", |history| history.operations[2].outcome = Outcome::Conflict);
}

#[test]
fn detects_revision_regression() {
    assert_violation("a write invoked at 30", |history| history.operations[4].outcome = Outcome::Written(9));
    assert_violation("a write invoked at 30", |history| history.operations[4].outcome = Outcome::Written(12));
}

#[test]
fn detects_skipped_event() {
    for revision in [13, 14, 15] {
        assert_violation("skipped", |history| history.streams[1].events = without(events()[2..].to_vec(), revision));
    }
    // A bookmark past the event also counts as skipping it.
    assert_violation("skipped", |history| history.streams[2] = stream(2, None, 14, vec![Event::Bookmark(15)]));
    assert_violation("skipped", |history| history.streams[3].events[3] = Event::Bookmark(15));
}

#[test]
fn detects_duplicate_event() {
    assert_violation("delivered a duplicate", |history| {
        let duplicate = history.streams[1].events[0].clone();
        history.streams[1].events.insert(1, duplicate);
    });
    // An event at or before the start revision is also a duplicate.
    assert_violation("after reaching revision 12", |history| history.streams[1].events.insert(0, events()[1].clone()));
}

#[test]
fn detects_reordered_events() {
    assert_violation("after reaching revision 14", |history| history.streams[1].events.swap(0, 1));
}

#[test]
fn detects_premature_bookmark() {
    assert_violation("after reaching revision 14", |history| history.streams[1].events.insert(0, Event::Bookmark(14)));
}

#[test]
fn detects_wrong_event_value_or_type() {
    assert_violation("two watches disagree", |history| {
        history.streams[1].events[2] = change(15, Kind::Modified, "k-2", 6);
    });
    assert_violation("delivered", |history| history.streams[3].events[0] = change(12, Kind::Modified, "k-1", 2));
    assert_violation("was None before", |history| {
        history.streams.truncate(1);
        history.streams[0].events[0] = change(11, Kind::Modified, "k-1", 1);
    });
}

#[test]
fn detects_old_event_in_watch_from_future_revision() {
    assert_violation("after reaching revision 30", |history| history.streams[2].events.insert(0, events()[0].clone()));
}

#[test]
fn detects_list_that_differs_from_timeline() {
    assert_violation("listed ConfigMaps as of revision 12", |history| history.listings[1].items.clear());
    assert_violation("listed ConfigMaps as of revision 12", |history| {
        history.listings[1].items.push(("k-2".into(), 4, 13));
    });
    assert_violation("returned revision 13 for a list at exactly 12", |history| {
        history.listings[1].revision = 13;
        history.listings[1].items.push(("k-2".into(), 4, 13));
    });
    assert_violation("for a list not older than 15", |history| {
        history.listings[2].consistency = Consistency::NotOlder(15)
    });
}

#[test]
fn violation_shows_shortest_invalid_prefix() {
    let violations = violations_after(|history| history.operations[5].outcome = Outcome::Found(1, 11));
    let shown = violations
        .iter()
        .find(|violation| violation.contains("not linearizable"))
        .expect("a linearizability violation");
    assert!(shown.trim_end().ends_with("Read(Some((1, 11)))"), "{shown}");
}

#[test]
fn concurrent_history_is_checked_within_timeout() {
    let mut history = History { start: 0, ..History::default() };
    let mut revision = 0;
    for step in 0..100 {
        let value = step + 1;
        let time = step * 10;
        revision += 1;
        let call = if step == 0 { Call::Create(value) } else { Call::Update(value, Some(revision - 1)) };
        history.operations.push(operation(time, time + 30, "k-1", call, Outcome::Written(revision)));
        history.operations.push(operation(time + 1, time + 40, "k-1", Call::Get, Outcome::Found(value, revision)));
        if step % 34 == 10 {
            let unknown = Outcome::Unknown(String::new());
            history.operations.push(operation(time + 2, time + 9, "k-1", Call::Patch(1000 + value), unknown.clone()));
            history.operations.push(operation(time + 2, time + 9, "k-1", Call::Delete(None), unknown));
        }
    }

    let (objects, violations) = objects::check(&history, &[]);
    assert_eq!((objects, violations), (1, Vec::new()));
}
