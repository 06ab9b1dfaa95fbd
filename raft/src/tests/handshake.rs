//! Rejection of invalid peers: wiped or removed members, other clusters, and protocol errors.

use std::{sync::Arc, time::Duration};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    time::timeout,
};

use super::{
    SMALL_LIMITS, all,
    cluster::{DEADLINE, TestCluster, eventually, put_with_retry, server},
    put,
};
use crate::{GuardOptions, NoPeers, Options, PeerError, RaftStore, RejectReason};

/// Sends `bytes` as the authenticated member `from`, and returns the connection's error and the server's output.
async fn send_as_peer(store: &RaftStore, from: u64, bytes: &[u8]) -> (PeerError, Vec<u8>) {
    let (mut near, far) = duplex(1 << 20);
    near.write_all(bytes).await.unwrap();
    near.shutdown().await.unwrap();
    let error = timeout(DEADLINE, store.serve_peer(far, from)).await.expect("the connection ends").unwrap_err();
    let mut response = Vec::new();
    near.read_to_end(&mut response).await.unwrap();
    (error, response)
}

fn frame(kind: u8, request_id: u64, body: &[u8]) -> Vec<u8> {
    let length = (9 + body.len()) as u32;
    [&length.to_be_bytes()[..], &[kind], &request_id.to_be_bytes(), body].concat()
}

fn hello(cluster: &str, from: u64, to: u64, last: &str) -> Vec<u8> {
    let body = format!(r#"{{"cluster":"{cluster}","from":{from},"to":{to},"last":{last}}}"#);
    frame(1, 1, body.as_bytes())
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_handshake_is_rejected_with_a_reason() {
    let cluster = TestCluster::three().await;
    let store = &cluster.stores[&1];
    for (first, expected, reason) in [
        (hello("other", 2, 1, "9"), RejectReason::Cluster, "server 1 belongs to cluster \"test\", not to \"other\""),
        (hello("test", 2, 3, "9"), RejectReason::Identity, "this is server 1, not server 3"),
        (hello("test", 3, 1, "9"), RejectReason::Identity, "server 2 claims to be server 3"),
        (
            hello("test", 2, 1, "null"),
            RejectReason::Wiped,
            "server 2 has no entries in its log but is known to have had more",
        ),
        (frame(1, 0, b"{}"), RejectReason::Version, "server 1 no longer supports protocol version 0"),
    ] {
        let (error, response) = send_as_peer(store, 2, &first).await;
        let PeerError::Rejected { reason: found, message } = &error else { panic!("{error}") };
        assert!(*found == expected && message.starts_with(reason), "{message}");
        // The peer receives the reason.
        assert!(String::from_utf8_lossy(&response).contains(&reason.replace('"', "\\\"")), "{message}");
    }

    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn protocol_error_only_closes_the_connection() {
    let cluster = TestCluster::single(SMALL_LIMITS).await;
    let store = &cluster.stores[&1];
    let after_hello = |more: Vec<u8>| [hello("test", 2, 1, "null"), more].concat();
    for (bytes, reason) in [
        (b"GET / HTTP/1.1\r\n\r\n".to_vec(), "invalid frame length 1195725856"),
        (frame(2, 1, b""), "unexpected handshake frame of kind 2"),
        (frame(1, 1, b"{"), "invalid handshake: EOF"),
        (after_hello(frame(99, 5, b"")), "unknown frame kind 99"),
        (after_hello(frame(12, 5, b"abc")), "truncated message"),
        (after_hello(frame(16, 5, b"{}")), "failed to decode message: missing field"),
        (after_hello(frame(19, 5, b"\x09")), "invalid command: unknown encoding version 9"),
        (after_hello(frame(23, 5, &[0; 20])), "snapshot chunk without a transfer"),
        (after_hello(frame(24, 5, b"{}")), "snapshot end without a transfer"),
        (after_hello(u32::MAX.to_be_bytes().to_vec()), "invalid frame length 4294967295"),
    ] {
        let (error, _) = send_as_peer(store, 2, &bytes).await;
        assert!(matches!(&error, PeerError::Protocol(_)) && error.to_string().contains(reason), "{error}");
    }

    let (error, _) = send_as_peer(store, 2, &after_hello(vec![0, 0])).await;
    assert!(matches!(error, PeerError::Io(_)), "{error}");
    put(store, "a", "still").await.unwrap();
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_server_is_detected_and_must_rejoin_with_a_new_id() {
    let mut cluster = TestCluster::three().await;
    let wiped = cluster.leader().await % 3 + 1;
    put(cluster.any(), "a", "1").await.unwrap();
    cluster.wipe(wiped).await;
    let empty = cluster.start(wiped).await;
    let leader = cluster.leader_of(if wiped == 1 { 2 } else { 1 }, |leader| leader.id != wiped).await.id;

    // The wiped server receives no entries and counts as unreachable.
    let error = eventually(async || match cluster.stores[&leader].transfer_leader(wiped).await {
        Err(error) if error.to_string().ends_with("is unreachable") => Ok(error),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert!(error.to_string().contains(&format!("server {wiped} is unreachable")), "{error}");

    put(&cluster.stores[&leader], "b", "2").await.unwrap();
    assert!(put(&empty, "c", "3").await.is_err());
    assert_eq!(empty.raft.data_metrics().borrow_watched().last_log, None);

    let address_error = cluster.stores[&leader].add_learner(4, server(wiped)).await.unwrap_err().to_string();
    assert!(
        address_error
            .ends_with(&format!("is the address of server {wiped}: if that server was wiped, remove it first")),
        "{address_error}"
    );

    cluster.stores[&leader].remove(wiped).await.unwrap();
    cluster.wipe(wiped).await;
    cluster.add_server(4).await;
    let left: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|id| *id != wiped).collect();
    cluster.voters(&left).await;
    cluster.assert_consistent().await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_server_stays_rejected_across_restarts_and_snapshots() {
    let mut cluster = TestCluster::three().await;
    let leader = cluster.leader().await;
    let removed = leader % 3 + 1;
    cluster.stores[&leader].remove(removed).await.unwrap();
    let removed_store = cluster.stores.remove(&removed).unwrap();
    assert!(put(&removed_store, "a", "1").await.is_err());

    cluster.stores.insert(removed, removed_store);
    cluster.kill(removed).await;

    // The next member learns of the removal from a snapshot.
    for n in 0..3 * SMALL_LIMITS.entries_per_snapshot {
        put(&cluster.stores[&leader], format!("{n}"), "x").await.unwrap();
    }

    cluster.add_server(4).await;
    let mut left: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|id| *id != removed).collect();
    cluster.voters(&left).await;
    for id in left.clone() {
        cluster.kill(id).await;
        cluster.start(id).await;
        put_with_retry(cluster.any(), "between", "x").await;
    }

    // Retry until the leader reaches server 4 again.
    eventually(|| cluster.stores[&4].transfer_leader(4)).await;

    let again = eventually(async || match cluster.stores[&left[0]].add_learner(removed, server(9)).await {
        Err(error) if error.to_string().contains("was removed") => Ok(error),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert!(again.to_string().ends_with(&format!("server {removed} was removed: its ID cannot be reused")), "{again}");
    assert_eq!(cluster.stores[&4].free_id(), 5);

    // With its old data, the removed server is still rejected and causes no election.
    let term = *cluster.stores[&4].leadership().borrow();
    cluster.start(removed).await;
    let ghost = cluster.stores.remove(&removed).unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(put(&ghost, "ghost", "x").await.is_err());
    assert_eq!(*cluster.stores[&4].leadership().borrow(), term);

    left.sort_unstable();
    cluster.voters(&left).await;
    assert!(!all(cluster.any()).await.unwrap().iter().any(|(key, ..)| key == "ghost"));
    ghost.close().await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unjoined_server_reports_no_leader() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        id: 7,
        cluster: "test".to_owned(),
        server: server(7),
        connect: Arc::new(NoPeers),
        bootstrap: false,
        promotes_learners: true,
        guard: GuardOptions::default(),
    };
    let store = RaftStore::open_with_limits(dir.path(), options, SMALL_LIMITS).await.unwrap();
    let error = put(&store, "a", "1").await.unwrap_err().to_string();
    assert_eq!(error, "the store is unavailable: there is currently no leader");
    assert!(store.members().is_empty() && store.leader().borrow().is_none());
    store.close().await;
}
