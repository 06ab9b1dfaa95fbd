//! Liveness under slow, hung, failing and damaged disks.

use std::ops::RangeInclusive;

use storage::{Op, Store, StoreError, Txn};

use super::{
    disk::DiskFault,
    host::Host,
    scenarios::{LIMITS, Scenario, run_scenario, run_seeded_scenario},
};
use crate::RaftStore;

/// The latencies of a sync on a slow disk, in milliseconds.
const SLOW: [RangeInclusive<u64>; 3] = [250..=250, 1000..=1000, 0..=1000];

async fn put(store: RaftStore) -> Result<(), StoreError> {
    let op = Op::Put { key: "k".into(), value: "v".into(), lease: 0 };
    store.txn(Txn { success: vec![op], ..Txn::default() }).await.map(drop)
}

/// Returns the host and term of the member that acts as the leader in the latest term.
fn leader(hosts: &[Host]) -> Option<(usize, u64)> {
    let leaders = hosts.iter().filter_map(|host| Some((host.index, (*host.store()?.leadership().borrow())?)));
    leaders.max_by_key(|(_, term)| *term)
}

impl Scenario {
    /// Retries a write through `host`, which must succeed within `limit_ms`.
    fn assert_writes_within(&mut self, host: usize, limit_ms: u64) {
        let end = self.now + limit_ms;
        while let Err(error) = self.call(host, put) {
            assert!(self.now < end, "no write succeeded in {limit_ms} ms: {error}");
            self.step_to(self.now + 50);
        }
        assert!(self.now <= end, "the first write took {} ms too long", self.now - end);
    }

    /// Checks that the leader stays, and that no request through `host` fails under a steady write load.
    fn assert_stable(&mut self, host: usize) {
        let elected = self.until("there is a leader", leader);
        let leadership = self.store(elected.0).leadership();
        for _ in 0..4 {
            for _ in 0..10 {
                self.hosts[host].spawn(|store| async move { drop(put(store).await) });
                self.step_to(self.now + 50);
            }
            self.call(host, |store| async move { store.current_revision().await }).expect("a read succeeds");
            self.call(host, put).expect("a write succeeds");
        }
        assert!(!leadership.has_changed().unwrap(), "the leadership {elected:?} was interrupted by {} ms", self.now);
    }

    /// Hangs the disks of `hosts`, and starts a write on the first host.
    fn hang(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|host| self.hosts[*host].disk.set_hung(true));
        self.hosts[0].spawn(|store| async move { drop(put(store).await) });
    }
}

#[test]
fn leader_is_replaced_when_disks_become_slow_just_before_it_fails() {
    let cases: [(usize, &[usize]); 4] = [(3, &[1, 2]), (3, &[1]), (3, &[2]), (5, &[1, 2, 3])];
    let cases = cases.into_iter().flat_map(|case| SLOW.map(|latency| (case, latency)));
    for (seed, ((hosts, slow), latency)) in (1..).zip(cases) {
        run_seeded_scenario(seed, hosts, move |mut scenario| {
            scenario.form();
            scenario.step_to(scenario.now + 500);
            slow.iter().for_each(|host| scenario.hosts[*host].disk.set_sync_latency(Some(latency.clone())));
            scenario.hosts[0].end(&scenario.net, true);

            scenario.assert_writes_within(1, 15_000);
            scenario.assert_stable(2);
        });
    }
}

#[test]
fn leader_is_replaced_within_a_second_on_fast_disks() {
    for seed in 1..=5 {
        run_seeded_scenario(seed, 3, |mut scenario| {
            scenario.form();
            scenario.step_to(scenario.now + 500);
            scenario.hosts[0].end(&scenario.net, true);
            let failed = scenario.now;
            scenario.until("there is a leader", leader);
            assert!(scenario.now - failed < 800, "there was no leader for {} ms", scenario.now - failed);
        });
    }
}

#[test]
fn cluster_boots_on_slow_disks() {
    let cases = [1, 3].into_iter().flat_map(|hosts| SLOW.map(|latency| (hosts, latency)));
    for (seed, (hosts, latency)) in (1..).zip(cases) {
        run_seeded_scenario(seed, hosts, move |mut scenario| {
            scenario.form();
            for host in &mut scenario.hosts {
                host.end(&scenario.net, true);
                host.disk.set_sync_latency(Some(latency.clone()));
                host.start(&scenario.net, false, LIMITS);
            }

            scenario.assert_writes_within(0, 15_000);
            scenario.assert_stable(0);
        });
    }
}

#[test]
fn slow_leader_keeps_its_role() {
    run_scenario(3, |mut scenario| {
        scenario.form();
        scenario.hosts[0].disk.set_sync_latency(Some(1000..=1000));
        (0..3).for_each(|host| scenario.assert_stable(host));
    });
}

#[test]
fn leadership_is_transferred_on_slow_disks() {
    run_scenario(3, |mut scenario| {
        scenario.form();
        scenario.step_to(scenario.now + 500);
        scenario.hosts.iter().for_each(|host| host.disk.set_sync_latency(Some(1000..=1000)));
        scenario.call(0, |store| async move { store.transfer_leader(2).await }).expect("the successor takes over");
        scenario.assert_writes_within(0, 5000);
    });
}

#[test]
fn leader_with_a_hung_disk_is_replaced_and_rejoins() {
    run_scenario(3, |mut scenario| {
        scenario.form();
        // The second round hangs the successor.
        for _ in 0..2 {
            let (hung, _) = scenario.until("there is a leader", leader);
            let healthy = (hung + 1) % 3;
            scenario.hosts[hung].disk.set_hung(true);
            scenario.assert_writes_within(healthy, 10_000);
            let store = scenario.store(hung);
            let replaced = scenario.now;
            scenario.until("it stops acting as the leader", |_| store.leadership().borrow().is_none().then_some(()));
            assert!(scenario.now - replaced < 500, "it acted as the leader for {} ms", scenario.now - replaced);
            scenario.assert_stable(healthy);

            let reason = store.check_serving().expect_err("the member is not ready").to_string();
            assert!(reason.contains("disk is not responding"), "{reason}");
            assert!(matches!(scenario.call(hung, put), Err(StoreError::Unavailable(_))));

            let successor = leader(&scenario.hosts);
            scenario.hosts[hung].disk.repair();
            scenario.assert_writes_within(hung, 2000);
            scenario.assert_stable(hung);
            assert_eq!(leader(&scenario.hosts), successor);
        }
    });
}

#[test]
fn leader_with_a_hung_disk_stays_without_a_healthy_successor() {
    // The number of hosts, those whose disk hangs, and one that is down.
    let cases: [(usize, &[usize], Option<usize>); 4] =
        [(1, &[0], None), (3, &[0], Some(2)), (3, &[0, 1], None), (3, &[0, 1, 2], None)];
    for (hosts, hung, down) in cases {
        run_scenario(hosts, move |mut scenario| {
            scenario.form();
            scenario.until("there is a leader", leader);
            let leadership = scenario.store(0).leadership();
            down.into_iter().for_each(|host| scenario.hosts[host].end(&scenario.net, true));
            scenario.hang(hung);

            assert!(matches!(scenario.call(0, put), Err(StoreError::UnknownOutcome(_))));
            scenario.step_to(scenario.now + 5000);
            assert!(scenario.store(0).check_serving().is_err());

            scenario.hosts.iter().for_each(|host| host.disk.repair());
            scenario.assert_writes_within(0, 2000);
            assert!(!leadership.has_changed().unwrap(), "the leadership was interrupted with {hung:?} hung");
        });
    }
}

#[test]
fn follower_with_a_hung_disk_is_reported_and_does_not_disturb_an_election() {
    run_scenario(5, |mut scenario| {
        scenario.form();
        scenario.hang(&[4]);
        scenario.until("the leader reports it", |hosts| hosts[0].store()?.members()[4].silent.then_some(()));

        scenario.hosts[0].end(&scenario.net, true);
        scenario.until("there is a leader", leader);
        scenario.assert_writes_within(1, 1000);
        let elected = leader(&scenario.hosts);
        scenario.hosts[4].disk.repair();
        scenario.assert_writes_within(4, 2000);
        assert_eq!(leader(&scenario.hosts), elected);
    });
}

#[test]
fn leader_with_a_failing_disk_is_replaced() {
    for fault in [DiskFault::Full, DiskFault::Sync] {
        run_scenario(3, move |mut scenario| {
            scenario.form();
            // The process keeps running, as it does while it shuts down.
            scenario.hosts[0].disk.set_fault(Some(fault));
            scenario.hosts[0].spawn(|store| async move { drop(put(store).await) });
            scenario.step_to(scenario.now + 20);
            scenario.assert_writes_within(1, 2000);
            assert_eq!(*scenario.store(0).leadership().borrow(), None);
        });
    }
}

#[test]
fn damaged_member_rejoins_under_a_new_id_after_a_second_failure() {
    run_scenario(3, |mut scenario| {
        scenario.form();
        // Only the first two members have this write. Then one loses its state, and the other its power.
        scenario.hosts[2].end(&scenario.net, true);
        scenario.call(0, put).expect("two are a quorum");
        let written = scenario.store(0).revision();
        scenario.hosts[1].wipe(&scenario.net);
        scenario.hosts[0].end(&scenario.net, true);
        scenario.hosts[1].id = Some(4);
        (1..3).for_each(|host| scenario.hosts[host].start(&scenario.net, false, LIMITS));
        scenario.step_to(scenario.now + 5000);
        assert_eq!(leader(&scenario.hosts), None, "a leader without the write was elected");

        scenario.hosts[0].start(&scenario.net, false, LIMITS);
        scenario.assert_writes_within(0, 5000);
        let server = scenario.hosts[1].server(4);
        let replaced = scenario.call(0, |store| async move {
            store.remove(2).await?;
            store.add_learner(4, server).await
        });
        replaced.expect("two are a quorum");
        scenario.wait_for_promotion();
        scenario.assert_stable(1);
        assert!(scenario.store(1).revision() > written);
    });
}
