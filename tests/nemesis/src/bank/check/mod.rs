//! Checks that a bank's history is strictly serializable.
//!
//! No search is needed, because the ledger is the only candidate for the order of the transfers, and each read names its
//! position in it. The history is strictly serializable if and only if:
//!
//! 1. The ledger has each acknowledged transfer at its sequence number, no failed transfer, and nothing twice or unrequested.
//! 2. Each read equals the result of replaying the ledger up to the read's position.
//! 3. No operation has an earlier position than one that ended before it started.
//!
//! Each audit must also extend the previous one. A check takes O(n log n) time.

#[cfg(test)]
mod tests;

use std::{collections::HashMap, ops::AddAssign, time::Duration};

use super::history::{Audit, Call, Operation, Outcome, State, Transfer};

/// A violation of strict serializability, durability or integrity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum Anomaly {
    #[error("the database is corrupt: {0}")]
    Corrupt(String),
    #[error("ledger entry {0} was lost or changed after an earlier audit")]
    Rewritten(usize),
    #[error("the ledger skips sequence number {0}")]
    Gap(usize),
    #[error("the ledger has {0:?}, which was not requested")]
    Unrequested(Transfer),
    #[error("the ledger has {0:?} twice")]
    Duplicate(Transfer),
    #[error("a failed transfer is in the ledger: {0:?}")]
    FailedButPresent(Box<Operation>),
    #[error("an acknowledged transfer is not in the ledger at its sequence number: {0:?}")]
    Lost(Box<Operation>),
    #[error("a read returned {actual:?}, but the ledger gives {expected:?}")]
    WrongRead { actual: Box<State>, expected: Option<Box<State>> },
    #[error("{0:?} went back to an earlier state")]
    NonMonotonicRead(Box<Operation>),
    #[error("{later:?} is ordered before {earlier:?}, which had ended by then")]
    RealTime { earlier: Box<Operation>, later: Box<Operation> },
    #[error("{0:?} misses entries of an earlier audit")]
    BeforeAudit(Box<Operation>),
}

/// Counts of what the checker has verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Acknowledged transfers.
    pub commits: u64,
    /// Those of them with an attachment.
    pub large_commits: u64,
    /// Transfers that definitely failed.
    pub failed: u64,
    /// Transfers with an unknown outcome.
    pub unknown: u64,
    /// Statements that read all balances.
    pub reads: u64,
    /// Runs of `PRAGMA integrity_check`.
    pub audits: u64,
}

impl AddAssign for Stats {
    fn add_assign(&mut self, other: Self) {
        self.commits += other.commits;
        self.large_commits += other.large_commits;
        self.failed += other.failed;
        self.unknown += other.unknown;
        self.reads += other.reads;
        self.audits += other.audits;
    }
}

/// Checks the history of one database, one audit at a time.
#[derive(Debug)]
pub struct Checker {
    /// The ledger as of the last audit.
    ledger: Vec<Transfer>,
    /// The state after each prefix of `ledger`, including the empty one.
    states: Vec<State>,
    /// Every transfer that was requested, by ID. One with an unknown outcome may appear in any later audit.
    writes: HashMap<u64, Operation>,
    /// The sequence numbers in `ledger`, by ID.
    sequences: HashMap<u64, usize>,
    stats: Stats,
}

impl Default for Checker {
    fn default() -> Self {
        Self {
            ledger: Vec::new(),
            states: vec![State::default()],
            writes: HashMap::new(),
            sequences: HashMap::new(),
            stats: Stats::default(),
        }
    }
}

/// An operation's position in the serial order. A read of a state comes after the transfer that produced it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    sequence: usize,
    is_read: bool,
}

/// The positions of an operation's first and last statement.
struct Span<'a> {
    operation: &'a Operation,
    first: Position,
    last: Position,
    /// `None` if the outcome is unknown, because the transfer may then commit at any later time.
    end: Option<Duration>,
}

impl Checker {
    /// Checks `operations`, which started after the previous audit and ended before `audit`.
    pub fn check(&mut self, operations: &[Operation], audit: &Audit) -> Vec<Anomaly> {
        self.record(operations);
        let audited = self.ledger.len();
        let mut anomalies = Vec::new();
        if audit.integrity != "ok" {
            anomalies.push(Anomaly::Corrupt(audit.integrity.clone()));
        }

        // Without a valid ledger, the other checks have no order to compare with.
        if let Err(anomaly) = self.extend_ledger(&audit.ledger) {
            anomalies.push(anomaly);
            return anomalies;
        }
        anomalies.extend(compare(&audit.state, self.states.last()).err());

        let mut spans = Vec::new();
        for operation in operations {
            match self.locate(operation) {
                Ok(span) => spans.extend(span),
                Err(anomaly) => anomalies.push(anomaly),
            }
        }

        let audit_position = Position { sequence: audited, is_read: true };
        let stale = spans.iter().filter(|span| span.first < audit_position);
        anomalies.extend(stale.map(|span| Anomaly::BeforeAudit(span.operation.clone().into())));
        anomalies.extend(check_real_time(&spans));
        anomalies
    }

    /// Returns the counts of all checks so far.
    pub fn stats(&self) -> Stats {
        self.stats
    }

    fn record(&mut self, operations: &[Operation]) {
        self.stats.audits += 1;
        for operation in operations {
            match &operation.call {
                Call::Write { transfer, attachment_parts, outcome } => {
                    self.writes.insert(transfer.id, operation.clone());
                    self.stats.large_commits += u64::from(operation.is_commit() && *attachment_parts > 0);
                    match outcome {
                        Outcome::Committed(_) => self.stats.commits += 1,
                        Outcome::Failed(_) => self.stats.failed += 1,
                        Outcome::Unknown(_) => self.stats.unknown += 1,
                    }
                }
                Call::Read(states) => self.stats.reads += states.len() as u64,
                Call::Corrupt(_) => {}
            }
        }
    }

    /// Checks that `ledger` extends the previous one, and replays its new entries.
    fn extend_ledger(&mut self, ledger: &[(usize, Transfer)]) -> Result<(), Anomaly> {
        for (index, known) in self.ledger.iter().enumerate() {
            if ledger.get(index) != Some(&(index + 1, *known)) {
                return Err(Anomaly::Rewritten(index + 1));
            }
        }

        for &(sequence, transfer) in &ledger[self.ledger.len()..] {
            if sequence != self.ledger.len() + 1 {
                return Err(Anomaly::Gap(self.ledger.len() + 1));
            }
            if self.sequences.contains_key(&transfer.id) {
                return Err(Anomaly::Duplicate(transfer));
            }

            let attachment_parts = self.requested_attachment(transfer)?;
            self.states.push(apply(&self.states[sequence - 1], transfer, attachment_parts));
            self.sequences.insert(transfer.id, sequence);
            self.ledger.push(transfer);
        }
        Ok(())
    }

    /// Returns the size of a ledger entry's attachment, if a request may have committed the entry.
    fn requested_attachment(&self, entry: Transfer) -> Result<u32, Anomaly> {
        let operation = self.writes.get(&entry.id).ok_or(Anomaly::Unrequested(entry))?;
        match &operation.call {
            Call::Write { outcome: Outcome::Failed(_), .. } => Err(Anomaly::FailedButPresent(operation.clone().into())),
            Call::Write { transfer, attachment_parts, .. } if *transfer == entry => Ok(*attachment_parts),
            _ => Err(Anomaly::Unrequested(entry)),
        }
    }

    /// Checks an operation's result against the ledger. Returns `None` if it had no effect and returned nothing.
    fn locate<'a>(&self, operation: &'a Operation) -> Result<Option<Span<'a>>, Anomaly> {
        match &operation.call {
            Call::Write { transfer, outcome, .. } => {
                let sequence = self.sequences.get(&transfer.id).copied();
                if matches!(outcome, Outcome::Committed(acknowledged) if sequence != Some(*acknowledged)) {
                    return Err(Anomaly::Lost(operation.clone().into()));
                }

                let position = sequence.map(|sequence| Position { sequence, is_read: false });
                let end = operation.is_commit().then_some(operation.end);
                Ok(position.map(|position| Span { operation, first: position, last: position, end }))
            }
            Call::Read(states) => {
                for state in states {
                    compare(state, self.states.get(state.sequence))?;
                }
                if !states.is_sorted_by_key(|state| state.sequence) {
                    return Err(Anomaly::NonMonotonicRead(operation.clone().into()));
                }

                let (Some(first), Some(last)) = (states.first(), states.last()) else { return Ok(None) };
                let position = |state: &State| Position { sequence: state.sequence, is_read: true };
                Ok(Some(Span { operation, first: position(first), last: position(last), end: Some(operation.end) }))
            }
            Call::Corrupt(message) => Err(Anomaly::Corrupt(message.clone())),
        }
    }
}

/// The sequential model: returns the state after a transfer.
fn apply(before: &State, transfer: Transfer, attachment_parts: u32) -> State {
    let mut state = State { sequence: before.sequence + 1, last_transfer: Some(transfer.id), ..before.clone() };
    state.balances[transfer.source] -= transfer.amount;
    state.balances[transfer.target] += transfer.amount;
    if attachment_parts > 0 {
        state.attachment_parts = attachment_parts;
        state.attachment_transfers = vec![transfer.id];
    }
    state
}

fn compare(actual: &State, expected: Option<&State>) -> Result<(), Anomaly> {
    if Some(actual) == expected {
        return Ok(());
    }
    Err(Anomaly::WrongRead { actual: actual.clone().into(), expected: expected.cloned().map(Box::new) })
}

/// Compares each operation with the one that has the latest position among those that ended before it started.
fn check_real_time(spans: &[Span<'_>]) -> Vec<Anomaly> {
    let mut by_start: Vec<&Span<'_>> = spans.iter().collect();
    by_start.sort_by_key(|span| span.operation.start);
    let mut by_end: Vec<(Duration, &Span<'_>)> = spans.iter().filter_map(|span| Some((span.end?, span))).collect();
    by_end.sort_by_key(|(end, _)| *end);

    let mut ended = by_end.into_iter().peekable();
    let mut latest: Option<&Span<'_>> = None;
    let mut anomalies = Vec::new();
    for span in by_start {
        while let Some((_, earlier)) = ended.next_if(|(end, _)| *end < span.operation.start) {
            if latest.is_none_or(|latest| latest.last < earlier.last) {
                latest = Some(earlier);
            }
        }

        if let Some(latest) = latest.filter(|latest| span.first < latest.last) {
            let earlier = latest.operation.clone().into();
            anomalies.push(Anomaly::RealTime { earlier, later: span.operation.clone().into() });
        }
    }
    anomalies
}
