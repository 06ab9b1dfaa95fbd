//! Start-time fair queueing: the Pod with the least CPU time per weight is next, and its tasks are in FIFO order.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::PodAccount;

/// The most CPU time that a Pod saves up while it uses less than its share.
const CREDIT_MAX: Duration = Duration::from_millis(2);
/// The fixed-point precision of virtual time.
const FRACTION_BITS: u32 = 20;

#[derive(Debug)]
pub(super) struct RunQueue<T> {
    /// The highest virtual time at which a task has left the queue.
    clock: i128,
    /// By the Pod's virtual time and ID. No entry is empty.
    tasks: BTreeMap<(i128, u64), VecDeque<T>>,
}

impl<T> Default for RunQueue<T> {
    fn default() -> Self {
        Self { clock: 0, tasks: BTreeMap::new() }
    }
}

impl<T> RunQueue<T> {
    pub fn push(&mut self, pod: &PodAccount, task: T) {
        self.charge(pod, Duration::ZERO);
        self.tasks.entry((*pod.virtual_time.lock(), pod.id)).or_default().push_back(task);
    }

    pub fn pop(&mut self) -> Option<T> {
        let mut first = self.tasks.first_entry()?;
        self.clock = self.clock.max(first.key().0);

        let task = first.get_mut().pop_front();
        if first.get().is_empty() {
            first.remove();
        }
        task
    }

    /// Advances the Pod's virtual time by `used`, after discarding any credit beyond [`CREDIT_MAX`].
    pub fn charge(&mut self, pod: &PodAccount, used: Duration) {
        let weighted = |time: Duration| (time.as_nanos().cast_signed() << FRACTION_BITS) / i128::from(pod.weight());
        let mut time = pod.virtual_time.lock();
        let tasks = self.tasks.remove(&(*time, pod.id));

        *time = (self.clock - weighted(CREDIT_MAX)).max(*time) + weighted(used);
        if let Some(tasks) = tasks {
            self.tasks.insert((*time, pod.id), tasks);
        }
    }

    /// Returns whether the Pod has used less than its share and has no task in the queue.
    pub fn has_credit(&self, pod: &PodAccount) -> bool {
        let time = *pod.virtual_time.lock();
        time < self.clock && !self.tasks.contains_key(&(time, pod.id))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cpu::epoch::TICK;

    #[test]
    fn credit_of_an_idle_pod_is_bounded() {
        let [busy, idle] = [1, 2].map(PodAccount::new);
        let mut queue = RunQueue::default();
        queue.charge(&busy, Duration::from_secs(3600));
        queue.push(&busy, ());
        queue.pop();
        assert!(queue.has_credit(&idle) && !queue.has_credit(&busy));

        queue.charge(&idle, CREDIT_MAX);

        assert!(!queue.has_credit(&idle));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn cpu_time_follows_weights_and_not_task_counts(
            loads in prop::collection::vec((10u32..4000, 1usize..200, 50u64..1000), 2..6),
        ) {
            let pods: Vec<_> = (0..loads.len() as u64).map(PodAccount::new).collect();
            let mut queue = RunQueue::default();
            for (index, &(shares, tasks, _)) in loads.iter().enumerate() {
                pods[index].replace_shares(0, shares);
                (0..tasks).for_each(|_| queue.push(&pods[index], index));
            }

            let mut used = vec![Duration::ZERO; pods.len()];
            for _ in 0..500 {
                let index = queue.pop().expect("every task is runnable");
                let slice = Duration::from_micros(loads[index].2);
                used[index] += slice;
                queue.charge(&pods[index], slice);
                queue.push(&pods[index], index);
            }

            // No Pod leads another by more than one slice.
            for (time, load) in used.iter().zip(&loads) {
                for (other_time, other_load) in used.iter().zip(&loads) {
                    prop_assert!(time.saturating_sub(TICK) * other_load.0 <= *other_time * load.0, "{used:?}");
                }
            }
        }
    }
}
