//! A test cluster in one process, over in-memory connections with fault injection.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet, VecDeque},
    future::Future,
    io,
    path::Path,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use parking_lot::Mutex;
use storage::{StoreError, TxnResponse};
use tempfile::TempDir;
use tokio::{
    io::{DuplexStream, duplex},
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{SMALL_LIMITS, all, put};
use crate::{Connect, GuardOptions, Member, Options, PeerStream, RaftStore, Server, store::Limits};

/// The timeout for anything that must eventually happen.
pub(super) const DEADLINE: Duration = Duration::from_secs(30);

/// The in-memory network between the servers.
#[derive(Clone, Default)]
pub(super) struct TestNetwork(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    servers: BTreeMap<u64, RaftStore>,
    /// The blocked pairs of dialler and target.
    cut: HashSet<(u64, u64)>,
    /// The open connections: dialler, target and a token that breaks the connection.
    connections: Vec<(u64, u64, CancellationToken)>,
    /// Byte limits for the next connections between a pair, in order.
    next_limits: BTreeMap<(u64, u64), VecDeque<usize>>,
    /// Byte limits for every connection between a pair.
    limit_bytes: BTreeMap<(u64, u64), usize>,
}

impl TestNetwork {
    /// Breaks the connections that `from` has dialled to `to`, and blocks new ones.
    pub(super) fn cut(&self, from: u64, to: u64) {
        let mut state = self.0.lock();
        state.cut.insert((from, to));
        state.connections.retain(|(a, b, broken)| {
            let hit = (*a, *b) == (from, to);
            if hit {
                broken.cancel();
            }
            !hit
        });
    }

    pub(super) fn isolate(&self, id: u64, others: &[u64]) {
        for other in others {
            self.cut(id, *other);
            self.cut(*other, id);
        }
    }

    pub(super) fn heal(&self) {
        let mut state = self.0.lock();
        state.cut.clear();
        state.limit_bytes.clear();
    }

    /// Breaks every new connection from `from` to `to` after `bytes`, until the network is healed.
    pub(super) fn limit_bytes(&self, from: u64, to: u64, bytes: usize) {
        self.0.lock().limit_bytes.insert((from, to), bytes);
    }

    /// Breaks each of the next connections from `from` to `to` after its number of bytes in `limits`.
    pub(super) fn break_after(&self, from: u64, to: u64, limits: &[usize]) {
        self.0.lock().next_limits.entry((from, to)).or_default().extend(limits);
    }

    fn end(&self, id: u64) {
        let mut state = self.0.lock();
        state.servers.remove(&id);
        for (_, _, broken) in state.connections.extract_if(.., |(from, to, _)| *from == id || *to == id) {
            broken.cancel();
        }
    }
}

/// One server's transport.
struct TestConnector {
    id: u64,
    network: TestNetwork,
}

#[async_trait]
impl Connect for TestConnector {
    async fn connect(&self, id: u64, _server: &Server) -> io::Result<Box<dyn PeerStream>> {
        let (store, broken, limit) = {
            let mut state = self.network.0.lock();
            let store = state.servers.get(&id).cloned();
            let Some(store) = store.filter(|_| !state.cut.contains(&(self.id, id))) else {
                return Err(io::ErrorKind::ConnectionRefused.into());
            };
            let broken = CancellationToken::new();
            state.connections.push((self.id, id, broken.clone()));
            let way = (self.id, id);
            let next_limit = state.next_limits.get_mut(&way).and_then(VecDeque::pop_front);
            (store, broken, next_limit.or(state.limit_bytes.get(&way).copied()))
        };

        let (near, outer) = duplex(64 << 10);
        let (inner, far) = duplex(64 << 10);
        tokio::spawn(relay(outer, inner, broken, limit));
        let from = self.id;
        tokio::spawn(async move {
            // Other tests cover the errors of this call.
            let _ = store.serve_peer(far, from).await;
        });
        Ok(Box::new(near))
    }
}

/// Copies bytes in both directions until the connection breaks or reaches `limit`.
async fn relay(outer: DuplexStream, inner: DuplexStream, broken: CancellationToken, limit: Option<usize>) {
    use tokio::io::{AsyncReadExt, copy, split};
    let (mut from_near, mut to_near) = split(outer);
    let (mut from_far, mut to_far) = split(inner);
    let limit = limit.map_or(u64::MAX, |limit| limit as u64);
    let mut limited = (&mut from_near).take(limit);
    tokio::select! {
        _ = copy(&mut limited, &mut to_far) => {}
        _ = copy(&mut from_far, &mut to_near) => {}
        () = broken.cancelled() => {}
    }
}

/// The servers and their data directories.
pub(super) struct TestCluster {
    pub(super) network: TestNetwork,
    pub(super) stores: BTreeMap<u64, RaftStore>,
    dirs: BTreeMap<u64, TempDir>,
    limits: Limits,
    guard: GuardOptions,
}

pub(super) fn server(id: u64) -> Server {
    Server {
        name: format!("server-{id}"),
        peer_address: format!("host-{id}:6443"),
        api_address: format!("host-{id}:6443"),
        ..Server::default()
    }
}

impl TestCluster {
    /// Bootstraps a single-server cluster that others can join.
    pub(super) async fn single(limits: Limits) -> Self {
        Self::single_with_guard(limits, GuardOptions::default()).await
    }

    /// Like `single`, with custom guard options for all servers.
    pub(super) async fn single_with_guard(limits: Limits, guard: GuardOptions) -> Self {
        let network = TestNetwork::default();
        let stores = BTreeMap::new();
        let dirs = BTreeMap::new();
        let mut cluster = Self { network, stores, dirs, limits, guard };
        cluster.start(1).await;
        cluster
    }

    pub(super) async fn three() -> Self {
        Self::three_with_guard(SMALL_LIMITS, GuardOptions::default()).await
    }

    pub(super) async fn three_with_guard(limits: Limits, guard: GuardOptions) -> Self {
        let mut cluster = Self::single_with_guard(limits, guard).await;
        cluster.add_server(2).await;
        cluster.add_server(3).await;
        cluster.voters(&[1, 2, 3]).await;
        cluster
    }

    pub(super) fn options(&self, id: u64) -> Options {
        let connect = Arc::new(TestConnector { id, network: self.network.clone() });
        Options {
            id,
            cluster: "test".to_owned(),
            server: server(id),
            connect,
            bootstrap: id == 1,
            promotes_learners: true,
            guard: self.guard,
        }
    }

    pub(super) fn dir(&self, id: u64) -> &Path {
        self.dirs[&id].path()
    }

    /// Starts a server on its existing data directory, if it has one.
    pub(super) async fn start(&mut self, id: u64) -> RaftStore {
        self.start_as(self.options(id)).await
    }

    pub(super) async fn start_as(&mut self, options: Options) -> RaftStore {
        let id = options.id;
        let dir = self.dirs.entry(id).or_insert_with(|| tempfile::tempdir().unwrap());
        // A peer connection of the previous instance may hold the database a moment longer.
        let store = eventually(|| RaftStore::open_with_limits(dir.path(), options.clone(), self.limits)).await;
        self.network.0.lock().servers.insert(id, store.clone());
        self.stores.insert(id, store.clone());
        store
    }

    /// Starts a new server and adds it as a learner.
    pub(super) async fn add_server(&mut self, id: u64) -> RaftStore {
        let store = self.start(id).await;
        let other = self.stores.values().find(|other| other.id() != id).unwrap();
        other.add_learner(id, server(id)).await.unwrap();
        store
    }

    /// Stops a server without a leadership transfer, which looks like a crash to its peers.
    pub(super) async fn kill(&mut self, id: u64) {
        self.network.end(id);
        let others: Vec<u64> = self.stores.keys().copied().filter(|other| *other != id).collect();
        self.network.isolate(id, &others);
        self.stores.remove(&id).unwrap().close().await;
        self.network.heal();
    }

    /// Stops a server gracefully.
    pub(super) async fn stop(&mut self, id: u64) {
        self.stores.remove(&id).unwrap().close().await;
        self.network.end(id);
    }

    /// Kills a server and deletes its data.
    pub(super) async fn wipe(&mut self, id: u64) {
        self.kill(id).await;
        self.dirs.remove(&id);
    }

    pub(super) fn any(&self) -> &RaftStore {
        self.stores.values().next().unwrap()
    }

    /// Waits until server `id` reports a leader that satisfies `wanted`.
    pub(super) async fn leader_of(&self, id: u64, wanted: impl Fn(&Member) -> bool) -> Member {
        let mut leader = self.stores[&id].leader();
        let found = leader.wait_for(|leader| leader.as_ref().is_some_and(&wanted));
        timeout(DEADLINE, found).await.expect("a leader").unwrap().clone().unwrap()
    }

    /// Waits until the first server reports a running leader, and returns its ID.
    pub(super) async fn leader(&self) -> u64 {
        let id = *self.stores.keys().next().unwrap();
        let alive: BTreeSet<u64> = self.stores.keys().copied().collect();
        self.leader_of(id, |leader| alive.contains(&leader.id)).await.id
    }

    /// Waits until all servers report exactly these voters.
    pub(super) async fn voters(&self, wanted: &[u64]) {
        for store in self.stores.values() {
            let voters = || -> Vec<u64> {
                store.members().iter().filter(|member| member.voter).map(|member| member.id).collect()
            };
            let metrics = store.raft.wait(Some(DEADLINE));
            let reached = metrics.metrics(
                |metrics| {
                    metrics.membership_config.voter_ids().eq(wanted.iter().copied())
                        && metrics.membership_config.membership().get_joint_config().len() == 1
                },
                "voters",
            );
            reached.await.unwrap_or_else(|error| panic!("voters are {:?}, expected {wanted:?}: {error}", voters()));
        }
    }

    /// Asserts that a linearizable read returns the same data on all servers.
    pub(super) async fn assert_consistent(&self) {
        let expected = all(self.any()).await.unwrap();
        for store in self.stores.values() {
            let found = all(store).await.unwrap();
            let differs = found.iter().zip(&expected).find(|(found, expected)| found != expected);
            assert!(
                found.len() == expected.len() && differs.is_none(),
                "server {}: {} keys, {differs:?}",
                store.id(),
                found.len()
            );
        }
    }

    pub(super) async fn close(self) {
        futures::future::join_all(self.stores.values().map(RaftStore::close)).await;
    }
}

/// Retries until success or the deadline.
pub(super) async fn eventually<T, E: std::fmt::Display, F: Future<Output = Result<T, E>>>(
    attempt: impl Fn() -> F,
) -> T {
    let started = Instant::now();
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(error) => assert!(started.elapsed() < DEADLINE, "{error}"),
        }
    }
}

/// Polls a condition that has no notification, until it holds or the deadline passes.
pub(super) async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < DEADLINE, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub(super) async fn put_with_retry(store: &RaftStore, key: &str, value: &str) -> TxnResponse {
    eventually(|| put(store, key, value)).await
}

pub(super) fn is_unknown<T>(result: &Result<T, StoreError>) -> bool {
    matches!(result, Err(StoreError::UnknownOutcome(_)))
}
