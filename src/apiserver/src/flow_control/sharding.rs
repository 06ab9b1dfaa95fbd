//! Shuffle sharding: each flow may use a few pseudo-randomly chosen queues, so two flows rarely share all of theirs.

use std::hash::{DefaultHasher, Hash, Hasher};

/// Hashes a flow. The hash has no random key, so a flow gets the same queues on every server of a release.
pub fn hash_flow(schema: &str, distinguisher: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (schema, distinguisher).hash(&mut hasher);
    hasher.finish()
}

/// Deals `hand_size` different queues out of `queues`, in ascending order. The digits of `hash` in a mixed radix select the queues.
pub fn deal(mut hash: u64, queues: u32, hand_size: u32) -> Vec<u32> {
    let mut hand: Vec<u32> = Vec::new();
    for remaining in (1..=queues).rev().take(hand_size as usize) {
        let mut card = (hash % u64::from(remaining)) as u32;
        hash /= u64::from(remaining);

        // `card` counts only the queues that have not been dealt.
        let mut position = 0;
        while hand.get(position).is_some_and(|dealt| *dealt <= card) {
            card += 1;
            position += 1;
        }
        hand.insert(position, card);
    }
    hand
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(25), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn hand_has_distinct_queues_in_range(hash: u64, queues in 1..200_u32, hand_size in 1..9_u32) {
            let hand = deal(hash, queues, hand_size);
            prop_assert_eq!(hand.len(), hand_size.min(queues) as usize);
            prop_assert!(hand.is_sorted_by(|a, b| a < b) && hand.iter().all(|queue| *queue < queues));
        }
    }

    #[test]
    fn all_hands_are_equally_likely() {
        let mut hands: HashMap<Vec<u32>, usize> = HashMap::new();
        (0..8 * 7 * 6).for_each(|hash| *hands.entry(deal(hash, 8, 3)).or_default() += 1);
        assert_eq!(hands.len(), 56);
        assert!(hands.values().all(|count| *count == 6));
    }

    #[test]
    fn no_light_flow_shares_all_queues_with_a_heavy_one() {
        let hand = |user: &str| deal(hash_flow("global-default", user), 128, 6);
        let heavy = hand("heavy");
        assert!((0..10_000).all(|user| hand(&format!("user-{user}")) != heavy));
    }
}
