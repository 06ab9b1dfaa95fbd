//! Lazy durability under power cuts, and retention by size.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use openraft::async_runtime::watch::WatchReceiver;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use storage::{KeyRange, Op, RangeRequest, Store, StoreError, Txn, WatchRequest};

use super::scenarios::{LAZY_DELAY_MS, LIMITS, Scenario, run_scenario, run_seeded_scenario};
use crate::{RaftStore, lazy::MAX_DEFERRED_ENTRIES};

async fn put(store: RaftStore, key: String, size: usize) -> Result<u64, StoreError> {
    let success = vec![Op::Put { key: key.into(), value: vec![b'x'; size].into(), lease: 0 }];
    Ok(store.txn(Txn { success, ..Txn::default() }).await?.revision)
}

impl Scenario {
    fn put(&mut self, key: &str, size: usize) -> u64 {
        self.call(0, |store| put(store, key.to_owned(), size)).expect("the put succeeds")
    }

    /// Returns the mod revision of every key.
    fn keys(&mut self, host: usize) -> BTreeMap<String, u64> {
        let found = self.call(host, |store| async move { store.range(RangeRequest::new(KeyRange::all())).await });
        let kvs = found.expect("the read succeeds").kvs;
        kvs.iter().map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.mod_revision)).collect()
    }

    /// Cuts the power of the hosts, and starts them again.
    fn restart(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|host| self.hosts[*host].end(&self.net, true));
        hosts.iter().for_each(|host| self.hosts[*host].start(&self.net, false, LIMITS));
    }

    fn restart_all(&mut self) {
        self.restart(&Vec::from_iter(0..self.hosts.len()));
    }

    fn wait(&mut self, milliseconds: u64) {
        self.step_to(self.now + milliseconds);
    }
}

#[test]
fn power_cuts_lose_only_recent_lazy_writes_and_reuse_no_revision() {
    run_scenario(1, |mut scenario| {
        scenario.form();
        let mut random = StdRng::seed_from_u64(1);
        let mut durable = BTreeMap::new();
        let mut highest = 0;
        let mut losses = 0;
        for round in 0..20 {
            let mut deferred = Vec::new();
            for number in 0..random.random_range(1..40) {
                let is_lazy = random.random_bool(0.85);
                let key = format!("{}/{round}/{number}", if is_lazy { "lazy" } else { "synced" });
                let revision = scenario.put(&key, 100);
                assert!(revision > highest, "round {round}: revision {revision} after {highest}");
                highest = revision;
                deferred.push((key, revision));

                let waits = random.random_bool(0.03);
                if waits {
                    scenario.wait(LAZY_DELAY_MS + 100);
                }
                if waits || !is_lazy {
                    durable.extend(deferred.drain(..));
                }
            }

            // The second cut may interrupt the recovery from the first.
            scenario.restart_all();
            scenario.wait(random.random_range(0..16));
            scenario.restart_all();

            let recovered = scenario.keys(0);
            let survivors = deferred.iter().take_while(|(key, _)| recovered.contains_key(key)).count();
            durable.extend(deferred.drain(..survivors));
            assert_eq!(recovered, durable, "round {round}");
            for (_, lost) in &deferred {
                let resumed =
                    scenario.store(0).watch(WatchRequest { range: KeyRange::all(), start_revision: Some(lost + 1) });
                assert!(matches!(resumed, Err(StoreError::Compacted { .. })), "round {round}: resumed after {lost}");
            }
            losses += deferred.len();
        }
        assert!(losses > 10, "only {losses} writes were lost, so the test shows little");
    });
}

#[test]
fn lazy_writes_are_bounded_in_number() {
    run_scenario(1, |mut scenario| {
        scenario.form();
        scenario.put("lazy/first", 1);
        let syncs = scenario.hosts[0].disk.syncs();
        let puts = |store: RaftStore| {
            try_join_all((0..=MAX_DEFERRED_ENTRIES).map(move |n| put(store.clone(), format!("lazy/{n}"), 1)))
        };
        scenario.call(0, puts).expect("the puts succeed");
        assert_eq!(scenario.hosts[0].disk.syncs(), syncs + 1);
    });
}

#[test]
fn lazy_writes_share_one_sync_and_never_reach_the_log_on_disk() {
    const SIZE: usize = 2000;
    run_scenario(1, |mut scenario| {
        scenario.form();
        scenario.put("lazy/lease", SIZE);
        let syncs = scenario.hosts[0].disk.syncs();
        let bytes = scenario.hosts[0].disk.wal_bytes();
        (0..20).for_each(|_| _ = scenario.put("lazy/lease", SIZE));
        assert_eq!((scenario.hosts[0].disk.syncs(), scenario.hosts[0].disk.wal_bytes()), (syncs, bytes));

        scenario.wait(LAZY_DELAY_MS + 100);
        assert_eq!(scenario.hosts[0].disk.syncs(), syncs + 1);
        let per_write = (scenario.hosts[0].disk.wal_bytes() - bytes) / 20;
        assert!(per_write < SIZE as u64 * 3 / 2, "{per_write} bytes per write");
    });
}

#[test]
fn clean_shutdown_loses_no_lazy_write_and_skips_no_revision() {
    run_scenario(1, |mut scenario| {
        scenario.form();
        let revisions = ["lazy/a", "lazy/b", "lazy/c"].map(|key| scenario.put(key, 1));
        let closed = scenario.hosts[0].close();
        scenario.until("the store closes", |_| closed.lock().then_some(()));
        scenario.restart_all();

        assert!(scenario.keys(0).into_values().eq(revisions));
        assert_eq!(scenario.put("d", 1), revisions[2] + 1);
    });
}

#[test]
fn learner_defers_lazy_writes_like_its_leader() {
    const SIZE: usize = 2000;
    run_scenario(2, |mut scenario| {
        scenario.form();
        // The learner begins deferring, with one sync, at the first lazy write after it has applied the membership.
        scenario.keys(1);
        scenario.put("lazy/lease", SIZE);
        scenario.wait(LAZY_DELAY_MS + 100);
        let before = [0, 1].map(|host| (scenario.hosts[host].disk.syncs(), scenario.hosts[host].disk.wal_bytes()));

        (0..20).for_each(|_| _ = scenario.put("lazy/lease", SIZE));
        assert_eq!(scenario.keys(1), scenario.keys(0));
        scenario.wait(LAZY_DELAY_MS + 100);

        for (host, (syncs, bytes)) in scenario.hosts.iter().zip(before) {
            assert_eq!(host.disk.syncs(), syncs + 1);
            let per_write = (host.disk.wal_bytes() - bytes) / 20;
            assert!(per_write < SIZE as u64 * 3 / 2, "{per_write} bytes per write");
        }
    });
}

#[test]
fn learner_and_leader_agree_after_power_cuts_of_either() {
    for seed in 1..=4 {
        run_seeded_scenario(seed, 2, move |mut scenario| {
            scenario.form();
            let mut random = StdRng::seed_from_u64(seed);
            let mut highest = 0;
            let mut losses = 0;
            for round in 0..8 {
                let synced = format!("synced/{round}");
                scenario.put(&synced, 100);
                for number in 0..random.random_range(2..20) {
                    let revision = scenario.put(&format!("lazy/{round}/{number}"), 100);
                    assert!(revision > highest, "round {round}: revision {revision} after {highest}");
                    highest = revision;
                }
                let before = scenario.keys(1);

                // The second cut may interrupt the recovery from the first.
                let victims: &[usize] = [&[0][..], &[1], &[0, 1]][round % 3];
                scenario.restart(victims);
                scenario.wait(random.random_range(0..600));
                scenario.restart(&victims[..random.random_range(0..=victims.len())]);

                let after = scenario.keys(0);
                assert!(after.contains_key(&synced), "round {round}");
                scenario.until(&format!("the learner catches up in round {round}"), |hosts| {
                    (hosts[1].store()?.progress().applied == hosts[0].store()?.progress().applied).then_some(())
                });
                assert_eq!(scenario.keys(1), after, "round {round}");
                assert_eq!(scenario.store(1).keyspace().digest(), scenario.store(0).keyspace().digest());
                assert_eq!(*scenario.store(1).out_of_service().borrow(), None, "round {round}");
                losses += before.len() - after.len();
            }
            assert!(losses > 10, "only {losses} writes were lost, so the test shows little");
        });
    }
}

#[test]
fn no_write_is_lazy_once_there_are_several_voters() {
    run_scenario(3, |mut scenario| {
        // The joining servers replay a skip, and entries that were deferred.
        scenario.join(0);
        scenario.put("lazy/before the crash", 1);
        scenario.restart_all();
        let mut written = scenario.keys(0);
        for key in ["lazy/a", "lazy/b"] {
            written.insert(key.to_owned(), scenario.put(key, 1));
        }
        scenario.join(1);
        scenario.join(2);
        scenario.wait_for_promotion();

        for round in 0..3 {
            let highest = written.values().copied().max().expect("keys were written");
            for number in 1..=5 {
                let key = format!("lazy/{round}/{number}");
                assert_eq!(scenario.put(&key, 1), highest + number);
                written.insert(key, highest + number);
            }
            scenario.restart_all();
            (0..3).for_each(|host| assert_eq!(scenario.keys(host), written, "round {round}, host {host}"));
        }
    });
}

#[test]
fn log_is_purged_by_size() {
    run_scenario(1, |mut scenario| {
        scenario.form();
        let size = usize::try_from(LIMITS.retained_bytes).expect("the limit is small") / 4;
        let mut indexes = Vec::new();
        for _ in 0..10 {
            scenario.put("large", size);
            scenario.wait(10);
            indexes.push(scenario.store(0).progress().applied);
            scenario.wait(2990);
        }

        let store = scenario.store(0);
        let purged = store.raft.data_metrics().borrow_watched().purged.expect("the log was purged");
        let retained = indexes.iter().filter(|index| **index > purged.index).count();
        assert!((4..=6).contains(&retained), "{retained} puts are retained");
    });
}
