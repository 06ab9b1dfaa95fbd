//! The usage that the containers of a Pod have in common.

use std::{
    collections::HashMap,
    hash::BuildHasher,
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;

/// The weight of a Pod that requests less than 10m. With CRI's two shares, a BestEffort Pod could not even serve its probes.
const WEIGHT_MIN: u64 = 10;

/// One Pod's weight and usage. The scheduler and the pools change the usage under their own locks.
#[derive(Debug, Default)]
pub(crate) struct PodAccount {
    pub(super) id: u64,
    cpu_shares: AtomicU64,
    /// CPU time divided by weight.
    pub(super) virtual_time: Mutex<i128>,
    pub(super) slots: AtomicU32,
    pub(super) descriptors: AtomicU32,
    /// The part of `slots` that streams hold.
    pub(super) parked_slots: AtomicU32,
    /// The part of `descriptors` that streams hold.
    pub(super) parked_descriptors: AtomicU32,
}

impl PodAccount {
    pub(super) fn new(id: u64) -> Arc<Self> {
        Arc::new(Self { id, ..Self::default() })
    }

    /// Replaces one container's part of the Pod's weight.
    pub fn replace_shares(&self, old: u32, new: u32) {
        self.cpu_shares.fetch_add(new.into(), Ordering::Relaxed);
        self.cpu_shares.fetch_sub(old.into(), Ordering::Relaxed);
    }

    pub(super) fn weight(&self) -> u64 {
        self.cpu_shares.load(Ordering::Relaxed).max(WEIGHT_MIN)
    }
}

/// The accounts of a node's Pods, by a keyed hash of the namespace and name, which is smaller than they are.
#[derive(Default)]
pub(crate) struct PodAccounts(Mutex<HashMap<u64, Weak<PodAccount>>>);

impl PodAccounts {
    pub fn get_or_create(&self, namespace: &str, name: &str) -> Arc<PodAccount> {
        let mut accounts = self.0.lock();
        let id = accounts.hasher().hash_one((namespace, name));
        if let Some(account) = accounts.get(&id).and_then(Weak::upgrade) {
            return account;
        }

        if accounts.len() == accounts.capacity() {
            accounts.retain(|_, account| account.strong_count() > 0);
        }
        let account = PodAccount::new(id);
        accounts.insert(id, Arc::downgrade(&account));
        account
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weight_of_a_pod_is_the_sum_of_its_containers() {
        let accounts = PodAccounts::default();
        let [first, second, other] = ["a", "a", "b"].map(|namespace| accounts.get_or_create(namespace, "web"));

        first.replace_shares(0, 100);
        second.replace_shares(0, 200);
        second.replace_shares(200, 50);

        assert_eq!([first.weight(), other.weight()], [150, WEIGHT_MIN]);
    }
}
