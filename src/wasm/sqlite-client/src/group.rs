//! Transactions that share one commit.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use sqlite_proto::{Page, page_count};
use tokio::sync::watch;

use crate::Error;

/// The changed pages of a file, by number.
pub(crate) type Pages = BTreeMap<u32, Bytes>;

/// Consecutive transactions, which the servers apply together or not at all.
#[derive(Default)]
pub(crate) struct Group {
    pub pages: Arc<Pages>,
    /// The size of the file after the last transaction.
    pub size: u64,
    transactions: usize,
    outcome: watch::Sender<Option<Result<(), Error>>>,
}

impl Group {
    /// Adds a transaction that leaves the file with `size` bytes.
    pub fn add(&mut self, pages: impl Iterator<Item = Page>, size: u64) {
        let all = Arc::make_mut(&mut self.pages);
        all.split_off(&page_count(size));
        all.extend(pages.map(|page| (page.number, page.data)));

        self.size = size;
        self.transactions += 1;
    }

    /// Returns the receipt of a transaction in the group, or of one that has only read its pages.
    pub fn receipt(&self, is_member: bool) -> Receipt {
        Receipt { outcome: self.outcome.subscribe(), is_member }
    }

    pub fn resolve(self, outcome: Result<(), Error>) {
        self.outcome.send_replace(Some(match outcome {
            // Some of the transactions may fit on their own.
            Err(Error::Full(_)) if self.transactions > 1 => Err(Error::Conflict),
            outcome => outcome,
        }));
    }
}

/// The condition on which the result of a transaction holds: that a group commits.
#[derive(Clone)]
#[must_use]
pub struct Receipt {
    outcome: watch::Receiver<Option<Result<(), Error>>>,
    is_member: bool,
}

impl Receipt {
    /// Whether the transaction has changes in the group.
    pub fn is_member(&self) -> bool {
        self.is_member
    }

    /// Returns once a majority of the servers has the group on disk. After an error, the transaction's result must be discarded.
    pub async fn wait(mut self) -> Result<(), Error> {
        let outcome = self.outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        let abandoned = || Error::Unavailable("the commit's executor has stopped".to_owned());
        let outcome = outcome.unwrap_or_else(|| Err(Error::UnknownOutcome(abandoned().into())));
        if self.is_member { outcome } else { outcome.map_err(successor_error) }
    }
}

/// Returns the error of a transaction that has read the pages of a group that failed with `error`. It has certainly had no effect.
pub(crate) fn successor_error(error: Error) -> Error {
    match error {
        Error::UnknownOutcome(cause) => successor_error(*cause),
        Error::Full(_) => Error::Conflict,
        error => error,
    }
}
