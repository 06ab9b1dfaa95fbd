//! Each test damages a valid history in one way.

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;
use crate::bank::history::ACCOUNTS;

/// The only transfer with an attachment.
const LARGE: u64 = 2;

macro_rules! assert_anomaly {
    ($anomalies:expr, $pattern:pat) => {
        let anomalies = $anomalies;
        assert!(matches!(anomalies[..], [$pattern]), "{anomalies:?}");
    };
}

fn transfer(id: u64) -> Transfer {
    let source = id as usize % ACCOUNTS;
    Transfer { id, source, target: (source + 1) % ACCOUNTS, amount: 10 * id as i64 }
}

fn attachment_parts(id: u64) -> u32 {
    if id == LARGE { 300 } else { 0 }
}

fn operation(start: u64, end: u64, call: Call) -> Operation {
    Operation { replica: 0, start: Duration::from_millis(start), end: Duration::from_millis(end), call }
}

fn write(start: u64, end: u64, id: u64, outcome: Outcome) -> Operation {
    operation(start, end, Call::Write { transfer: transfer(id), attachment_parts: attachment_parts(id), outcome })
}

/// Returns the acknowledged transfer whose ID is also its sequence number.
fn commit(start: u64, end: u64, id: u64) -> Operation {
    write(start, end, id, Outcome::Committed(id as usize))
}

fn unknown(start: u64, end: u64, id: u64) -> Operation {
    write(start, end, id, Outcome::Unknown("timeout".to_owned()))
}

fn read(start: u64, end: u64, ids: &[u64]) -> Operation {
    operation(start, end, Call::Read(vec![state(ids)]))
}

fn state(ids: &[u64]) -> State {
    ids.iter().fold(State::default(), |state, id| apply(&state, transfer(*id), attachment_parts(*id)))
}

fn audit(ids: &[u64]) -> Audit {
    let ledger = (1..).zip(ids.iter().copied().map(transfer)).collect();
    Audit { integrity: "ok".to_owned(), state: state(ids), ledger }
}

fn check(operations: &[Operation], ledger: &[u64]) -> Vec<Anomaly> {
    Checker::default().check(operations, &audit(ledger))
}

#[test]
fn model_moves_the_amount_and_keeps_the_last_attachment() {
    let expected = State {
        sequence: 3,
        last_transfer: Some(3),
        balances: [0, -10, -10, -10, 30, 0, 0, 0],
        attachment_parts: 300,
        attachment_transfers: vec![LARGE],
    };
    assert_eq!(state(&[1, 2, 3]), expected);
}

#[test]
fn concurrent_operations_may_take_effect_in_any_order() {
    let history = [commit(0, 9, 2), commit(1, 8, 1), read(2, 7, &[1, 2]), read(3, 4, &[]), read(10, 11, &[1, 2])];
    let mut checker = Checker::default();
    assert_eq!(checker.check(&history, &audit(&[1, 2])), []);
    assert_eq!(checker.stats(), Stats { commits: 2, large_commits: 1, reads: 3, audits: 1, ..Stats::default() });
}

#[test]
fn unknown_transfer_may_commit_late_or_never() {
    let history = [unknown(0, 1, 2), commit(2, 3, 1), read(4, 5, &[1])];
    assert_eq!(check(&history, &[1, 2]), []);

    let mut checker = Checker::default();
    assert_eq!(checker.check(&history, &audit(&[1])), []);
    assert_eq!(checker.check(&[], &audit(&[1, 2])), []);
}

#[test]
fn lost_commit_is_detected() {
    assert_anomaly!(check(&[commit(0, 1, 1), commit(2, 3, 2)], &[1]), Anomaly::Lost(_));
}

#[test]
fn two_commits_with_one_sequence_number_are_detected() {
    assert_anomaly!(check(&[commit(0, 1, 1), write(0, 1, 2, Outcome::Committed(1))], &[1, 2]), Anomaly::Lost(_));
}

#[test]
fn failed_transfer_in_the_ledger_is_detected() {
    let history = [write(0, 1, 1, Outcome::Failed("locked".to_owned()))];
    assert_eq!(check(&history, &[]), []);
    assert_anomaly!(check(&history, &[1]), Anomaly::FailedButPresent(_));
}

#[test]
fn transfer_that_is_applied_twice_is_detected() {
    assert_anomaly!(check(&[commit(0, 1, 1)], &[1, 1]), Anomaly::Duplicate(_));
}

#[test]
fn unrequested_or_altered_entry_is_detected() {
    assert_anomaly!(check(&[], &[1]), Anomaly::Unrequested(_));

    let mut altered = audit(&[1]);
    altered.ledger[0].1.amount += 1;
    assert_anomaly!(Checker::default().check(&[commit(0, 1, 1)], &altered), Anomaly::Unrequested(_));
}

#[test]
fn gap_in_the_ledger_is_detected() {
    let mut audit = audit(&[1, 2]);
    audit.ledger.remove(0);
    assert_anomaly!(Checker::default().check(&[unknown(0, 1, 1), commit(2, 3, 2)], &audit), Anomaly::Gap(1));
}

#[test]
fn lost_update_is_detected() {
    let mut audit = audit(&[1, 2]);
    audit.state.balances = state(&[2]).balances;
    assert_anomaly!(Checker::default().check(&[commit(0, 1, 1), commit(0, 1, 2)], &audit), Anomaly::WrongRead { .. });
}

#[test]
fn torn_read_is_detected() {
    let tears: [fn(&mut State); 3] =
        [|torn| torn.balances[3] = 0, |torn| torn.attachment_parts -= 1, |torn| torn.attachment_transfers.push(1)];
    for tear in tears {
        let mut torn = state(&[1, 2]);
        tear(&mut torn);
        let history = [commit(0, 1, 1), commit(2, 5, 2), operation(3, 4, Call::Read(vec![torn]))];
        assert_anomaly!(check(&history, &[1, 2]), Anomaly::WrongRead { .. });
    }
}

#[test]
fn read_of_a_transfer_that_never_committed_is_detected() {
    assert_anomaly!(check(&[unknown(0, 3, 1), read(1, 2, &[1])], &[]), Anomaly::WrongRead { expected: None, .. });
    assert_anomaly!(check(&[unknown(0, 3, 3), read(1, 2, &[3]), commit(4, 5, 1)], &[1]), Anomaly::WrongRead { .. });
}

#[test]
fn stale_read_is_detected() {
    assert_anomaly!(check(&[commit(0, 1, 1), read(2, 3, &[])], &[1]), Anomaly::RealTime { .. });
}

#[test]
fn read_that_is_older_than_an_earlier_read_is_detected() {
    assert_anomaly!(check(&[commit(0, 9, 1), read(1, 2, &[1]), read(3, 4, &[])], &[1]), Anomaly::RealTime { .. });
}

#[test]
fn read_from_the_future_is_detected() {
    assert_anomaly!(check(&[read(0, 1, &[1]), unknown(2, 3, 1)], &[1]), Anomaly::RealTime { .. });
}

#[test]
fn commits_out_of_real_time_order_are_detected() {
    assert_anomaly!(check(&[commit(0, 1, 2), commit(2, 3, 1)], &[1, 2]), Anomaly::RealTime { .. });
}

#[test]
fn consecutive_reads_that_go_back_are_detected() {
    let reads = operation(1, 2, Call::Read(vec![state(&[]), state(&[1]), state(&[])]));
    assert_anomaly!(check(&[commit(0, 9, 1), reads], &[1]), Anomaly::NonMonotonicRead(_));
}

#[test]
fn loss_or_stale_read_after_an_audit_is_detected() {
    let audited = || {
        let mut checker = Checker::default();
        assert_eq!(checker.check(&[unknown(0, 1, 1)], &audit(&[1])), []);
        checker
    };
    assert_anomaly!(audited().check(&[], &audit(&[])), Anomaly::Rewritten(1));
    assert_anomaly!(audited().check(&[read(2, 3, &[])], &audit(&[1])), Anomaly::BeforeAudit(_));
}

#[test]
fn corruption_is_detected() {
    let damaged = Audit { integrity: "Page 7: never used".to_owned(), ..audit(&[]) };
    assert_anomaly!(Checker::default().check(&[], &damaged), Anomaly::Corrupt(_));
    assert_anomaly!(check(&[operation(0, 1, Call::Corrupt("malformed".to_owned()))], &[]), Anomaly::Corrupt(_));
}

#[test]
fn real_time_check_agrees_with_comparing_all_pairs() {
    let ledger = [1, 2, 3];
    let mut verdicts = [0; 2];
    for seed in 0..2000 {
        let mut random = StdRng::seed_from_u64(seed);
        // In serial order: each transfer, and then a read of it.
        let mut history = Vec::new();
        for (index, id) in ledger.into_iter().enumerate() {
            let [write_start, read_start] = [(); 2].map(|()| 3 * id + random.random_range(0..12));
            history.push(commit(write_start, write_start + random.random_range(0..8), id));
            history.push(read(read_start, read_start + random.random_range(0..8), &ledger[..=index]));
        }

        let is_inverted = |index: usize| history[index..].iter().any(|later| later.end < history[index].start);
        let is_valid = !(0..history.len()).any(is_inverted);
        assert_eq!(check(&history, &ledger).is_empty(), is_valid, "seed {seed}");
        verdicts[usize::from(is_valid)] += 1;
    }
    assert!(verdicts.iter().all(|count| *count > 100), "{verdicts:?}");
}
