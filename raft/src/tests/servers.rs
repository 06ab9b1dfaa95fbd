//! Multi-server clusters: formation, failover, partitions and membership changes.

use std::time::Duration;

use futures::StreamExt;
use openraft::async_runtime::watch::WatchReceiver;
use storage::{KeyRange, Store, StoreError, Txn, WatchRequest};
use tokio::time::timeout;

use super::{
    SMALL_LIMITS, all,
    cluster::{DEADLINE, TestCluster, eventually, put_with_retry, server},
    put, put_op,
};
use crate::{Member, Server, Survivor, membership::Change};

#[tokio::test(flavor = "multi_thread")]
async fn three_servers_form_a_cluster_and_all_serve_requests() {
    let mut cluster = TestCluster::single(SMALL_LIMITS).await;
    put(&cluster.stores[&1], "before", "1").await.unwrap();
    cluster.add_server(2).await;

    // The second server stays a learner, because two voters tolerate no failure.
    let members = cluster.stores[&1].members();
    assert_eq!(members.iter().map(|member| (member.id, member.voter)).collect::<Vec<_>>(), [(1, true), (2, false)]);

    cluster.add_server(3).await;
    cluster.voters(&[1, 2, 3]).await;
    let mut watch =
        cluster.stores[&3].watch(WatchRequest { range: KeyRange::prefix("from/"), start_revision: Some(2) }).unwrap();

    for (id, store) in &cluster.stores {
        let written = put(store, format!("from/{id}"), "x").await.unwrap().revision;
        for other in cluster.stores.values() {
            let read = all(other).await.unwrap();
            assert!(read.iter().any(|(key, _, at)| *key == format!("from/{id}") && *at == written), "{id}: {read:?}");
            assert!(other.current_revision().await.unwrap() >= written);
        }
    }

    let mut seen = Vec::new();
    while seen.len() < 3 {
        let batch = timeout(DEADLINE, watch.next()).await.unwrap().unwrap().unwrap();
        seen.extend(batch.events.iter().map(|event| String::from_utf8_lossy(&event.kv.key).into_owned()));
    }
    assert_eq!(seen, ["from/1", "from/2", "from/3"]);

    let member = cluster.stores[&2].members().into_iter().find(|member| member.id == 3).unwrap();
    assert_eq!((member.server, member.leader), (server(3), false));
    cluster.assert_consistent().await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_survives_leader_loss_and_old_leader_rejoins() {
    let mut cluster = TestCluster::three().await;
    for round in 0..3 {
        let lost = cluster.leader().await;
        put(cluster.any(), format!("before/{round}"), "x").await.unwrap();
        cluster.kill(lost).await;
        put_with_retry(cluster.any(), &format!("after/{round}"), "x").await;
        cluster.start(lost).await;
        cluster.assert_consistent().await;
    }
    assert_eq!(all(cluster.any()).await.unwrap().len(), 6);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_server_catches_up_by_log_or_snapshot() {
    let mut cluster = TestCluster::three().await;
    for (round, writes) in [3, 6 * SMALL_LIMITS.entries_per_snapshot].into_iter().enumerate() {
        let away = (cluster.leader().await) % 3 + 1;
        cluster.kill(away).await;
        for n in 0..writes {
            put_with_retry(cluster.any(), &format!("{round}/{n}"), &"x".repeat(100)).await;
        }

        let store = cluster.start(away).await;
        cluster.assert_consistent().await;
        let snapshot = store.raft.metrics().borrow_watched().purged;
        assert!(round == 0 || snapshot.is_some_and(|last| last.index > writes / 2), "{snapshot:?}");
        drop(store);

        // The caught-up state is durable across a restart.
        cluster.kill(away).await;
        cluster.start(away).await;
        cluster.assert_consistent().await;
    }

    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_server_is_unavailable_and_marked_unreachable_until_healed() {
    let cluster = TestCluster::three().await;
    let leader = cluster.leader().await;
    let away = leader % 3 + 1;
    let store = &cluster.stores[&away];
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != away).collect();
    let token = store.serving();
    let mut members = cluster.stores[&leader].membership();
    let silent = |members: &Vec<Member>| -> Vec<u64> {
        members.iter().filter(|member| member.silent).map(|member| member.id).collect()
    };
    assert!(store.check_serving().is_ok() && !token.is_cancelled());

    cluster.network.isolate(away, &others);
    timeout(DEADLINE, token.cancelled()).await.expect("watchers are cancelled");
    assert!(matches!(store.check_serving(), Err(StoreError::Unavailable(_))));

    timeout(DEADLINE, members.wait_for(|members| silent(members) == [away]))
        .await
        .expect("the member is marked unreachable")
        .unwrap();
    assert!(cluster.stores[&leader].check_serving().is_ok());

    cluster.network.heal();
    timeout(DEADLINE, members.wait_for(|members| silent(members).is_empty()))
        .await
        .expect("the member is reachable again")
        .unwrap();

    let mut quorum_lost = store.leadership.quorum_lost.subscribe();
    timeout(DEADLINE, quorum_lost.wait_for(|quorum_lost| !quorum_lost))
        .await
        .expect("the member regains the quorum")
        .unwrap();
    assert!(store.check_serving().is_ok());

    eventually(async || if store.serving().is_cancelled() { Err("not yet") } else { Ok(()) }).await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sole_voter_tracks_learner_reachability() {
    let mut cluster = TestCluster::single(SMALL_LIMITS).await;
    cluster.add_server(2).await;
    let mut members = cluster.stores[&1].membership();
    let mut learner = async |silent: bool| {
        let seen = members.wait_for(|members| members.iter().any(|member| member.id == 2 && member.silent == silent));
        timeout(DEADLINE, seen).await.unwrap_or_else(|_| panic!("silent: {silent}")).unwrap();
    };

    cluster.kill(2).await;
    learner(true).await;
    cluster.start(2).await;
    learner(false).await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_never_reports_failed_leader_as_reachable() {
    let mut cluster = TestCluster::three().await;
    let lost = cluster.leader().await;
    cluster.kill(lost).await;
    let next = cluster.leader_of(lost % 3 + 1, |leader| leader.id != lost).await.id;
    let mut own = cluster.stores[&next].leadership();
    timeout(DEADLINE, own.wait_for(Option::is_some)).await.unwrap().unwrap();
    assert!(cluster.stores[&next].members().iter().any(|member| member.id == lost && member.silent));
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn upgraded_server_advertises_its_feature_level() {
    let mut cluster = TestCluster::three().await;
    let leader = cluster.stores[&cluster.leader().await].clone();
    let id = leader.id() % 3 + 1;

    // Fake a version that predates feature levels. The server must be down, or it would advertise its real level.
    cluster.kill(id).await;
    leader.change(Change::Update { id, server: Server { level: 0, ..server(id) } }).await.unwrap();
    let mut members = leader.membership();
    let known = members.wait_for(|members| members.iter().any(|member| member.server.level == 0));
    timeout(DEADLINE, known).await.unwrap().unwrap();

    cluster.start(id).await;
    let advertised = members.wait_for(|members| members.iter().all(|member| member.server.level == crate::LEVEL));
    timeout(DEADLINE, advertised).await.unwrap().unwrap();
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_leader_serves_no_writes_or_reads() {
    let cluster = TestCluster::three().await;
    let old = cluster.leader().await;
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != old).collect();
    put(&cluster.stores[&old], "a", "1").await.unwrap();

    let mut own = cluster.stores[&old].leadership();
    let term = own.borrow().expect("the server is the leader");
    let fenced = cluster.stores[&old].fenced(term);
    let fenced_put = |key: &'static str| fenced.txn(Txn { success: vec![put_op(key, "x", 0)], ..Txn::default() });
    fenced_put("fenced").await.unwrap();
    cluster.network.isolate(old, &others);
    let lost = put(&cluster.stores[&old], "lost", "x").await.unwrap_err();
    assert!(matches!(lost, StoreError::UnknownOutcome(_) | StoreError::Unavailable(_)), "{lost}");

    timeout(DEADLINE, own.wait_for(Option::is_none)).await.unwrap().unwrap();
    cluster.leader_of(others[0], |leader| leader.id != old).await;
    put_with_retry(&cluster.stores[&others[0]], "a", "2").await;
    let stale = all(&cluster.stores[&old]).await.unwrap_err();
    assert!(matches!(stale, StoreError::Unavailable(_)), "{stale}");
    assert!(fenced_put("later").await.is_err());

    cluster.network.heal();
    eventually(|| all(&cluster.stores[&old])).await;
    cluster.assert_consistent().await;
    let error = fenced_put("much later").await.unwrap_err();
    assert!(matches!(error, StoreError::Unavailable(_)), "{error}");

    let keys: Vec<_> =
        all(&cluster.stores[&old]).await.unwrap().into_iter().map(|(key, value, _)| (key, value)).collect();
    assert!(
        keys.contains(&("a".to_owned(), "2".to_owned())) && !keys.iter().any(|(key, _)| key.contains("later")),
        "{keys:?}"
    );
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_way_partitioned_follower_does_not_disrupt_the_leader() {
    let cluster = TestCluster::three().await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let term = cluster.stores[&leader].leadership().borrow().unwrap();

    // No server can connect to this follower, but it can connect to all of them.
    for id in [1, 2, 3].into_iter().filter(|id| *id != follower) {
        cluster.network.cut(id, follower);
    }

    for n in 0..20 {
        put(&cluster.stores[&leader], format!("{n}"), "x").await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    assert_eq!(*cluster.stores[&leader].leadership().borrow(), Some(term), "the term is unchanged");
    cluster.network.heal();
    cluster.assert_consistent().await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfer_and_graceful_stop_fail_no_write() {
    let mut cluster = TestCluster::three().await;
    let writer = {
        let stores: Vec<_> = cluster.stores.values().cloned().collect();
        tokio::spawn(async move {
            let mut written = 0;
            for n in 0..200 {
                // Write through a server that keeps running.
                put(&stores[2], format!("{n}"), "x").await.unwrap_or_else(|error| panic!("write {n}: {error}"));
                written += 1;
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            written
        })
    };

    cluster.leader().await;
    for to in [2, 3, 1] {
        // Retry, because a new leader may not have heard from the target yet.
        eventually(|| cluster.stores[&2].transfer_leader(to)).await;
        cluster.leader_of(3, |leader| leader.id == to).await;
    }

    // A graceful stop transfers leadership first.
    cluster.stop(1).await;
    cluster.leader_of(2, |leader| leader.id != 1).await;
    assert_eq!(writer.await.unwrap(), 200);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn newly_elected_leader_can_resign() {
    let cluster = TestCluster::three().await;
    let leader = &cluster.stores[&cluster.leader().await];
    // Fake the state before the first acknowledgement from a quorum.
    leader.leadership.own.send_replace(None);
    leader.resign().await;
    assert!(!leader.is_leader());
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_grows_to_five_and_shrinks_to_one() {
    let mut cluster = TestCluster::three().await;
    cluster.add_server(4).await;

    // Add a server while another is down.
    cluster.kill(2).await;
    put_with_retry(cluster.any(), "a", "1").await;
    cluster.add_server(5).await;
    cluster.voters(&[1, 2, 3, 4, 5]).await;
    cluster.start(2).await;
    cluster.assert_consistent().await;
    let leader = cluster.leader().await;
    let mut left: Vec<u64> = cluster.stores.keys().copied().collect();

    // The leader is removed too.
    for id_to_stop in [leader, leader % 5 + 1, (leader + 1) % 5 + 1, (leader + 2) % 5 + 1] {
        left.retain(|id| *id != id_to_stop);
        eventually(|| cluster.stores[&left[0]].remove(id_to_stop)).await;
        cluster.kill(id_to_stop).await;
        put_with_retry(cluster.any(), &format!("without {id_to_stop}"), "x").await;
        cluster.voters(&left).await;
    }

    let last = cluster.any();
    let error = last.remove(last.id()).await.unwrap_err().to_string();
    assert!(error.ends_with("is the last voter"), "{error}");
    assert_eq!(all(last).await.unwrap().len(), 5);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_recovers_from_quorum_loss_and_rejects_old_members() {
    let mut cluster = TestCluster::three().await;
    for number in 0..100 {
        put_with_retry(cluster.any(), &format!("before/{number}"), "x").await;
    }

    cluster.assert_consistent().await;
    for id_to_stop in [1, 3, 2] {
        cluster.kill(id_to_stop).await;
    }

    // A peer connection may hold the database a moment longer.
    let survivor = eventually(async || Survivor::open(cluster.dir(2))).await;
    assert_eq!(survivor.others().iter().map(|member| member.id).collect::<Vec<_>>(), [1, 3]);
    survivor.force_new_cluster().unwrap();

    let survivor_store = cluster.start(2).await;
    put(&survivor_store, "after", "x").await.unwrap();
    assert_eq!(all(&survivor_store).await.unwrap().len(), 101);
    cluster.voters(&[2]).await;
    assert_eq!((survivor_store.members().len(), survivor_store.free_id()), (1, 4));

    let lost = cluster.start(3).await;
    assert!(put(&lost, "lost", "x").await.is_err());
    cluster.stop(3).await;
    cluster.add_server(4).await;
    cluster.assert_consistent().await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_leader_does_not_act_as_leader_without_a_quorum() {
    let mut cluster = TestCluster::three().await;
    let old = cluster.leader().await;
    cluster.kill(old).await;
    put_with_retry(cluster.any(), "a", "1").await;
    let others: Vec<u64> = cluster.stores.keys().copied().collect();
    cluster.network.isolate(old, &others);

    let store = cluster.start(old).await;
    let mut own = store.leadership();
    // Wait longer than an election takes.
    let led = timeout(Duration::from_secs(1), own.wait_for(Option::is_some)).await;
    assert!(led.is_err(), "{led:?}");
    assert!(all(&store).await.is_err());

    cluster.network.heal();
    eventually(|| all(&store)).await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_fails_no_write_on_running_servers() {
    let mut cluster = TestCluster::three().await;
    for id in [1, 2, 3] {
        let running = cluster.stores[&(id % 3 + 1)].clone();
        let stop = tokio_util::sync::CancellationToken::new();
        let writer = tokio::spawn({
            let stop = stop.clone();
            async move {
                let mut written = 0;
                while !stop.is_cancelled() {
                    put(&running, format!("{id}/{written}"), "x")
                        .await
                        .unwrap_or_else(|error| panic!("write {written}: {error}"));
                    written += 1;
                }
                written
            }
        });

        cluster.stop(id).await;
        cluster.start(id).await;
        all(&cluster.stores[&id]).await.unwrap();
        stop.cancel();
        assert!(writer.await.unwrap() > 0);
        cluster.assert_consistent().await;
    }

    cluster.close().await;
}
