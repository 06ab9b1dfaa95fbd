//! Scripted interleavings that random seeds rarely hit.

use std::{collections::BTreeMap, sync::Arc, thread, time::Duration};

use openraft::{EntryPayload, Membership, async_runtime::watch::WatchReceiver};
use storage::{Alarm, Op, Store, StoreError, Txn};
use tokio::time::timeout;

use super::{
    host::{Host, STEP, Slot},
    net::Net,
    random,
};
use crate::{RaftStore, forward::PROPOSAL_TIMEOUT, store::Limits};

/// The time until keys under `lazy/` are synced, in milliseconds.
pub(super) const LAZY_DELAY_MS: u64 = 1000;
pub(super) const LIMITS: Limits = Limits {
    entries_per_snapshot: 100,
    retained_entries: 100,
    retained_bytes: 256 << 10,
    history: Duration::from_secs(5),
    revisions: u64::MAX,
    history_holds: None,
    lazy_prefixes: &[("lazy/", Duration::from_millis(LAZY_DELAY_MS))],
    leader_lease: None,
};
/// The timeout of every wait, in milliseconds.
const TIMEOUT_MS: u64 = 30_000;

/// A simulated cluster with no faults other than those that the test injects.
pub(super) struct Scenario {
    pub(super) now: u64,
    pub(super) net: Net,
    pub(super) hosts: Vec<Host>,
    _dir: tempfile::TempDir,
}

/// Runs a scenario on a fresh thread, which has not drawn any randomness yet.
pub(super) fn run_scenario(host_count: usize, scenario: impl FnOnce(Scenario) + Send + 'static) {
    run_seeded_scenario(1, host_count, scenario);
}

pub(super) fn run_seeded_scenario(seed: u64, host_count: usize, scenario: impl FnOnce(Scenario) + Send + 'static) {
    let thread = thread::spawn(move || {
        random::seed(seed);
        let _log = tracing::subscriber::set_default(super::trace());
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let hosts = (0..host_count).map(|index| Host::new(index, dir.path(), (seed - 1) * 10 + index as u64)).collect();
        scenario(Scenario { now: 0, net: Net::new(seed, (1, 1)), hosts, _dir: dir });
    });
    thread.join().expect("the scenario panicked");
}

impl Scenario {
    fn step(&mut self) {
        self.now += STEP;
        self.net.deliver(self.now);
        self.hosts.iter_mut().for_each(Host::step);
    }

    pub(super) fn step_to(&mut self, time: u64) {
        while self.now < time {
            self.step();
        }
    }

    pub(super) fn until<T>(&mut self, what: &str, probe: impl Fn(&[Host]) -> Option<T>) -> T {
        let end = self.now + TIMEOUT_MS;
        loop {
            if let Some(seen) = probe(&self.hosts) {
                return seen;
            }
            assert!(self.now < end, "timed out after {TIMEOUT_MS} ms waiting until {what}");
            self.step();
        }
    }

    pub(super) fn store(&mut self, host: usize) -> RaftStore {
        self.until("the store opens", |hosts| hosts[host].store())
    }

    /// Runs `work` in a host's process and waits for the result.
    pub(super) fn call<T: Send + 'static, F>(
        &mut self,
        host: usize,
        work: impl FnOnce(RaftStore) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        self.store(host);
        let slot: Slot<T> = Arc::default();
        let response = slot.clone();
        self.hosts[host].spawn(|store| {
            let work = work(store);
            async move { *response.lock() = Some(work.await) }
        });
        self.until("the request returns", |_| slot.lock().take())
    }

    /// Starts a server on every host. The first bootstraps the cluster and adds the others.
    pub(super) fn form(&mut self) {
        (0..self.hosts.len()).for_each(|host| self.join(host));
        self.wait_for_promotion();
    }

    /// Starts server `host + 1`, and adds it to the cluster unless it is the first.
    pub(super) fn join(&mut self, host: usize) {
        let id = host as u64 + 1;
        self.hosts[host].id = Some(id);
        self.hosts[host].start(&self.net, host == 0, LIMITS);
        if host > 0 {
            let server = self.hosts[host].server(id);
            self.call(0, |store| async move { store.add_learner(id, server).await }).expect("the learner is added");
        }
    }

    pub(super) fn wait_for_promotion(&mut self) {
        let odd = (self.hosts.len() - 1) / 2 * 2 + 1;
        self.until("learners are promoted", |hosts| {
            let store = hosts[0].store()?;
            let cluster = store.cluster().filter(|cluster| !cluster.changing && cluster.voters.len() == odd)?;
            let last = store.raft.data_metrics().borrow_watched().last_log?;
            (store.progress().applied == last.index).then_some(cluster).map(drop)
        });
    }
}

#[test]
fn member_id_is_not_reused_while_its_removal_is_unapplied() {
    run_scenario(4, |mut scenario| {
        scenario.form();
        // The followers commit the removal while the leader's disk stalls, and the caller times out.
        scenario.hosts[0].disk.stall(Duration::from_secs(1));

        let removed = scenario.call(0, |store| async move {
            timeout(Duration::from_millis(200), store.remove(4))
                .await
                .map_err(|_| StoreError::UnknownOutcome("late".into()))?
        });
        assert!(matches!(removed, Err(StoreError::UnknownOutcome(_))), "{removed:?}");

        let server = scenario.hosts[3].server(4);
        let again = scenario.call(0, |store| async move { store.add_learner(4, server).await });
        let reason = again.expect_err("a removed ID must not rejoin").to_string();
        assert!(reason.ends_with("server 4 was removed: its ID cannot be reused"), "{reason}");
        assert!(scenario.store(0).members().iter().all(|member| member.id != 4));
    });
}

#[test]
fn abandoned_joint_configuration_is_finished_before_the_next_change() {
    run_scenario(3, |mut scenario| {
        scenario.form();
        // Leave a joint configuration that removes the leader.
        let left = scenario.call(0, |store| async move {
            let nodes: BTreeMap<_, _> = store.members().into_iter().map(|member| (member.id, member.server)).collect();
            let joint = Membership::new(vec![[1, 2, 3].into(), [2, 3].into()], nodes).expect("all voters are members");
            Ok(store.raft.append_membership(joint, EntryPayload::Blank, []).await.map(drop))
        });
        left.expect("the server runs").expect("no fault is injected");

        // This may fail: the next leader can reject a request from the removed server.
        let _ = scenario.call(0, |store| async move { store.remove(2).await });
        scenario.until("the first change completes", |hosts| {
            let members = hosts[2].store()?.members();
            members.iter().all(|member| member.id != 1).then_some(())
        });
        assert_eq!(scenario.hosts[0].ended(), None);
    });
}

#[test]
fn set_alarm_is_visible_locally_despite_a_slow_disk() {
    run_scenario(3, |mut scenario| {
        scenario.form();
        scenario.hosts[1].disk.stall(Duration::from_secs(1));
        let known = scenario.call(1, |store| async move {
            store.set_alarm(Alarm::CLUSTER_CORRUPT, true).await?;
            Ok(store.keyspace().is_alarmed(Alarm::CLUSTER_CORRUPT))
        });
        assert!(known.expect("no fault is injected"), "the alarm looks disarmed to the member that raised it");
    });
}

#[test]
fn resigning_leader_picks_the_follower_with_the_longest_log() {
    run_scenario(3, |mut scenario| {
        scenario.form();
        // The other two commit the next entry without this follower.
        scenario.hosts[1].disk.stall(Duration::from_secs(5));
        let granted = scenario.call(0, |store| async move { store.lease_grant(Duration::from_secs(1000)).await });
        granted.expect("there is a quorum");

        let start = scenario.now;
        let resigned = scenario.call(0, |store| async move {
            store.resign().await;
            Ok(())
        });
        resigned.expect("no fault is injected");
        assert_eq!(scenario.store(0).leader().borrow().as_ref().map(|leader| leader.id), Some(3));
        assert!(scenario.now - start < 500, "there was no leader for {} ms", scenario.now - start);
    });
}

#[test]
fn keep_alive_fails_while_revocation_is_in_the_log() {
    const TTL: u64 = 3000;
    run_scenario(3, |mut scenario| {
        scenario.form();
        let granted = scenario.call(0, |store| async move { store.lease_grant(Duration::from_millis(TTL)).await });
        let lease = granted.expect("there is a quorum");
        let expiry = scenario.now + TTL;
        // Two servers can still confirm reads, but cannot commit while one's disk stalls.
        scenario.hosts[2].pause();
        scenario.step_to(expiry - 20);
        scenario.hosts[0].disk.stall(PROPOSAL_TIMEOUT + Duration::from_secs(2));
        scenario.step_to(expiry + PROPOSAL_TIMEOUT.as_millis() as u64 + 200);

        let renewed = scenario.call(0, |store| async move { store.lease_keep_alive(lease).await });
        let reason = renewed.expect_err("the lease would expire before its renewed TTL").to_string();
        assert!(reason.ends_with("has expired and is being revoked"), "{reason}");
        scenario.until("the lease is revoked", |hosts| {
            hosts[0].store()?.keyspace().lease(lease).ok()?.is_none().then_some(())
        });
    });
}

/// Whether a deposed leader serves a stale read after receiving delayed responses from its own term.
fn stale_read_after_delayed_responses(mut scenario: Scenario) -> bool {
    const DELAY_MS: u64 = 1200;
    let put = |store: RaftStore| async move {
        let op = Op::Put { key: "k".into(), value: "v".into(), lease: 0 };
        store.txn(Txn { success: vec![op], ..Txn::default() }).await
    };
    scenario.form();
    scenario.step_to(scenario.now + 1000);

    // The first response commits the entry. An empty batch carries that commit to the other follower just before its
    // response arrives.
    scenario.net.slow_down(1, 0, DELAY_MS);
    scenario.net.slow_down(2, 0, DELAY_MS + 10);
    let start = scenario.now;
    scenario.hosts[0].spawn(|store| async move { drop(put(store).await) });
    scenario.step_to(start + 20);
    scenario.net.block(0, 1);
    scenario.net.block(0, 2);

    let successor = scenario.until("a new leader is elected", |hosts| {
        (1..3).find(|host| hosts[*host].store().is_some_and(|store| store.is_leader()))
    });
    let written = scenario.call(successor, put).expect("two are a quorum").revision;
    scenario.step_to(start + DELAY_MS - 20);
    scenario.call(0, |store| async move { store.current_revision().await }).is_ok_and(|read| read < written)
}

/// Only one seed in several thousand hits this.
#[test]
fn delayed_append_response_does_not_confirm_leadership() {
    run_scenario(3, |scenario| assert!(!stale_read_after_delayed_responses(scenario)));
}
