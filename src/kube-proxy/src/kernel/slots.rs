//! The indexes of a frontend's endpoints in the map from which the kernel picks one at random.
//!
//! The indexes must be contiguous, but their order is irrelevant. Each endpoint therefore keeps its index for as long as possible,
//! and adding or removing one changes at most two elements of the map.

use std::{cmp::Ordering, net::SocketAddr};

use crate::model::Endpoint;

#[derive(Default)]
pub struct Slots(Vec<SocketAddr>);

/// The endpoints that only one of two lists has, sorted.
#[derive(Default)]
pub struct Difference {
    pub removed: Vec<Endpoint>,
    pub added: Vec<Endpoint>,
}

impl Difference {
    /// Both lists must be sorted.
    pub fn of(mut old: &[Endpoint], mut new: &[Endpoint]) -> Self {
        let mut difference = Self::default();
        while let ([first_old, old_rest @ ..], [first_new, new_rest @ ..]) = (old, new) {
            match first_old.cmp(first_new) {
                Ordering::Equal => (old, new) = (old_rest, new_rest),
                Ordering::Less => {
                    difference.removed.push(*first_old);
                    old = old_rest;
                }
                Ordering::Greater => {
                    difference.added.push(*first_new);
                    new = new_rest;
                }
            }
        }

        difference.removed.extend(old);
        difference.added.extend(new);
        difference
    }
}

impl Slots {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Calls `write` for each index whose content changes, with `None` if it is no longer used. A later call overrides an earlier one.
    pub fn apply(&mut self, difference: &Difference, mut write: impl FnMut(u32, Option<SocketAddr>)) {
        let slots = &mut self.0;
        let mut added = difference.added.iter().map(|endpoint| endpoint.address);
        let is_removed = |address| difference.removed.binary_search_by_key(&address, |one| one.address).is_ok();

        // In descending order, the last slot never holds a removed endpoint when it fills a gap.
        let candidates = if difference.removed.is_empty() { 0 } else { slots.len() };
        for index in (0..candidates).rev() {
            if !is_removed(slots[index]) {
                continue;
            }
            if let Some(address) = added.next() {
                slots[index] = address;
            } else {
                slots.swap_remove(index);
                write(slots.len() as u32, None);
            }
            write(index as u32, slots.get(index).copied());
        }

        for address in added {
            write(slots.len() as u32, Some(address));
            slots.push(address);
        }
        if slots.len() < slots.capacity() / 4 {
            slots.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{
        collection::{btree_set, vec},
        prelude::*,
        test_runner::RngSeed,
    };

    use super::*;
    use crate::model::Locality;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn map_follows_the_endpoints_with_writes_proportional_to_the_change(lists in vec(btree_set(0..40_u16, 0..40), 1..12)) {
            let (mut slots, mut map, mut old) = (Slots::default(), BTreeMap::new(), Vec::new());
            for ports in lists {
                let endpoint = |port| Endpoint { address: ([10, 0, 0, 1], port).into(), locality: Locality::Unknown };
                let new: Vec<_> = ports.into_iter().map(endpoint).collect();
                let (difference, mut writes) = (Difference::of(&old, &new), 0);

                slots.apply(&difference, |index, address| {
                    writes += 1;
                    match address {
                        Some(address) => map.insert(index, address),
                        None => map.remove(&index),
                    };
                });

                let mut addresses: Vec<_> = map.values().copied().collect();
                addresses.sort();
                prop_assert!(addresses.into_iter().eq(new.iter().map(|endpoint| endpoint.address)));
                prop_assert!(map.keys().copied().eq(0..new.len() as u32));
                let only_in = |a: &[Endpoint], b: &[Endpoint]| a.iter().filter(|one| !b.contains(one)).count();
                prop_assert!(writes <= only_in(&new, &old) + 2 * only_in(&old, &new));
                old = new;
            }
        }
    }
}
