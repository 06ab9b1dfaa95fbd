//! Connections that break at the wrong moment.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use storage::{Command, StoreError, Txn, keyspace::verify_image};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    time::{Instant, timeout},
};

use super::{
    SHORT, all,
    cluster::{Cluster, DEADLINE, eventually, is_unknown, put_somehow},
    put, put_op,
};
use crate::{
    Connect, PeerStream, Server,
    forward::{Again, Request},
    network::{Answer, Lane, kind},
};

/// Writes that are timed, and writes that are cut off, at least.
const USUAL: u32 = 10;
const ROUNDS: u32 = 30;

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_answer_is_lost_is_unknown_and_not_tried_again() {
    let cluster = Cluster::of_three().await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    // How long a write takes here and now, so that it is cut off at all of its stages also on a machine that is busy.
    let began = Instant::now();
    for n in 0..USUAL {
        put(&cluster.stores[&follower], format!("usual/{n}"), "x").await.unwrap();
    }
    let usual = began.elapsed() / USUAL;
    let (mut unknown, mut there) = (0, 0);
    for n in 0.. {
        if n >= ROUNDS && unknown > 0 {
            break;
        }
        assert!(n < 20 * ROUNDS, "no answer was ever lost");
        let (store, key) = (cluster.stores[&follower].clone(), format!("key/{n}"));
        let writing = tokio::spawn({
            let key = key.clone();
            async move { put(&store, key, "x").await }
        });
        tokio::time::sleep(usual * (n % ROUNDS) / 20).await;
        cluster.wires.cut(follower, leader);
        let written = timeout(DEADLINE, writing).await.unwrap().unwrap();
        cluster.wires.heal();
        let found = eventually(|| all(&cluster.stores[&leader])).await;
        let found: Vec<_> = found.into_iter().filter(|(found, ..)| *found == key).collect();
        match written {
            Ok(response) => assert!(found.len() == 1 && found[0].2 == response.revision, "{found:?}"),
            Err(StoreError::UnknownOutcome(_)) => {
                unknown += 1;
                there += found.len();
            }
            // It was certain that nothing had happened.
            Err(StoreError::Unavailable(_)) => assert!(found.is_empty(), "{found:?}"),
            Err(error) => panic!("{error}"),
        }
    }
    assert!(there <= unknown);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_under_way_to_a_leader_that_stands_still_is_unknown() {
    let cluster = Cluster::of_three().await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    put(&cluster.stores[&follower], "before", "x").await.unwrap();
    // The leader hears its followers no more, but one is heard by it.
    for id in [1, 2, 3].into_iter().filter(|id| *id != leader) {
        cluster.wires.cut(leader, id);
    }
    let written = put(&cluster.stores[&follower], "lost", "x").await;
    assert!(is_unknown(&written) || written.is_ok(), "{written:?}");
    cluster.wires.heal();
    put_somehow(&cluster.stores[&follower], "after", "x").await;
    cluster.agree().await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_is_cut_short_is_sent_again_and_nothing_is_lost() {
    let mut cluster = Cluster::of_three().await;
    let leader = cluster.leader().await;
    let away = leader % 3 + 1;
    put(cluster.any(), "old", "1").await.unwrap();
    cluster.kill(away).await;
    for n in 0..5 * SHORT.per_snapshot {
        put(&cluster.stores[&leader], format!("{n}"), "x".repeat(2000)).await.unwrap();
    }
    let store = {
        // Of the first connections one breaks wherever it is.
        for bytes in [200_000, 70_000, 300] {
            cluster.wires.break_after(leader, away, bytes);
        }
        cluster.start(away).await
    };
    for bytes in [150_000, 250_000, 5_000] {
        cluster.wires.break_after(leader, away, bytes);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    cluster.agree().await;
    assert!(all(&store).await.unwrap().iter().any(|(key, ..)| key == "old"));
    // Nothing of what was cut is left.
    let left = std::fs::read_dir(cluster.folder(away).join("incoming")).map_or(0, Iterator::count);
    assert_eq!(left, 0);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_arrives_over_connections_none_of_which_carries_all_of_it() {
    let limits = crate::store::Limits { kept: 20, ..SHORT };
    let mut cluster = Cluster::three_guarded(limits, crate::Guard::default()).await;
    let leader = cluster.leader().await;
    let away = leader % 3 + 1;
    cluster.kill(away).await;
    for n in 0..3 * SHORT.per_snapshot {
        // Nothing that could be made smaller.
        let value: String =
            (0..40_000_u32).map(|at| char::from(b'a' + (at.wrapping_mul(n as u32 + 7) % 26) as u8)).collect();
        put(&cluster.stores[&leader], format!("{n}"), value).await.unwrap();
    }
    let mut image = Vec::new();
    cluster.stores[&leader].raft.get_snapshot().await.unwrap().unwrap().snapshot.write_to(&mut image).unwrap();
    assert!(image.len() > 4_500_000, "{}", image.len());
    cluster.wires.narrow(leader, away, 1_500_000);
    let store = cluster.start(away).await;
    assert_eq!(eventually(|| all(&store)).await.len() as u64, 3 * SHORT.per_snapshot);
    cluster.wires.heal();
    cluster.agree().await;
    assert_eq!(std::fs::read_dir(cluster.folder(away).join("incoming")).map_or(0, Iterator::count), 0);
    cluster.close().await;
}

/// One server whose log does not reach back, and whose snapshot takes four seconds.
async fn slow_to_copy() -> Cluster {
    let guard = crate::Guard { snapshot_bytes_per_second: 2_000_000, ..crate::Guard::default() };
    let cluster = Cluster::guarded(SHORT, guard).await;
    let leader = cluster.any();
    for n in 0..200 {
        put(leader, format!("{n}"), "x".repeat(40_000)).await.unwrap();
    }
    leader.raft.wait(Some(DEADLINE)).metrics(|now| now.purged.is_some(), "the log does not reach back").await.unwrap();
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_catches_up_though_more_is_written_during_its_snapshot_than_the_log_usually_keeps() {
    let mut cluster = slow_to_copy().await;
    let leader = cluster.any().clone();
    let learner = cluster.grow(2).await;
    let writing = async {
        loop {
            put(&leader, "busy", "x").await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    // It reads only when it has all that was acknowledged.
    tokio::select! {
        _ = eventually(|| all(&learner)) => {}
        _ = writing => {}
    }
    // The log is purged again.
    let reached = leader.progress().applied;
    for _ in 0..2 * SHORT.per_snapshot {
        put(&leader, "busy", "x").await.unwrap();
    }
    let waiting = leader.raft.wait(Some(DEADLINE));
    waiting.metrics(|now| now.purged.is_some_and(|purged| purged.index >= reached), "purging").await.unwrap();
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_keeps_to_its_rate_and_holds_no_write_up() {
    let mut cluster = slow_to_copy().await;
    let leader = cluster.any().clone();
    let (learner, begun) = (cluster.start(2).await, Instant::now());
    leader.add_learner(2, super::cluster::server(2)).await.unwrap();
    let incoming = cluster.folder(2).join("incoming");
    eventually(async || std::fs::read_dir(&incoming).ok().and_then(|mut files| files.next()).ok_or("none arrives"))
        .await
        .unwrap();
    put(&leader, "meanwhile", "x").await.unwrap();
    assert_eq!(learner.keyspace().revision(), 1, "it is still on its way");
    assert_eq!(eventually(|| all(&learner)).await.len(), 201);
    assert!(begun.elapsed() >= Duration::from_secs(4), "{:?}", begun.elapsed());
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_arrived_before_a_connection_broke_is_known_by_its_checksum_and_gone_on_from() {
    let cluster = Cluster::of_one(SHORT).await;
    let store = &cluster.stores[&1];
    put(store, "a", "1").await.unwrap();
    let snapshot = store.raft.get_snapshot().await.unwrap().unwrap();
    let mut image = Vec::new();
    snapshot.snapshot.write_to(&mut image).unwrap();
    let vote = store.raft.with_raft_state(|state| *state.vote_ref()).await.unwrap();
    let sum = |bytes: &[u8]| -> [u8; 32] { <sha2::Sha256 as sha2::Digest>::digest(bytes).into() };
    let meta = serde_json::json!(snapshot.meta).to_string();
    let begin = |from: usize| serde_json::json!({"vote": vote, "meta": snapshot.meta, "from": from}).to_string();
    let have = |length: usize| serde_json::json!({"length": length, "sum": sum(&image[..length])}).to_string();
    let none = serde_json::json!({"length": 0, "sum": vec![0; 32]}).to_string();
    let part = |from: usize, to: usize| frame(23, 5, &[&(from as u64).to_be_bytes()[..], &image[from..to]].concat());
    // One that leads takes none: so it is not to be whole.
    let end = serde_json::json!({"length": image.len() + 1, "sum": sum(&image)}).to_string();
    let whole = format!("{} of {} bytes arrived", image.len(), image.len() + 1);
    let middle = image.len() / 2;
    for (frames, said) in [
        (vec![frame(30, 4, meta.as_bytes()), frame(22, 5, begin(0).as_bytes()), part(0, middle)], none.clone()),
        // Also when it cannot be gone on from there.
        (vec![frame(30, 4, meta.as_bytes()), frame(22, 5, begin(middle - 1).as_bytes())], have(middle)),
        (
            vec![frame(30, 4, meta.as_bytes()), frame(22, 5, begin(middle).as_bytes()), part(middle, middle + 9)],
            have(middle),
        ),
        (
            vec![
                frame(30, 4, meta.as_bytes()),
                frame(22, 5, begin(middle + 9).as_bytes()),
                part(middle + 9, image.len()),
                frame(24, 5, end.as_bytes()),
            ],
            have(middle + 9),
        ),
        // Nothing of it is left.
        (vec![frame(30, 4, meta.as_bytes())], none),
    ] {
        let (mut near, far) = duplex(1 << 20);
        let serving = {
            let store = store.clone();
            tokio::spawn(async move { store.serve_peer(far, 2).await })
        };
        near.write_all(&frame(1, 1, br#"{"cluster":"test","from":2,"to":1,"last":null}"#)).await.unwrap();
        // First how much is there; the snapshot only once that is known.
        let taken = (frames.len() == 4).then_some(whole.as_str());
        let mut frames = frames.into_iter();
        let mut answer = Vec::new();
        near.write_all(&frames.next().unwrap()).await.unwrap();
        for wanted in [Some(said.as_str()), taken].into_iter().flatten() {
            while !String::from_utf8_lossy(&answer).contains(wanted) {
                let mut piece = [0; 4096];
                let count = timeout(DEADLINE, near.read(&mut piece)).await.expect("an answer").unwrap();
                assert!(count > 0, "{wanted}: {}", String::from_utf8_lossy(&answer));
                answer.extend_from_slice(&piece[..count]);
            }
            for bytes in frames.by_ref() {
                // It may have been refused before.
                let _ = near.write_all(&bytes).await;
            }
        }
        let _ = near.shutdown().await;
        let _ = serving.await.unwrap();
    }
    cluster.close().await;
}

fn frame(kind: u8, number: u64, body: &[u8]) -> Vec<u8> {
    let length = (9 + body.len()) as u32;
    [&length.to_be_bytes()[..], &[kind], &number.to_be_bytes(), body].concat()
}

/// The kind, the number and the body of the next frame.
async fn next(from: &mut DuplexStream) -> (u8, u64, Vec<u8>) {
    let length = timeout(DEADLINE, from.read_u32()).await.expect("a frame").unwrap();
    let (kind, number) = (from.read_u8().await.unwrap(), from.read_u64().await.unwrap());
    let mut body = vec![0; length as usize - 9];
    from.read_exact(&mut body).await.unwrap();
    (kind, number, body)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_ends_takes_nothing_more_says_so_and_stays_until_that_is_heard() {
    let cluster = Cluster::of_one(SHORT).await;
    let store = cluster.stores[&1].clone();
    let (mut near, far) = duplex(1 << 20);
    let mut serving = tokio::spawn({
        let store = store.clone();
        async move { store.serve_peer(far, 2).await }
    });
    near.write_all(&frame(1, 1, br#"{"cluster":"test","from":2,"to":1,"last":null}"#)).await.unwrap();
    assert_eq!(next(&mut near).await.0, 2, "it is welcome");
    let propose = |number: u64, key: &str| {
        let command = Command::Txn(Txn { success: vec![put_op(key, "x", 0)], ..Txn::default() });
        frame(19, number, &command.encode())
    };
    near.write_all(&propose(5, "before")).await.unwrap();
    let (kind, number, body) = next(&mut near).await;
    assert_eq!((kind, number, body[0]), (26, 5, 0), "it is done");
    // What the server waits for before it ends.
    store.local.answering.close();
    near.write_all(&propose(6, "after")).await.unwrap();
    assert_eq!(next(&mut near).await, (26, 6, vec![1, 0, 0, 0, 0, 0, 0, 0, 0]), "nothing is done, and nobody leads");
    assert_eq!(all(&store).await.unwrap().len(), 1);
    let closing = tokio::spawn(async move { store.close().await });
    assert_eq!(next(&mut near).await.0, 28, "it says goodbye");
    assert!(timeout(Duration::from_millis(100), &mut serving).await.is_err(), "it does not hang up first");
    drop(near);
    assert!(timeout(DEADLINE, serving).await.unwrap().unwrap().is_err());
    closing.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_snapshot_is_refused_before_it_touches_anything() {
    let cluster = Cluster::of_one(SHORT).await;
    let store = &cluster.stores[&1];
    put(store, "a", "1").await.unwrap();
    let snapshot = store.raft.get_snapshot().await.unwrap().unwrap();
    let mut image = Vec::new();
    snapshot.snapshot.write_to(&mut image).unwrap();
    verify_image(&image[..]).unwrap();
    let vote = store.raft.with_raft_state(|state| *state.vote_ref()).await.unwrap();
    let begin = serde_json::json!({"vote": vote, "meta": snapshot.meta}).to_string();
    let sum = |bytes: &[u8]| -> [u8; 32] { <sha2::Sha256 as sha2::Digest>::digest(bytes).into() };
    let middle = image.len() / 2;
    let mut flipped = image.clone();
    flipped[middle] ^= 1;
    for (sent, length, sum, reason) in [
        (&image[..middle], image.len(), sum(&image), format!("{middle} of {} bytes arrived", image.len())),
        (&flipped[..], image.len(), sum(&image), "its checksum is wrong".to_owned()),
        (&flipped[..], image.len(), sum(&flipped), "the image is damaged: its checksum is wrong".to_owned()),
        (&image[..middle], middle, sum(&image[..middle]), "the image is damaged: it ends too early".to_owned()),
    ] {
        let (mut near, far) = duplex(1 << 20);
        let serving = {
            let store = store.clone();
            tokio::spawn(async move { store.serve_peer(far, 2).await })
        };
        let hello = br#"{"cluster":"test","from":2,"to":1,"last":null}"#;
        let end = serde_json::json!({"length": length, "sum": sum}).to_string();
        for bytes in [
            frame(1, 1, hello),
            frame(22, 5, begin.as_bytes()),
            frame(23, 5, &[&0_u64.to_be_bytes()[..], sent].concat()),
            frame(24, 5, end.as_bytes()),
        ] {
            near.write_all(&bytes).await.unwrap();
        }
        let mut answer = Vec::new();
        while !String::from_utf8_lossy(&answer).contains(&reason) {
            let mut piece = [0; 4096];
            let count = timeout(DEADLINE, near.read(&mut piece)).await.expect("an answer").unwrap();
            assert!(count > 0, "{}", String::from_utf8_lossy(&answer));
            answer.extend_from_slice(&piece[..count]);
        }
        drop(near);
        let _ = serving.await.unwrap();
        assert_eq!(all(store).await.unwrap(), [("a".to_owned(), "1".to_owned(), 2)]);
    }
    put(store, "b", "2").await.unwrap();
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_tells_the_others_its_new_address() {
    let mut cluster = Cluster::of_three().await;
    let moved = cluster.leader().await % 3 + 1;
    cluster.kill(moved).await;
    let server = Server { peer_address: "elsewhere:1".to_owned(), ..super::cluster::server(moved) };
    let options = crate::Options { server: server.clone(), ..cluster.options(moved) };
    cluster.start_as(options).await;
    let told = |store: &crate::RaftStore| {
        store.members().into_iter().find(|member| member.id == moved).unwrap().server == server
    };
    for store in cluster.stores.values() {
        eventually(async || {
            if told(store) {
                Ok(())
            } else {
                tokio::task::yield_now().await;
                Err("it is not known")
            }
        })
        .await;
    }
    cluster.close().await;
}

/// Reaches a server that sends whoever asks it something back to server 1.
struct Deflecting;

#[async_trait]
impl Connect for Deflecting {
    async fn connect(&self, _id: u64, _server: &Server) -> io::Result<Box<dyn PeerStream>> {
        let (near, mut far) = duplex(1 << 20);
        tokio::spawn(async move {
            while let Ok(length) = far.read_u32().await {
                let (kind, number) = (far.read_u8().await?, far.read_u64().await?);
                far.read_exact(&mut vec![0; length as usize - 9]).await?;
                let answer = match kind {
                    1 => frame(2, 1, br#"{"cluster":"test","from":2,"to":1,"last":null}"#),
                    10 => frame(11, number, b""),
                    _ => frame(26, number, &[1, 0, 0, 0, 0, 0, 0, 0, 1]),
                };
                far.write_all(&answer).await?;
            }
            Ok::<_, io::Error>(())
        });
        Ok(Box::new(near))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_send_to_each_other_are_not_asked_without_a_pause() {
    let folder = tempfile::tempdir().unwrap();
    let options = crate::Options { connect: Arc::new(Deflecting), ..super::alone() };
    let store = crate::RaftStore::open_limited(folder.path(), options, SHORT).await.unwrap();
    store.add_learner(2, super::cluster::server(2)).await.unwrap();
    let asked = AtomicU64::new(0);
    let request = Request {
        lane: Lane::Quick,
        kind: kind::READ_INDEX,
        body: Bytes::new,
        answer: |_| Ok(()),
        patience: DEADLINE,
        again: Again::Always,
    };
    let here = async || {
        asked.fetch_add(1, Ordering::Relaxed);
        Err(Answer::Elsewhere(Some(2)))
    };
    assert!(store.at_leader(here, request).await.is_err());
    let asked = asked.into_inner();
    assert!((2..500).contains(&asked), "it was asked {asked} times");
    store.close().await;
}
