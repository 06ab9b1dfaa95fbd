//! Selects the devices of one resource for the containers of a Pod, in the order in which they start.

use std::collections::BTreeSet;

pub(super) struct Selection {
    /// The healthy devices that no other Pod and no long-running container of this one has.
    available: BTreeSet<String>,
    /// Those of them that an init container has had. Using them first keeps the Pod within its effective request.
    reusable: BTreeSet<String>,
}

impl Selection {
    pub fn new(available: BTreeSet<String>) -> Self {
        Self { available, reusable: BTreeSet::new() }
    }

    pub fn available(&self) -> &BTreeSet<String> {
        &self.available
    }

    /// Returns at most `count` devices that the next container gets whatever the plugin prefers. `previous` has those
    /// of an earlier allocation.
    pub fn required(&self, previous: &[String], count: usize) -> Vec<String> {
        let reused = previous.iter().filter(|id| self.reusable.contains(*id)).chain(&self.reusable);
        self.first_available(reused.chain(previous), count)
    }

    /// Takes `count` devices, `preferred` ones first. Returns `None` if there are too few.
    pub fn take(&mut self, preferred: &[String], count: usize, is_long_running: bool) -> Option<Vec<String>> {
        let ids = self.first_available(preferred.iter().chain(&self.available), count);
        if ids.len() < count {
            return None;
        }

        for id in &ids {
            if is_long_running {
                self.available.remove(id);
                self.reusable.remove(id);
            } else {
                self.reusable.insert(id.clone());
            }
        }
        Some(ids)
    }

    fn first_available<'a>(&self, candidates: impl Iterator<Item = &'a String>, count: usize) -> Vec<String> {
        let mut seen = BTreeSet::new();
        candidates.filter(|id| self.available.contains(*id) && seen.insert(*id)).take(count).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use component_base::{Entropy, entropy::SeededEntropy};

    use super::*;

    const DEVICES: usize = 6;

    /// `hint` returns a container's previous devices and those that the plugin prefers.
    fn select(
        containers: &[(usize, bool)],
        mut hint: impl FnMut(usize) -> [Vec<String>; 2],
    ) -> Option<Vec<Vec<String>>> {
        let mut selection = Selection::new((0..DEVICES).map(|id| id.to_string()).collect());
        let taken = containers.iter().enumerate().map(|(index, &(count, is_long_running))| {
            let [previous, preferred] = hint(index);
            let preferred = [selection.required(&previous, count), preferred].concat();
            selection.take(&preferred, count, is_long_running)
        });
        taken.collect()
    }

    #[test]
    fn random_pods_get_exactly_their_effective_request_and_keep_their_devices() {
        for seed in 0..500 {
            let entropy = SeededEntropy::new(seed);
            let below = |bound: usize| {
                let mut byte = [0];
                entropy.fill(&mut byte);
                usize::from(byte[0]) % bound
            };
            let containers: Vec<_> = (0..=below(4)).map(|_| (1 + below(3), below(2) == 0)).collect();
            // Hints may repeat a device, or name an unknown one.
            let random_ids = || (0..below(5)).map(|_| below(DEVICES + 2).to_string()).collect();
            let selected = select(&containers, |_| [random_ids(), random_ids()]);

            let mut running = 0;
            let mut effective = 0;
            for &(count, is_long_running) in &containers {
                effective = effective.max(running + count);
                running += if is_long_running { count } else { 0 };
            }
            assert_eq!(selected.is_some(), effective <= DEVICES, "seed {seed}");
            let Some(selected) = selected else { continue };
            assert_eq!(selected.iter().flatten().collect::<BTreeSet<_>>().len(), effective, "seed {seed}");

            let mut held = BTreeSet::new();
            for (ids, &(count, is_long_running)) in selected.iter().zip(&containers) {
                let ids: BTreeSet<_> = ids.iter().collect();
                assert!(ids.len() == count && ids.is_disjoint(&held), "seed {seed}");
                held.extend(ids.into_iter().filter(|_| is_long_running));
            }
            let again = select(&containers, |index| [selected[index].clone(), random_ids()]);
            assert_eq!(again, Some(selected), "seed {seed}");
        }
    }
}
