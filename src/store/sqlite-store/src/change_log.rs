//! The pages that the recent commits of a database changed, so that clients invalidate only those.
//!
//! The log is in the leader's memory, and has its attempts to commit small transactions. It lacks large ones, and those of other
//! leaders, which a deposed leader can already see in its replica. A client whose cache is older than such a commit drops all of it.

use std::collections::{BTreeSet, VecDeque};

use sqlite_proto::TransactionId;

use crate::layout::StoredHead;

/// Maximum total of the entries' page numbers, counting an entry itself as one.
const NUMBERS_MAX: usize = 4096;

/// Attempts to commit, oldest first.
#[derive(Default)]
pub(crate) struct ChangeLog {
    entries: VecDeque<Entry>,
    numbers: usize,
}

struct Entry {
    transaction: TransactionId,
    base_version: u64,
    /// The transaction that created `base_version`.
    base_transaction: Option<TransactionId>,
    numbers: Vec<u32>,
}

impl ChangeLog {
    /// Records a commit before it is proposed, because readers can see it before its proposer does.
    pub fn push(&mut self, base: &StoredHead, transaction: TransactionId, numbers: Vec<u32>) {
        self.numbers += numbers.len() + 1;
        let base_transaction = base.transaction();
        self.entries.push_back(Entry { transaction, base_version: base.version, base_transaction, numbers });
        while self.numbers > NUMBERS_MAX
            && let Some(oldest) = self.entries.pop_front()
        {
            self.numbers -= oldest.numbers.len() + 1;
        }
    }

    /// Returns the pages that changed after the version `old`, or `None` unless the log has every commit from there to `head`.
    pub fn between(&self, old: u64, head: &StoredHead) -> Option<BTreeSet<u32>> {
        let mut changed = BTreeSet::new();
        let mut version = head.version;
        let mut transaction = head.transaction();
        let mut entries = self.entries.iter().rev();
        while version > old {
            let entry = entries.find(|entry| Some(entry.transaction) == transaction)?;
            changed.extend(&entry.numbers);
            version = entry.base_version;
            transaction = entry.base_transaction;
        }
        (version == old).then_some(changed)
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn reported_changes_are_the_pages_that_differ() {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut log = ChangeLog::default();
            // The version in which each page last changed, for each head.
            let mut heads = vec![(StoredHead::default(), [0_u64; 64])];
            let mut reported = 0;

            for version in 1..1000 {
                let (base, pages) = &heads[heads.len() - 1];
                let mut pages = *pages;
                let numbers: Vec<u32> = (0..random.random_range(0..30)).map(|_| random.random_range(0..64)).collect();
                numbers.iter().for_each(|number| pages[*number as usize] = version);

                // The log misses some commits, and some of its attempts fail.
                let transaction = TransactionId { client: random.random_range(0..3), sequence: version };
                if random.random_ratio(49, 50) {
                    log.push(base, transaction, numbers);
                }
                if random.random_ratio(2, 3) {
                    let record = base.successor(String::new(), 0, transaction);
                    heads.push((StoredHead { record, version }, pages));
                }

                let recent = &heads[heads.len().saturating_sub(20)..];
                let [(old, old_pages), (new, new_pages)] =
                    [(); 2].map(|()| &recent[random.random_range(0..recent.len())]);
                if let Some(changed) = log.between(old.version, new) {
                    let differing = (0..64).filter(|number| old_pages[*number as usize] != new_pages[*number as usize]);
                    assert!(differing.eq(changed), "seed {seed}: {} to {}", old.version, new.version);
                    reported += 1;
                }
                assert!(log.numbers <= NUMBERS_MAX);
            }
            assert!(reported > 200, "seed {seed}");
        }
    }
}
