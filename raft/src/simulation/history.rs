//! Checks the client history against the committed log for strict serializability.
//!
//! The applied log is the total order of all writes, and is replayed through the [`Model`]. Every write response must
//! match the model at that position, every read must show the state at some revision, and no response may be older than
//! one that returned before the call was invoked. With the log as a witness of the order, the check takes linear time.
//! (Herlihy and Wing, "Linearizability", 1990; etcd's `tests/robustness`.)

use std::collections::BTreeMap;

use storage::{Command, Outcome, StoreError};

use super::{
    client::{Call, Request, Response, Watcher, number_of},
    model::Model,
    observer::Observer,
};

/// The log index of each committed call, by call number.
type CommittedCalls = BTreeMap<u64, u64>;

/// Runs all history checks, and returns the model of the committed state.
pub(super) fn check(observer: &Observer, calls: &[Call], watchers: &[Watcher]) -> Result<Model, String> {
    let mut model = Model::new();
    let mut committed = CommittedCalls::new();
    for (index, applied) in &observer.applied {
        let Some(command) = &applied.command else { continue };
        let outcome = model.apply(command);
        if !outcomes_match(command, &outcome, &applied.outcome) {
            return Err(format!("entry {index}, {command:?}, resulted in {:?}, expected {outcome:?}", applied.outcome));
        }
        if let Command::Txn(txn) = command
            && let Some(number) = number_of(txn)
            && let Some(before) = committed.insert(number, *index)
        {
            return Err(format!("call {number} was applied twice, by entries {before} and {index}"));
        }
    }

    for call in calls {
        check_call(observer, &model, &committed, call)
            .map_err(|reason| format!("call {}: {reason}: {call:?}", call.number))?;
    }

    check_order(observer, &committed, calls)?;
    check_lease_expiry(observer, calls)?;
    for watcher in watchers {
        check_watch(&model, watcher).map_err(|reason| format!("a watch of {:?}: {reason}", watcher.range))?;
    }
    Ok(model)
}

fn outcomes_match(command: &Command, model: &Outcome, found: &Outcome) -> bool {
    match command {
        Command::Txn(_) => model == found,
        // The leader proposes other commands itself too. A separate invariant checks that their outcomes agree on all
        // servers.
        _ => std::mem::discriminant(model) == std::mem::discriminant(found),
    }
}

fn check_call(observer: &Observer, model: &Model, committed: &CommittedCalls, call: &Call) -> Result<(), String> {
    let Some((returned, response)) = &call.returned else { return Ok(()) };
    let index = committed.get(&call.number);
    match (&call.request, response) {
        (Request::Txn(_), Ok(Response::Txn(response))) => {
            let index = index.ok_or("acknowledged, but never applied")?;
            let applied = &observer.applied[index];
            if applied.at < call.invoked || applied.at > *returned {
                return Err(format!("applied outside the call's interval, at {} ms", applied.at));
            }
            match &applied.outcome {
                Outcome::Txn(outcome) if outcome == response => Ok(()),
                other => Err(format!("the applied outcome was {other:?}")),
            }
        }
        (Request::Txn(_), Err(StoreError::Unavailable(reason))) if index.is_some() => {
            Err(format!("reported as having no effect ({reason}), but applied as entry {index:?}"))
        }
        (Request::Range(request), Ok(Response::Range(response))) => {
            let revision = request.revision.unwrap_or(response.revision);
            let state = model.at(revision).ok_or_else(|| format!("there is no revision {revision}"))?;
            let expected = Model::range(state, &request.range);
            if expected == response.kvs {
                return Ok(());
            }
            Err(format!("the state at revision {revision} was {expected:?}"))
        }
        (_, Err(StoreError::Corrupt { file, message })) => Err(format!("{file} is corrupt: {message}")),
        (_, Err(StoreError::FutureRevision { .. })) => {
            Err("a revision that was already observed is reported as in the future".to_owned())
        }
        (_, Err(StoreError::Compacted { requested, .. })) if *requested > model.compacted => {
            Err(format!("the compacted revision is only {}", model.compacted))
        }
        _ => Ok(()),
    }
}

/// Checks real-time order: no call observes an older revision than one that returned before it was invoked.
fn check_order(observer: &Observer, committed: &CommittedCalls, calls: &[Call]) -> Result<(), String> {
    let observed_revision = |call: &Call| match (&call.request, call.returned.as_ref()?) {
        (Request::Txn(_), (_, Ok(Response::Txn(response)))) => Some(response.revision),
        (Request::Range(request), (_, Ok(Response::Range(response)))) if request.revision.is_none() => {
            Some(response.revision)
        }
        _ => None,
    };
    let mut returns: Vec<(u64, u64, u64)> = calls
        .iter()
        .filter_map(|call| Some((call.returned.as_ref()?.0, observed_revision(call)?, call.number)))
        .collect();
    returns.sort_unstable();

    let mut floor = (0, 0);
    let mut known = returns.into_iter().peekable();

    // `calls` is ordered by invocation time.
    for call in calls {
        while let Some((_, revision, number)) = known.next_if(|(at, ..)| *at < call.invoked) {
            floor = floor.max((revision, number));
        }

        if let Some(revision) = observed_revision(call)
            && revision < floor.0
        {
            return Err(format!(
                "call {} observed revision {revision}, but call {} observed {} before it was invoked: {call:?}",
                call.number, floor.1, floor.0
            ));
        }

        if let Some(index) = committed.get(&call.number)
            && observer.applied[index].at < call.invoked
        {
            return Err(format!("call {} was applied before it was invoked", call.number));
        }
    }

    Ok(())
}

/// Checks that a lease that no client revoked does not expire before the TTL of its grant or last keep-alive. (etcd's
/// lease API.)
fn check_lease_expiry(observer: &Observer, calls: &[Call]) -> Result<(), String> {
    // The earliest expiry of each lease, in milliseconds.
    let mut until: BTreeMap<i64, u64> = BTreeMap::new();
    let mut renewals: Vec<(i64, u64, u64)> = Vec::new();
    let mut revoked: BTreeMap<i64, u64> = BTreeMap::new();
    for call in calls {
        match (&call.request, &call.returned) {
            (Request::Revoke { id }, _) => {
                revoked.entry(*id).or_insert(call.invoked);
            }
            (Request::KeepAlive { id }, Some((returned, Ok(Response::Alive(alive))))) => {
                renewals.push((*id, *returned, call.invoked + u64::try_from(alive.as_millis()).unwrap_or(u64::MAX)));
            }
            _ => {}
        }
    }

    for (index, applied) in &observer.applied {
        match (&applied.command, &applied.outcome) {
            (Some(Command::LeaseGrant { id, ttl_seconds }), Outcome::Granted(_)) => {
                until.insert(*id, applied.at + ttl_seconds * 1000);
            }
            (Some(Command::LeaseRevoke { id }), Outcome::Done { .. }) => {
                if revoked.get(id).is_some_and(|at| *at <= applied.at) {
                    continue;
                }
                let earlier_renewals =
                    renewals.iter().filter(|(lease, returned, _)| lease == id && *returned < applied.at);
                let earliest =
                    earlier_renewals.map(|(.., until)| *until).chain(until.get(id).copied()).max().unwrap_or(0);

                // Allow for the granularity of simulated time.
                if applied.at + 2 * super::host::STEP < earliest {
                    return Err(format!(
                        "lease {id} expired at {} ms in entry {index}, but was valid until {earliest}",
                        applied.at
                    ));
                }
            }
            _ => {}
        }
    }

    Ok(())
}

/// Ordered, unique, atomic, reliable, resumable. (etcd's watch guarantees.)
fn check_watch(model: &Model, watcher: &Watcher) -> Result<(), String> {
    for segment in &watcher.segments {
        let mut next = segment.start;
        for batch in &segment.batches {
            let (upto, events) = (batch.revision, &batch.events);
            if !events.is_empty() && upto < next {
                return Err(format!("revision {upto} arrived after all revisions before {next} were delivered"));
            }

            let expected_at = |revision: u64| -> Vec<_> {
                let changes = model.changes.get(&revision).into_iter().flatten();
                changes.filter(|(key, _)| watcher.range.contains(key)).collect()
            };
            let before = if events.is_empty() { upto + 1 } else { upto };
            if let Some(missed) = (next..before).find(|revision| !expected_at(*revision).is_empty()) {
                return Err(format!("revision {missed} was not delivered before {upto}: {:?}", expected_at(missed)));
            }

            if !events.is_empty() {
                let found: Vec<_> = events
                    .iter()
                    .map(|event| {
                        let put = event.kind == storage::EventKind::Put;
                        (event.kv.key.clone(), put.then(|| event.kv.clone()))
                    })
                    .collect();

                if !expected_at(upto).into_iter().eq(&found) {
                    return Err(format!(
                        "revision {upto} was delivered as {found:?}, expected {:?}",
                        expected_at(upto)
                    ));
                }
            }

            next = next.max(upto + 1);
        }
    }

    Ok(())
}
