//! A cache of keyspace digests by log index, so that members can compare their state at the same index.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use storage::keyspace::Digest;
use tokio::sync::watch;

/// Number of most recent entries whose digests are kept.
const MAX_RECENT: usize = 512;
/// Interval between the older checkpoints. Under heavy writes, members still have a checkpoint in common.
const CHECKPOINT_INTERVAL: u64 = 256;
/// Number of checkpoints kept.
const MAX_CHECKPOINTS: usize = 256;

/// A shared handle to the digest cache.
#[derive(Debug, Clone)]
pub(crate) struct Digests {
    state: Arc<Mutex<State>>,
    /// The last log index that has a digest.
    last: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct State {
    recent: VecDeque<(u64, Digest)>,
    checkpoints: VecDeque<(u64, Digest)>,
    /// Whether a scrub has found corruption. If so, no digests are reported.
    corrupt: bool,
}

impl Default for Digests {
    fn default() -> Self {
        Self { state: Arc::default(), last: watch::Sender::new(0) }
    }
}

impl Digests {
    /// Adds the digests of newly applied entries, in log order.
    pub(crate) fn add(&self, digests: &[(u64, Digest)]) {
        let Some((last, _)) = digests.last() else { return };
        {
            let mut state = self.state.lock();
            for (index, digest) in digests {
                state.recent.push_back((*index, *digest));
                if index.is_multiple_of(CHECKPOINT_INTERVAL) {
                    state.checkpoints.push_back((*index, *digest));
                }
            }
            let (recent, checkpoints) = (state.recent.len(), state.checkpoints.len());
            state.recent.drain(..recent.saturating_sub(MAX_RECENT));
            state.checkpoints.drain(..checkpoints.saturating_sub(MAX_CHECKPOINTS));
        }
        self.last.send_replace(*last);
    }

    /// Restarts the cache at `index`, after the keyspace was opened or replaced.
    pub(crate) fn reset(&self, index: u64, digest: Digest) {
        {
            let mut state = self.state.lock();
            state.recent.clear();
            state.checkpoints.clear();
            state.corrupt = false;
        }
        self.add(&[(index, digest)]);
    }

    /// Records the result of a scrub.
    pub(super) fn set_corrupt(&self, corrupt: bool) {
        self.state.lock().corrupt = corrupt;
    }

    /// Returns the digest at `index`, unless it was evicted or the replica is corrupt.
    pub(super) fn get(&self, index: u64) -> Option<Digest> {
        let state = self.state.lock();
        if state.corrupt {
            return None;
        }
        let find_in = |digests: &VecDeque<(u64, Digest)>| {
            let at = digests.binary_search_by_key(&index, |(index, _)| *index).ok()?;
            digests.get(at).map(|(_, digest)| *digest)
        };
        find_in(&state.recent).or_else(|| find_in(&state.checkpoints))
    }

    /// Returns the indexes to compare: the latest one, and the latest checkpoint, which peers that are ahead still
    /// have.
    pub(super) fn to_compare(&self) -> Vec<u64> {
        let state = self.state.lock();
        let last = state.recent.back().map(|(index, _)| *index);
        let checkpoint = state.checkpoints.back().map(|(index, _)| *index);
        last.into_iter().chain(checkpoint.filter(|checkpoint| Some(*checkpoint) != last)).collect()
    }

    /// Subscribes to the last log index that has a digest.
    pub(super) fn last(&self) -> watch::Receiver<u64> {
        self.last.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_recent_digests_and_older_checkpoints() {
        let digests = Digests::default();
        let digest = |index: u64| Digest { revision: index, compacted: 0, hash: index.into() };
        for index in 1..=5000 {
            digests.add(&[(index, digest(index))]);
        }
        assert_eq!(digests.to_compare(), [5000, 4864]);
        for (index, cached) in [(5000, true), (4489, true), (4488, false), (4352, true), (256, true), (5001, false)] {
            assert_eq!(digests.get(index), cached.then(|| digest(index)), "{index}");
        }
        digests.reset(9000, digest(1));
        assert_eq!((digests.get(5000), digests.get(9000), digests.to_compare()), (None, Some(digest(1)), vec![9000]));
    }
}
