//! Moments that a seed hardly ever hits, played on purpose.

use std::{sync::Arc, thread, time::Duration};

use openraft::async_runtime::watch::WatchReceiver;
use storage::{Alarm, Op, Store, StoreError, Txn};
use tokio::time::timeout;

use super::{
    flaw::{self, Flaw},
    host::{Host, STEP, Slot},
    net::Net,
    random,
};
use crate::{RaftStore, forward::UNDECIDED, store::Limits};

const LIMITS: Limits = Limits { per_snapshot: 100, kept: 100, history: Duration::from_secs(5), revisions: u64::MAX };
/// How long anything may take, in milliseconds.
const PATIENCE: u64 = 30_000;

/// Machines of which nothing is wrong but what the scene is about.
struct Scene {
    now: u64,
    net: Net,
    hosts: Vec<Host>,
    _folder: tempfile::TempDir,
}

/// Plays a scene on so many machines, in a thread of its own: nobody has drawn randomness in it yet.
fn play(machines: usize, scene: impl FnOnce(Scene) + Send + 'static) {
    let played = thread::spawn(move || {
        random::seed(1);
        let folder = tempfile::tempdir().expect("a folder for the simulation");
        let hosts = (0..machines).map(|index| Host::new(index, folder.path(), index as u64)).collect();
        scene(Scene { now: 0, net: Net::new(1, (1, 1)), hosts, _folder: folder });
    });
    played.join().expect("the scene ends as it should");
}

impl Scene {
    fn step(&mut self) {
        self.now += STEP;
        self.net.deliver(self.now);
        self.hosts.iter_mut().for_each(Host::step);
    }

    fn step_to(&mut self, time: u64) {
        while self.now < time {
            self.step();
        }
    }

    fn until<T>(&mut self, what: &str, look: impl Fn(&[Host]) -> Option<T>) -> T {
        let end = self.now + PATIENCE;
        loop {
            if let Some(seen) = look(&self.hosts) {
                return seen;
            }
            assert!(self.now < end, "{what} does not happen within {PATIENCE} ms");
            self.step();
        }
    }

    fn store(&mut self, host: usize) -> RaftStore {
        self.until("the store opens", |hosts| hosts[host].store())
    }

    /// Does something in the process on a host, and waits until it is done.
    fn ask<T: Send + 'static, F>(&mut self, host: usize, work: impl FnOnce(RaftStore) -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        self.store(host);
        let slot: Slot<T> = Arc::default();
        let answer = slot.clone();
        self.hosts[host].spawn(|store| {
            let work = work(store);
            async move { *answer.lock() = Some(work.await) }
        });
        self.until("an answer", |_| slot.lock().take())
    }

    /// Server `host + 1` on every host; the first, which leads, takes the others in.
    fn form(&mut self) {
        for host in 0..self.hosts.len() {
            let id = host as u64 + 1;
            self.hosts[host].id = Some(id);
            self.hosts[host].start(&self.net, host == 0, LIMITS);
            if host > 0 {
                let server = self.hosts[host].server(id);
                self.ask(0, |store| async move { store.add_learner(id, server).await }).expect("it joins");
            }
        }
        let odd = (self.hosts.len() - 1) / 2 * 2 + 1;
        self.until("all vote that can", |hosts| {
            let store = hosts[0].store()?;
            let cluster = store.cluster().filter(|cluster| !cluster.changing && cluster.voters.len() == odd)?;
            let last = store.raft.data_metrics().borrow_watched().last_log?;
            (store.progress().applied == last.index).then_some(cluster).map(drop)
        });
    }
}

#[test]
fn a_number_is_not_given_again_while_its_removal_is_not_applied_yet() {
    play(4, |mut scene| {
        scene.form();
        // The others decide it while the disk of the leader stands still; nobody waits for it any more.
        scene.hosts[0].disk.stall(Duration::from_secs(1));
        let removed = scene.ask(0, |store| async move {
            timeout(Duration::from_millis(200), store.remove(4))
                .await
                .map_err(|_| StoreError::UnknownOutcome("late".into()))?
        });
        assert!(matches!(removed, Err(StoreError::UnknownOutcome(_))), "{removed:?}");
        let server = scene.hosts[3].server(4);
        let again = scene.ask(0, |store| async move { store.add_learner(4, server).await });
        let why = again.expect_err("it would be removed and a member").to_string();
        assert!(why.ends_with("server 4 was removed: its number is not given again"), "{why}");
        assert!(scene.store(0).members().iter().all(|member| member.id != 4));
    });
}

#[test]
fn a_change_of_the_members_that_was_left_half_done_is_finished_before_the_next() {
    play(3, |mut scene| {
        scene.form();
        // The leader is to go; who asked for it is gone as soon as both the old and the new voters count.
        let left = scene.ask(0, |store| async move {
            let mut server = store.raft.server_metrics();
            let joint = server.wait_until(|server| server.membership_config.membership().get_joint_config().len() > 1);
            tokio::select! {
                removed = store.remove(1) => removed.map(|()| false),
                joint = joint => Ok(joint.is_ok()),
            }
        });
        assert!(left.expect("nothing is wrong"), "it is removed at once");
        // Whoever leads by then may not hear of it from a server that was removed.
        let _ = scene.ask(0, |store| async move { store.remove(2).await });
        scene.until("the first change is made", |hosts| {
            let members = hosts[2].store()?.members();
            members.iter().all(|member| member.id != 1).then_some(())
        });
        assert_eq!(scene.hosts[0].ended(), None);
    });
}

#[test]
fn an_alarm_is_known_where_it_was_raised_also_on_a_slow_disk() {
    play(3, |mut scene| {
        scene.form();
        scene.hosts[1].disk.stall(Duration::from_secs(1));
        let known = scene.ask(1, |store| async move {
            store.set_alarm(Alarm::DISPUTED, true).await?;
            Ok(store.keyspace().is_alarmed(Alarm::DISPUTED))
        });
        assert!(known.expect("nothing is wrong"), "who raised it would think that somebody has taken it back");
    });
}

#[test]
fn a_leader_that_goes_is_followed_by_who_has_most_of_the_log() {
    play(3, |mut scene| {
        scene.form();
        // The others decide the next entry without it.
        scene.hosts[1].disk.stall(Duration::from_secs(5));
        let granted = scene.ask(0, |store| async move { store.lease_grant(Duration::from_secs(1000)).await });
        granted.expect("there is a quorum");
        let begin = scene.now;
        let gone = scene.ask(0, |store| async move {
            store.resign().await;
            Ok(())
        });
        gone.expect("nothing is wrong");
        assert_eq!(scene.store(0).leader().borrow().as_ref().map(|leader| leader.id), Some(3));
        assert!(scene.now - begin < 500, "nobody led for {} ms", scene.now - begin);
    });
}

#[test]
fn a_lease_is_not_kept_alive_while_its_end_waits_in_the_log() {
    const TTL: u64 = 3000;
    play(3, |mut scene| {
        scene.form();
        let granted = scene.ask(0, |store| async move { store.lease_grant(Duration::from_millis(TTL)).await });
        let (lease, over) = (granted.expect("there is a quorum"), scene.now + TTL);
        // Two servers still confirm reads, but decide no entry while the disk of one stands still.
        scene.hosts[2].pause();
        scene.step_to(over - 20);
        scene.hosts[0].disk.stall(UNDECIDED + Duration::from_secs(2));
        scene.step_to(over + UNDECIDED.as_millis() as u64 + 200);

        let kept = scene.ask(0, |store| async move { store.lease_keep_alive(lease).await });
        let why = kept.expect_err("it would end before the time that was promised").to_string();
        assert!(why.ends_with("is over, and its end is being decided"), "{why}");
        scene.until("it ends", |hosts| hosts[0].store()?.keyspace().lease(lease).ok()?.is_none().then_some(()));
    });
}

/// Whether a leader that was replaced reads the past, when answers reach it that were given while it still led.
fn reads_the_past_after_late_answers(mut scene: Scene) -> bool {
    const LATE: u64 = 1200;
    let put = |store: RaftStore| async move {
        let op = Op::Put { key: "k".into(), value: "v".into(), lease: 0 };
        store.txn(Txn { success: vec![op], ..Txn::default() }).await
    };
    scene.form();
    scene.step_to(scene.now + 1000);
    // The first answer commits the entry, which is told to the other server in an empty batch just before its answer comes.
    scene.net.slow_down(1, 0, LATE);
    scene.net.slow_down(2, 0, LATE + 10);
    let begin = scene.now;
    scene.hosts[0].spawn(|store| async move { drop(put(store).await) });
    scene.step_to(begin + 20);
    scene.net.block(0, 1);
    scene.net.block(0, 2);
    let heir = scene
        .until("another leads", |hosts| (1..3).find(|host| hosts[*host].store().is_some_and(|store| store.leads())));
    let written = scene.ask(heir, put).expect("two are a quorum").revision;
    scene.step_to(begin + LATE - 20);
    scene.ask(0, |store| async move { store.current_revision().await }).is_ok_and(|read| read < written)
}

/// Found by one seed of some thousands.
#[test]
fn an_answer_that_was_long_on_its_way_does_not_prove_that_a_server_still_leads() {
    play(3, |scene| assert!(!reads_the_past_after_late_answers(scene)));
    play(3, |scene| {
        flaw::build_in(Some(Flaw::MistakenAnswer));
        assert!(
            reads_the_past_after_late_answers(scene),
            "the scene misses its moment, or openraft needs no help any more"
        );
    });
}
