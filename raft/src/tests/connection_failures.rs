//! Connection failures during writes, snapshot transfers and shutdown.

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
use storage::{Command, StoreError, Txn, keyspace::verify_snapshot};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    time::{Instant, timeout},
};

use super::{
    SMALL_LIMITS, all,
    cluster::{DEADLINE, TestCluster, eventually, is_unknown, put_with_retry},
    put, put_op,
};
use crate::{
    Connect, PeerStream, Server,
    forward::{Request, Retry},
    network::{Channel, Response, kind},
};

/// The number of writes that measure latency, and the minimum number of writes that are interrupted.
const CALIBRATION_WRITES: u32 = 10;
const ROUNDS: u32 = 30;

#[tokio::test(flavor = "multi_thread")]
async fn write_with_lost_response_is_unknown_and_not_retried() {
    let cluster = TestCluster::three().await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;

    // Measure the write latency first, so that the cuts hit every stage of a write even on a busy host.
    let started = Instant::now();
    for n in 0..CALIBRATION_WRITES {
        put(&cluster.stores[&follower], format!("usual/{n}"), "x").await.unwrap();
    }

    let latency = started.elapsed() / CALIBRATION_WRITES;
    let (mut unknown, mut applied) = (0, 0);
    for n in 0.. {
        if n >= ROUNDS && unknown > 0 {
            break;
        }
        assert!(n < 20 * ROUNDS, "no response was ever lost");

        let (store, key) = (cluster.stores[&follower].clone(), format!("key/{n}"));
        let writing = tokio::spawn({
            let key = key.clone();
            async move { put(&store, key, "x").await }
        });

        tokio::time::sleep(latency * (n % ROUNDS) / 20).await;
        cluster.network.cut(follower, leader);
        let written = timeout(DEADLINE, writing).await.unwrap().unwrap();
        cluster.network.heal();

        let found = eventually(|| all(&cluster.stores[&leader])).await;
        let found: Vec<_> = found.into_iter().filter(|(found, ..)| *found == key).collect();
        match written {
            Ok(response) => assert!(found.len() == 1 && found[0].2 == response.revision, "{found:?}"),
            Err(StoreError::UnknownOutcome(_)) => {
                unknown += 1;
                applied += found.len();
            }
            // `Unavailable` guarantees that the write had no effect.
            Err(StoreError::Unavailable(_)) => assert!(found.is_empty(), "{found:?}"),
            Err(error) => panic!("{error}"),
        }
    }

    assert!(applied <= unknown);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_forwarded_to_unresponsive_leader_is_unknown() {
    let cluster = TestCluster::three().await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    put(&cluster.stores[&follower], "before", "x").await.unwrap();

    // The leader cannot connect to its followers, but they can still connect to it.
    for id in [1, 2, 3].into_iter().filter(|id| *id != leader) {
        cluster.network.cut(leader, id);
    }

    let written = put(&cluster.stores[&follower], "lost", "x").await;
    assert!(is_unknown(&written) || written.is_ok(), "{written:?}");
    cluster.network.heal();
    put_with_retry(&cluster.stores[&follower], "after", "x").await;
    cluster.assert_consistent().await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_snapshot_is_resent_without_data_loss() {
    let mut cluster = TestCluster::three().await;
    let leader = cluster.leader().await;
    let away = leader % 3 + 1;
    put(cluster.any(), "old", "1").await.unwrap();
    cluster.kill(away).await;
    for n in 0..5 * SMALL_LIMITS.entries_per_snapshot {
        put(&cluster.stores[&leader], format!("{n}"), "x".repeat(2000)).await.unwrap();
    }

    let store = {
        // Break one of the first connections at an arbitrary offset.
        for bytes in [200_000, 70_000, 300] {
            cluster.network.break_after(leader, away, bytes);
        }
        cluster.start(away).await
    };

    for bytes in [150_000, 250_000, 5_000] {
        cluster.network.break_after(leader, away, bytes);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    cluster.assert_consistent().await;
    assert!(all(&store).await.unwrap().iter().any(|(key, ..)| key == "old"));

    // No partial snapshot file remains.
    let left = std::fs::read_dir(cluster.dir(away).join("incoming")).map_or(0, Iterator::count);
    assert_eq!(left, 0);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_resumes_across_short_lived_connections() {
    let limits = crate::store::Limits { retained_entries: 20, ..SMALL_LIMITS };
    let mut cluster = TestCluster::three_with_guard(limits, crate::GuardOptions::default()).await;
    let leader = cluster.leader().await;
    let away = leader % 3 + 1;
    cluster.kill(away).await;
    for n in 0..3 * SMALL_LIMITS.entries_per_snapshot {
        // Incompressible data.
        let value: String =
            (0..40_000_u32).map(|at| char::from(b'a' + (at.wrapping_mul(n as u32 + 7) % 26) as u8)).collect();
        put(&cluster.stores[&leader], format!("{n}"), value).await.unwrap();
    }

    let mut data = Vec::new();
    cluster.stores[&leader].raft.get_snapshot().await.unwrap().unwrap().snapshot.write_to(&mut data).unwrap();
    assert!(data.len() > 4_500_000, "{}", data.len());
    cluster.network.limit_bytes(leader, away, 1_500_000);
    let store = cluster.start(away).await;
    assert_eq!(eventually(|| all(&store)).await.len() as u64, 3 * SMALL_LIMITS.entries_per_snapshot);

    cluster.network.heal();
    cluster.assert_consistent().await;
    assert_eq!(std::fs::read_dir(cluster.dir(away).join("incoming")).map_or(0, Iterator::count), 0);
    cluster.close().await;
}

/// Starts a single server with a purged log, whose snapshot takes four seconds to send.
async fn cluster_with_slow_snapshots() -> TestCluster {
    let guard = crate::GuardOptions { snapshot_bytes_per_second: 2_000_000, ..crate::GuardOptions::default() };
    let cluster = TestCluster::single_with_guard(SMALL_LIMITS, guard).await;
    let leader = cluster.any();
    for n in 0..200 {
        put(leader, format!("{n}"), "x".repeat(40_000)).await.unwrap();
    }
    leader.raft.wait(Some(DEADLINE)).metrics(|now| now.purged.is_some(), "log purge").await.unwrap();
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_catches_up_when_writes_during_snapshot_exceed_log_retention() {
    let mut cluster = cluster_with_slow_snapshots().await;
    let leader = cluster.any().clone();
    let learner = cluster.add_server(2).await;
    let writing = async {
        loop {
            put(&leader, "busy", "x").await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };

    // A read succeeds only once the learner has all acknowledged writes.
    tokio::select! {
        _ = eventually(|| all(&learner)) => {}
        _ = writing => {}
    }

    // Log purging resumes.
    let reached = leader.progress().applied;
    for _ in 0..2 * SMALL_LIMITS.entries_per_snapshot {
        put(&leader, "busy", "x").await.unwrap();
    }

    let waiting = leader.raft.wait(Some(DEADLINE));
    waiting.metrics(|now| now.purged.is_some_and(|purged| purged.index >= reached), "purging").await.unwrap();
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_is_rate_limited_and_does_not_block_writes() {
    let mut cluster = cluster_with_slow_snapshots().await;
    let leader = cluster.any().clone();
    let (learner, started) = (cluster.start(2).await, Instant::now());
    leader.add_learner(2, super::cluster::server(2)).await.unwrap();
    let incoming = cluster.dir(2).join("incoming");
    eventually(async || {
        std::fs::read_dir(&incoming).ok().and_then(|mut files| files.next()).ok_or("no snapshot is arriving")
    })
    .await
    .unwrap();

    put(&leader, "meanwhile", "x").await.unwrap();
    assert_eq!(learner.keyspace().revision(), 1, "the snapshot is still in transit");
    assert_eq!(eventually(|| all(&learner)).await.len(), 201);
    assert!(started.elapsed() >= Duration::from_secs(4), "{:?}", started.elapsed());
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_snapshot_is_reported_with_checksum_and_resumed() {
    let cluster = TestCluster::single(SMALL_LIMITS).await;
    let store = &cluster.stores[&1];
    put(store, "a", "1").await.unwrap();
    let snapshot = store.raft.get_snapshot().await.unwrap().unwrap();
    let mut data = Vec::new();
    snapshot.snapshot.write_to(&mut data).unwrap();

    let vote = store.raft.with_raft_state(|state| *state.vote_ref()).await.unwrap();
    let sum = |bytes: &[u8]| -> [u8; 32] { <sha2::Sha256 as sha2::Digest>::digest(bytes).into() };
    let meta = serde_json::json!(snapshot.meta).to_string();
    let begin = |from: usize| serde_json::json!({"vote": vote, "meta": snapshot.meta, "from": from}).to_string();
    let resume_point = |length: usize| serde_json::json!({"length": length, "sum": sum(&data[..length])}).to_string();
    let none = serde_json::json!({"length": 0, "sum": vec![0; 32]}).to_string();
    let chunk_frame =
        |from: usize, to: usize| frame(23, 5, &[&(from as u64).to_be_bytes()[..], &data[from..to]].concat());

    // A leader installs no snapshot, so announce a wrong length and expect that error.
    let end = serde_json::json!({"length": data.len() + 1, "sum": sum(&data)}).to_string();
    let length_error = format!("received {} of {} bytes", data.len(), data.len() + 1);
    let middle = data.len() / 2;
    for (frames, resume_response) in [
        (vec![frame(30, 4, meta.as_bytes()), frame(22, 5, begin(0).as_bytes()), chunk_frame(0, middle)], none.clone()),
        // The partial data survives an attempt to resume at the wrong offset.
        (vec![frame(30, 4, meta.as_bytes()), frame(22, 5, begin(middle - 1).as_bytes())], resume_point(middle)),
        (
            vec![
                frame(30, 4, meta.as_bytes()),
                frame(22, 5, begin(middle).as_bytes()),
                chunk_frame(middle, middle + 9),
            ],
            resume_point(middle),
        ),
        (
            vec![
                frame(30, 4, meta.as_bytes()),
                frame(22, 5, begin(middle + 9).as_bytes()),
                chunk_frame(middle + 9, data.len()),
                frame(24, 5, end.as_bytes()),
            ],
            resume_point(middle + 9),
        ),
        // The partial data is gone.
        (vec![frame(30, 4, meta.as_bytes())], none),
    ] {
        let (mut near, far) = duplex(1 << 20);
        let serving = {
            let store = store.clone();
            tokio::spawn(async move { store.serve_peer(far, 2).await })
        };
        near.write_all(&frame(1, 1, br#"{"cluster":"test","from":2,"to":1,"last":null}"#)).await.unwrap();
        // Query the resume point first, and send the snapshot only after the response.
        let end_response = (frames.len() == 4).then_some(length_error.as_str());
        let mut frames = frames.into_iter();
        let mut response = Vec::new();
        near.write_all(&frames.next().unwrap()).await.unwrap();
        for wanted in [Some(resume_response.as_str()), end_response].into_iter().flatten() {
            while !String::from_utf8_lossy(&response).contains(wanted) {
                let mut buffer = [0; 4096];
                let count = timeout(DEADLINE, near.read(&mut buffer)).await.expect("a response").unwrap();
                assert!(count > 0, "{wanted}: {}", String::from_utf8_lossy(&response));
                response.extend_from_slice(&buffer[..count]);
            }
            for bytes in frames.by_ref() {
                // The server may already have closed the connection.
                let _ = near.write_all(&bytes).await;
            }
        }
        let _ = near.shutdown().await;
        let _ = serving.await.unwrap();
    }

    cluster.close().await;
}

fn frame(kind: u8, request_id: u64, body: &[u8]) -> Vec<u8> {
    let length = (9 + body.len()) as u32;
    [&length.to_be_bytes()[..], &[kind], &request_id.to_be_bytes(), body].concat()
}

/// Reads the kind, request ID and body of the next frame.
async fn read_frame(from: &mut DuplexStream) -> (u8, u64, Vec<u8>) {
    let length = timeout(DEADLINE, from.read_u32()).await.expect("a frame").unwrap();
    let (kind, request_id) = (from.read_u8().await.unwrap(), from.read_u64().await.unwrap());
    let mut body = vec![0; length as usize - 9];
    from.read_exact(&mut body).await.unwrap();
    (kind, request_id, body)
}

#[tokio::test(flavor = "multi_thread")]
async fn closing_server_rejects_proposals_sends_goodbye_and_waits_for_peer() {
    let cluster = TestCluster::single(SMALL_LIMITS).await;
    let store = cluster.stores[&1].clone();
    let (mut near, far) = duplex(1 << 20);
    let mut serving = tokio::spawn({
        let store = store.clone();
        async move { store.serve_peer(far, 2).await }
    });
    near.write_all(&frame(1, 1, br#"{"cluster":"test","from":2,"to":1,"last":null}"#)).await.unwrap();
    assert_eq!(read_frame(&mut near).await.0, 2, "the handshake succeeds");

    let propose = |request_id: u64, key: &str| {
        let command = Command::Txn(Txn { success: vec![put_op(key, "x", 0)], ..Txn::default() });
        frame(19, request_id, &command.encode())
    };
    near.write_all(&propose(5, "before")).await.unwrap();
    let (kind, request_id, body) = read_frame(&mut near).await;
    assert_eq!((kind, request_id, body[0]), (26, 5, 0), "the proposal succeeds");

    // This is the first step of a shutdown.
    store.local.peer_requests.close();
    near.write_all(&propose(6, "after")).await.unwrap();
    assert_eq!(
        read_frame(&mut near).await,
        (26, 6, vec![1, 0, 0, 0, 0, 0, 0, 0, 0]),
        "not-leader response without a hint"
    );
    assert_eq!(all(&store).await.unwrap().len(), 1);

    let closing = tokio::spawn(async move { store.close().await });
    assert_eq!(read_frame(&mut near).await.0, 28, "the server sends GOODBYE");
    assert!(timeout(Duration::from_millis(100), &mut serving).await.is_err(), "the server does not close first");
    drop(near);
    assert!(timeout(DEADLINE, serving).await.unwrap().unwrap().is_err());
    closing.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_snapshot_is_rejected_before_installation() {
    let cluster = TestCluster::single(SMALL_LIMITS).await;
    let store = &cluster.stores[&1];
    put(store, "a", "1").await.unwrap();
    let snapshot = store.raft.get_snapshot().await.unwrap().unwrap();
    let mut data = Vec::new();
    snapshot.snapshot.write_to(&mut data).unwrap();
    verify_snapshot(&data[..]).unwrap();

    let vote = store.raft.with_raft_state(|state| *state.vote_ref()).await.unwrap();
    let begin = serde_json::json!({"vote": vote, "meta": snapshot.meta}).to_string();
    let sum = |bytes: &[u8]| -> [u8; 32] { <sha2::Sha256 as sha2::Digest>::digest(bytes).into() };
    let middle = data.len() / 2;
    let mut flipped = data.clone();
    flipped[middle] ^= 1;

    for (sent, length, sum, reason) in [
        (&data[..middle], data.len(), sum(&data), format!("received {middle} of {} bytes", data.len())),
        (&flipped[..], data.len(), sum(&data), "checksum mismatch".to_owned()),
        (&flipped[..], data.len(), sum(&flipped), "corrupt snapshot: checksum mismatch".to_owned()),
        (&data[..middle], middle, sum(&data[..middle]), "corrupt snapshot: unexpected end of stream".to_owned()),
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
        let mut response = Vec::new();
        while !String::from_utf8_lossy(&response).contains(&reason) {
            let mut buffer = [0; 4096];
            let count = timeout(DEADLINE, near.read(&mut buffer)).await.expect("a response").unwrap();
            assert!(count > 0, "{}", String::from_utf8_lossy(&response));
            response.extend_from_slice(&buffer[..count]);
        }
        drop(near);
        let _ = serving.await.unwrap();
        assert_eq!(all(store).await.unwrap(), [("a".to_owned(), "1".to_owned(), 2)]);
    }

    put(store, "b", "2").await.unwrap();
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_advertises_its_new_address() {
    let mut cluster = TestCluster::three().await;
    let moved = cluster.leader().await % 3 + 1;
    cluster.kill(moved).await;
    let server = Server { peer_address: "elsewhere:1".to_owned(), ..super::cluster::server(moved) };
    let options = crate::Options { server: server.clone(), ..cluster.options(moved) };
    cluster.start_as(options).await;

    let knows_address = |store: &crate::RaftStore| {
        store.members().into_iter().find(|member| member.id == moved).unwrap().server == server
    };
    for store in cluster.stores.values() {
        eventually(async || {
            if knows_address(store) {
                Ok(())
            } else {
                tokio::task::yield_now().await;
                Err("the new address is not known yet")
            }
        })
        .await;
    }

    cluster.close().await;
}

/// Connects to a fake peer that redirects every request to server 1.
struct RedirectingPeer;

#[async_trait]
impl Connect for RedirectingPeer {
    async fn connect(&self, _id: u64, _server: &Server) -> io::Result<Box<dyn PeerStream>> {
        let (near, mut far) = duplex(1 << 20);
        tokio::spawn(async move {
            while let Ok(length) = far.read_u32().await {
                let (kind, request_id) = (far.read_u8().await?, far.read_u64().await?);
                far.read_exact(&mut vec![0; length as usize - 9]).await?;
                let response = match kind {
                    1 => frame(2, 1, br#"{"cluster":"test","from":2,"to":1,"last":null}"#),
                    10 => frame(11, request_id, b""),
                    _ => frame(26, request_id, &[1, 0, 0, 0, 0, 0, 0, 0, 1]),
                };
                far.write_all(&response).await?;
            }
            Ok::<_, io::Error>(())
        });

        Ok(Box::new(near))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn circular_redirects_are_retried_with_a_delay() {
    let dir = tempfile::tempdir().unwrap();
    let options = crate::Options { connect: Arc::new(RedirectingPeer), ..super::single_server() };
    let store = crate::RaftStore::open_with_limits(dir.path(), options, SMALL_LIMITS).await.unwrap();
    store.add_learner(2, super::cluster::server(2)).await.unwrap();
    let attempts = AtomicU64::new(0);

    let request = Request {
        channel: Channel::Control,
        kind: kind::READ_INDEX,
        body: Bytes::new,
        decode: |_| Ok(()),
        timeout: DEADLINE,
        retry: Retry::Always,
    };

    let here = async || {
        attempts.fetch_add(1, Ordering::Relaxed);
        Err(Response::NotLeader(Some(2)))
    };
    assert!(store.at_leader(here, request).await.is_err());

    let attempts = attempts.into_inner();
    assert!((2..500).contains(&attempts), "{attempts} attempts");
    store.close().await;
}
