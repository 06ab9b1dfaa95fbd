//! The operations of the bank's clients, and their results.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The number of accounts. Each starts with a balance of 0, and may be overdrawn.
pub const ACCOUNTS: usize = 8;

/// A transfer as the ledger stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// Unique within the database.
    pub id: u64,
    /// The account that is debited.
    pub source: usize,
    /// The account that is credited.
    pub target: usize,
    /// The amount.
    pub amount: i64,
}

/// The result of one statement that reads every table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The number of ledger entries.
    pub sequence: usize,
    /// The ID in the last entry.
    pub last_transfer: Option<u64>,
    /// The balance of each account.
    pub balances: [i64; ACCOUNTS],
    /// The size of the attachment in pages. Each large transfer replaces the attachment.
    pub attachment_parts: u32,
    /// The IDs of the transfers that wrote those pages.
    pub attachment_transfers: Vec<u64>,
}

/// The whole database, as one replica sees it while no client is running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Audit {
    /// The output of `PRAGMA integrity_check`.
    pub integrity: String,
    /// The state at the end of `ledger`.
    pub state: State,
    /// The transfers and their sequence numbers, in ascending order.
    pub ledger: Vec<(usize, Transfer)>,
}

/// One request. Its times are relative to a common start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Operation {
    /// The index of the replica that received it.
    pub replica: usize,
    /// A time before it was sent.
    pub start: Duration,
    /// A time after its response arrived, or after the client gave up.
    pub end: Duration,
    /// The request and its result.
    pub call: Call,
}

/// A request and its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Call {
    /// A transfer.
    Write {
        /// The ledger entry.
        transfer: Transfer,
        /// The size of its attachment in pages, or 0.
        attachment_parts: u32,
        /// The result.
        outcome: Outcome,
    },
    /// Consecutive reads on one connection.
    Read(Vec<State>),
    /// Any request that reported a damaged database.
    Corrupt(String),
}

/// The result of a transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Outcome {
    /// It is in the ledger with this sequence number.
    Committed(usize),
    /// It will never be in the ledger.
    Failed(String),
    /// It may commit, even after the request has ended.
    Unknown(String),
}

impl Operation {
    /// Whether this is an acknowledged transfer.
    pub fn is_commit(&self) -> bool {
        matches!(self.call, Call::Write { outcome: Outcome::Committed(_), .. })
    }
}
