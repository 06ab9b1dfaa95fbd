//! Decides which replicas are correct: those whose digest a majority of the voters has.

use std::collections::{BTreeMap, BTreeSet};

use storage::keyspace::Digest;

/// The result of comparing the local digest with the peers'.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// This member agrees with a majority of the voters.
    Consistent {
        /// The members that disagree.
        diverged: BTreeSet<u64>,
    },
    /// A majority of the voters has a different digest.
    Diverged {
        /// The majority's digest.
        majority: Digest,
    },
    /// The voters' digests differ, and none has a majority.
    NoMajority,
    /// The voters that responded agree, but they are not a majority.
    Inconclusive,
}

/// Judges the replica of member `own`. `digests` holds each member's digest at the same log index, including its own.
pub(super) fn judge(own: u64, voters: &BTreeSet<u64>, digests: &BTreeMap<u64, Digest>) -> Verdict {
    let Some(local) = digests.get(&own) else { return Verdict::Inconclusive };
    let mut votes: BTreeMap<Digest, usize> = BTreeMap::new();
    for (_, digest) in digests.iter().filter(|(id, _)| voters.contains(id)) {
        *votes.entry(*digest).or_default() += 1;
    }

    let majority_digest = votes.iter().find(|(_, count)| **count > voters.len() / 2).map(|(digest, _)| *digest);
    match majority_digest {
        Some(majority) if majority == *local => {
            let diverged = digests.iter().filter(|(_, digest)| **digest != majority).map(|(id, _)| *id).collect();
            Verdict::Consistent { diverged }
        }
        Some(majority) => Verdict::Diverged { majority },
        None if votes.len() > 1 => Verdict::NoMajority,
        None => Verdict::Inconclusive,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(own: u64, voters: &[u64], digests: &[(u64, u128)]) -> Verdict {
        let digest = |hash| Digest { revision: 1, compacted: 0, hash };
        let digests = digests.iter().map(|(id, hash)| (*id, digest(*hash))).collect();
        judge(own, &voters.iter().copied().collect(), &digests)
    }

    fn consistent(diverged: &[u64]) -> Verdict {
        Verdict::Consistent { diverged: diverged.iter().copied().collect() }
    }

    #[test]
    fn majority_of_voters_decides_which_replica_is_correct() {
        let other = Verdict::Diverged { majority: Digest { revision: 1, compacted: 0, hash: 5 } };
        for (own, voters, digests, expected) in [
            (1, &[1, 2, 3][..], &[(1, 5), (2, 5), (3, 5)][..], consistent(&[])),
            (1, &[1, 2, 3], &[(1, 5), (2, 5), (3, 6)], consistent(&[3])),
            (3, &[1, 2, 3], &[(1, 5), (2, 5), (3, 6)], other.clone()),
            // One member does not respond.
            (1, &[1, 2, 3], &[(1, 5), (2, 5)], consistent(&[])),
            (1, &[1, 2, 3], &[(1, 5)], Verdict::Inconclusive),
            (1, &[1, 2, 3], &[(1, 5), (2, 6)], Verdict::NoMajority),
            (1, &[1, 2, 3], &[(1, 5), (2, 6), (3, 7)], Verdict::NoMajority),
            // Two voters, and a single one.
            (1, &[1, 2], &[(1, 5), (2, 6)], Verdict::NoMajority),
            (1, &[1, 2], &[(1, 5), (2, 5)], consistent(&[])),
            (1, &[1], &[(1, 5)], consistent(&[])),
            // A learner has no vote, but can diverge.
            (4, &[1, 2, 3], &[(1, 5), (2, 5), (4, 6)], other),
            (1, &[1, 2, 3], &[(1, 5), (2, 5), (4, 6)], consistent(&[4])),
            (4, &[1, 2, 3], &[(1, 5), (4, 6)], Verdict::Inconclusive),
            (1, &[1, 2, 3, 5], &[(1, 5), (2, 5), (3, 6), (5, 6)], Verdict::NoMajority),
        ] {
            assert_eq!(verdict(own, voters, digests), expected, "{own} of {voters:?}: {digests:?}");
        }
    }
}
