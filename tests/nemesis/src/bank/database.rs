//! The client of one database. It records each request for the checker. Requests block the calling thread.

use std::{
    fs::File,
    io::{self, BufWriter, Write},
    path::Path,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use rand::{RngExt, rngs::StdRng};
use serde::de::DeserializeOwned;

use super::{
    check::{Checker, Stats},
    history::{ACCOUNTS, Audit, Call, Operation, Outcome, Transfer},
    replica::{Replica, RequestError},
};

/// An audit may fetch every page in a round trip of its own.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(300);

/// The SQL that a transfer uses.
#[derive(Debug, Clone, Copy)]
pub enum Method {
    /// One statement, outside a transaction.
    Statement,
    /// A transaction that reads before it writes.
    Transaction,
    /// A transaction that also writes this many pages.
    Large(u32),
    /// A transaction that holds the write lock for this long before it commits.
    Slow(Duration),
}

/// One database of the bank, and its history.
#[derive(Debug)]
pub struct Database {
    name: &'static str,
    epoch: Instant,
    next_id: AtomicU64,
    /// The operations since the last audit, in the order in which they ended.
    operations: Mutex<Vec<Operation>>,
    checker: Mutex<Checker>,
}

impl Database {
    pub fn new(name: &'static str) -> Self {
        Self {
            name,
            epoch: Instant::now(),
            next_id: AtomicU64::new(1),
            operations: Mutex::default(),
            checker: Mutex::default(),
        }
    }

    /// Creates the tables and the accounts. It is idempotent.
    pub fn create(&self, replica: &Replica) -> Result<(), RequestError> {
        replica.request(&format!("/{}/create/{ACCOUNTS}", self.name), |_, _| {})
    }

    /// Transfers a random amount. With [`Method::Slow`], it calls `on_locked` while the replica holds the write lock.
    pub fn transfer(&self, replica: &Replica, method: Method, random: &mut StdRng, mut on_locked: impl FnMut()) {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let source = random.random_range(0..ACCOUNTS);
        let target = (source + random.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let amount = random.random_range(1..1000);
        let (route, attachment_parts) = match method {
            Method::Statement => ("statement".to_owned(), 0),
            Method::Transaction => ("transaction/0/0".to_owned(), 0),
            Method::Large(parts) => (format!("transaction/{parts}/0"), parts),
            Method::Slow(hold) => (format!("transaction/0/{}", hold.as_millis()), 0),
        };

        let start = self.epoch.elapsed();
        let mut sequence = None;
        let path = format!("/{}/{route}/{id}/{source}/{target}/{amount}", self.name);
        let result = replica.request(&path, |tag, payload| match tag {
            "locked" => on_locked(),
            _ => sequence = Some(parse(payload)),
        });

        let outcome = match (sequence, result) {
            (Some(Ok(sequence)), _) => Outcome::Committed(sequence),
            (None, Err(RequestError::NotSent(_))) => return,
            (None, Err(RequestError::Failed(message))) => Outcome::Failed(message),
            (None, Err(RequestError::Unknown(message))) => Outcome::Unknown(message),
            (None, Ok(())) => return self.record(replica, start, Call::Corrupt("no sequence number".to_owned())),
            (Some(Err(message)), _) | (None, Err(RequestError::Corrupt(message))) => {
                return self.record(replica, start, Call::Corrupt(message));
            }
        };
        let transfer = Transfer { id, source, target, amount };
        self.record(replica, start, Call::Write { transfer, attachment_parts, outcome });
    }

    /// Reads the state `times` in quick succession. Returns whether that succeeded.
    pub fn read(&self, replica: &Replica, times: u32) -> bool {
        let start = self.epoch.elapsed();
        let mut states = Vec::new();
        let result = replica.request(&format!("/{}/read/{times}", self.name), |_, state| states.push(parse(state)));
        let call = match result {
            Ok(()) => states.into_iter().collect::<Result<_, _>>().map_or_else(Call::Corrupt, Call::Read),
            Err(RequestError::Corrupt(message)) => Call::Corrupt(message),
            Err(_) => return false,
        };
        self.record(replica, start, call);
        true
    }

    /// Runs `PRAGMA integrity_check`, and reads the whole database.
    pub fn audit(&self, replica: &Replica) -> Result<Audit, RequestError> {
        let replica = Replica { timeout: AUDIT_TIMEOUT, ..replica.clone() };
        let mut lines = Vec::new();
        replica.request(&format!("/{}/audit", self.name), |_, payload| lines.push(payload.to_owned()))?;
        let [integrity, state, ledger] = &lines[..] else {
            return Err(RequestError::Corrupt(format!("the audit has {} lines", lines.len())));
        };

        let state = parse(state).map_err(RequestError::Corrupt)?;
        let ledger = parse(ledger).map_err(RequestError::Corrupt)?;
        Ok(Audit { integrity: integrity.clone(), state, ledger })
    }

    /// Checks the operations since the last audit, and returns the violations. If there are any, it saves the history in
    /// `dir`.
    pub fn check(&self, audit: &Audit, dir: &Path) -> Vec<String> {
        let operations = std::mem::take(&mut *lock(&self.operations));
        let anomalies = lock(&self.checker).check(&operations, audit);
        let mut violations: Vec<_> = anomalies.iter().map(|anomaly| format!("bank/{}: {anomaly}", self.name)).collect();

        let path = dir.join(format!("bank-{}.jsonl", self.name));
        if !violations.is_empty()
            && let Err(error) = save(&operations, audit, &path)
        {
            violations.push(format!("failed to write the history to {}: {error}", path.display()));
        }
        violations
    }

    pub fn stats(&self) -> Stats {
        lock(&self.checker).stats()
    }

    /// Returns the time from `since` until the replica acknowledged a transfer that started later.
    pub fn time_to_commit(&self, replica: &Replica, since: Instant) -> Result<Duration, String> {
        let since = since.duration_since(self.epoch);
        let operations = lock(&self.operations);
        let recent = &operations[operations.partition_point(|operation| operation.end < since)..];
        let mut writes = recent
            .iter()
            .filter(|operation| operation.replica == replica.index && matches!(operation.call, Call::Write { .. }));

        match writes.clone().find(|write| write.start >= since && write.is_commit()) {
            Some(commit) => Ok(commit.end - since),
            None => {
                Err(format!("the bank on {} commits nothing; its last write: {:?}", replica.node, writes.next_back()))
            }
        }
    }

    /// Returns the longest interval between two acknowledged transfers since the last audit.
    pub fn longest_stall(&self) -> Duration {
        let operations = lock(&self.operations);
        let commits: Vec<_> = operations.iter().filter(|operation| operation.is_commit()).collect();
        commits.windows(2).map(|pair| pair[1].end - pair[0].end).max().unwrap_or_default()
    }

    fn record(&self, replica: &Replica, start: Duration, call: Call) {
        let mut operations = lock(&self.operations);
        operations.push(Operation { replica: replica.index, start, end: self.epoch.elapsed(), call });
    }
}

fn parse<T: DeserializeOwned>(json: &str) -> Result<T, String> {
    serde_json::from_str(json).map_err(|error| format!("failed to parse {json:.300}: {error}"))
}

fn save(operations: &[Operation], audit: &Audit, path: &Path) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    for operation in operations {
        writeln!(file, "{}", serde_json::to_string(operation)?)?;
    }
    writeln!(file, "{}", serde_json::to_string(audit)?)?;
    file.flush()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
