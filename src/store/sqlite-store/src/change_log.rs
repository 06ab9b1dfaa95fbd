//! The pages that the recent commits of a database changed, so that clients invalidate only those.
//!
//! The log is in the leader's memory. A client whose cache is older than the log drops all of it.

use std::collections::{BTreeSet, VecDeque};

/// Maximum total of the entries' page numbers, counting an entry itself as one.
const NUMBERS_MAX: usize = 4096;

/// Consecutive attempts to commit. One that failed only makes clients invalidate more than necessary.
#[derive(Default)]
pub(crate) struct ChangeLog {
    entries: VecDeque<Entry>,
    numbers: usize,
}

struct Entry {
    base_version: u64,
    numbers: Vec<u32>,
}

impl ChangeLog {
    /// Records a commit before it is proposed, because readers can see it before its proposer does.
    pub fn push(&mut self, base_version: u64, numbers: Vec<u32>) {
        self.numbers += numbers.len() + 1;
        self.entries.push_back(Entry { base_version, numbers });
        while self.numbers > NUMBERS_MAX
            && let Some(oldest) = self.entries.pop_front()
        {
            self.numbers -= oldest.numbers.len() + 1;
        }
    }

    /// Records a commit that may change any page.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns the pages that may differ between two versions, or `None` if the log does not reach back to `old`.
    pub fn between(&self, old: u64, new: u64) -> Option<BTreeSet<u32>> {
        if old == new {
            return Some(BTreeSet::new());
        }

        let first = self.entries.partition_point(|entry| entry.base_version < old);
        self.entries.get(first).filter(|entry| entry.base_version == old && old < new)?;
        let commits = self.entries.range(first..).take_while(|entry| entry.base_version < new);
        Some(commits.flat_map(|entry| &entry.numbers).copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn reported_changes_include_every_page_that_differs() {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut log = ChangeLog::default();
            // The version in which each page last changed, for each version.
            let mut versions = vec![(0, [0_u64; 64])];
            let mut reported = 0;

            for revision in 1..1000 {
                let (base, mut pages) = versions[versions.len() - 1];
                let numbers: Vec<u32> = (0..random.random_range(0..30)).map(|_| random.random_range(0..64)).collect();
                numbers.iter().for_each(|number| pages[*number as usize] = revision);
                if random.random_ratio(1, 300) {
                    log.clear();
                } else {
                    log.push(base, numbers);
                }
                if random.random_ratio(9, 10) {
                    versions.push((revision, pages));
                }

                let [(old, old_pages), (new, new_pages)] =
                    [(); 2].map(|()| versions[random.random_range(0..versions.len())]);
                if let Some(changed) = log.between(old, new) {
                    let mut differing =
                        (0..64).filter(|number| old_pages[*number as usize] != new_pages[*number as usize]);
                    assert!(differing.all(|number| changed.contains(&number)), "seed {seed}: {old} to {new}");
                    reported += 1;
                }
                assert!(log.numbers <= NUMBERS_MAX);
            }
            assert!(reported > 10, "seed {seed}");
        }
    }
}
