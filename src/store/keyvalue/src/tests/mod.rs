//! The service on a real single-member store, reached through the real client and socket.

mod exactly_once;
mod expiry;
mod layout_sample;
mod leases;
mod namespaces;
mod operations;
mod quotas;
mod watches;

use std::path::PathBuf;

use bytes::Bytes;
use component_base::{OsEntropy, SystemClock, metrics::Metrics};
use futures::{FutureExt, StreamExt};
use guest_data_client::keyvalue::{Client, Error};
use guest_data_relay::{key_value_client, serve};
use keyvalue_proto::{Action, Operation, Reason, Session};
use prost::Message;
use raft::RaftStore;
use runtime_ipc::{
    protocol::RelayKeyValue,
    restricted::DirectConnector,
    rpc::{AGENT_SOCKET, Peer, Server},
};
use storage::{KeyRange, KeyValue, Op, RangeRequest, Store, Txn, WatchRequest};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use super::*;

const NAMESPACES: &str = "/registry/core/namespaces/";
const PODS: &str = "/registry/core/pods/";
const NODES: &str = "/registry/core/nodes/";
const BUCKET: &str = "default";

struct Fixture {
    store: RaftStore,
    service: Arc<Service>,
    metrics: Metrics,
    /// The writer and the agent's socket.
    tasks: Vec<JoinHandle<()>>,
    dir: TempDir,
}

impl Fixture {
    /// Starts a service without limits, with the namespaces `a` and `b`.
    async fn start() -> Self {
        Self::with_limits(Limits::default(), 0).await
    }

    async fn with_limits(limits: Limits, store_quota: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = faulty_store::open_single_member(dir.path(), store_quota).await;
        let metrics = Metrics::new();
        let service = new_service(&store, limits, Disks::default(), &metrics);

        let mut fixture = Self { store, service, metrics, tasks: Vec::new(), dir };
        fixture.create_namespace("a", "uid-a").await;
        fixture.create_namespace("b", "uid-b").await;
        fixture.restart().await;
        fixture
    }

    /// Stops the writer and the agent.
    async fn stop(&mut self) {
        for task in self.tasks.drain(..) {
            task.abort();
            assert!(task.await.unwrap_err().is_cancelled());
        }
    }

    /// Replaces the writer and the agent, as when a host that runs the leader and a node restarts.
    async fn restart(&mut self) {
        self.restart_with_store(Arc::new(self.store.clone())).await;
    }

    async fn restart_with_limits(&mut self, limits: Limits) {
        self.service = new_service(&self.store, limits, Disks::default(), &Metrics::new());
        self.restart().await;
    }

    async fn restart_with_store(&mut self, store: SharedStore) {
        self.stop().await;
        let service = self.service.clone();
        let relay = move |RelayKeyValue { request }| authorize_and_execute(service.clone(), request).map(Ok);
        // Without a confirmation, the writer grants no read lease that could outlast it.
        let unconfirmed = || async { Err(storage::StoreError::Unavailable("no quorum".to_owned())) }.boxed();
        let term = Term { confirm: Box::new(unconfirmed), ..Term::standalone(store) };
        self.tasks.push(tokio::spawn(self.service.clone().lead(term)));
        let (server, serving) = Server::bind(Peer::Agent, &self.socket()).unwrap();
        serve(&server, relay);
        self.tasks.push(tokio::spawn(serving));
        tokio::task::yield_now().await;
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join(AGENT_SOCKET)
    }

    /// Returns a client with a session of its own, like that of another node.
    fn guest(&self, namespace: &str) -> Guest {
        Guest(Arc::new(key_value_client(DirectConnector::shared(self.dir.path()), namespace)))
    }

    /// Sends a write batch to namespace `a`, bypassing the client.
    async fn send(&self, session: Session, operations: Vec<Operation>) -> Reply {
        let namespace = "a".to_owned();
        let namespace_uid = "uid-a".to_owned();
        self.service
            .execute(Request { namespace, namespace_uid, session: Some(session), operations, watch: Vec::new() })
            .await
    }

    async fn write(&self, operation: Op) {
        self.store.txn(Txn { success: vec![operation], ..Txn::default() }).await.unwrap();
    }

    async fn create_namespace(&self, name: &str, uid: &str) {
        let value = serde_json::json!({"metadata": {"name": name, "uid": uid}}).to_string().into();
        self.write(Op::Put { key: format!("{NAMESPACES}{name}").into(), value, lease: 0 }).await;
    }

    async fn delete_namespace(&self, name: &str) {
        self.write(Op::DeleteRange { range: KeyRange::key(format!("{NAMESPACES}{name}")) }).await;
    }

    async fn stored(&self, prefix: &str) -> Vec<KeyValue> {
        self.store.range(RangeRequest::new(KeyRange::prefix(prefix.to_owned()))).await.unwrap().kvs
    }

    /// Waits until the keys of the service satisfy `condition`.
    async fn wait_for(&self, condition: impl Fn(&[KeyValue]) -> bool) {
        let mut changes =
            self.store.watch(WatchRequest { range: KeyRange::prefix(PREFIX), start_revision: None }).unwrap();
        while !condition(&self.stored(PREFIX).await) {
            let change = tokio::time::timeout(std::time::Duration::from_secs(60), changes.next()).await;
            change.expect("the keys keep changing until the condition holds").unwrap().unwrap();
        }
    }
}

fn new_service(store: &RaftStore, limits: Limits, disks: Disks, metrics: &Metrics) -> Arc<Service> {
    Service::new(Parts {
        store: Arc::new(store.clone()),
        replica: Replica { keyspace: store.keyspace().clone(), cipher: None },
        disks,
        revision_offset: 0,
        namespaces: Namespaces { store: Arc::new(store.clone()), prefix: NAMESPACES.to_owned() },
        containers: Containers {
            store: Arc::new(store.clone()),
            pods_prefix: PODS.to_owned(),
            nodes_prefix: NODES.to_owned(),
        },
        limits,
        clock: Arc::new(SystemClock),
        entropy: Arc::new(OsEntropy),
        metrics: ServiceMetrics::register(metrics),
    })
}

/// Stands in for the agent and the server's endpoint.
async fn authorize_and_execute(service: Arc<Service>, request: Bytes) -> Bytes {
    let mut request = Request::decode(request).unwrap();
    let object = service.replica.get(&format!("{NAMESPACES}{}", request.namespace).into()).unwrap();
    let object: serde_json::Value = serde_json::from_slice(&object.unwrap_or_default()).unwrap_or_default();
    request.namespace_uid = object["metadata"]["uid"].as_str().unwrap_or_default().to_owned();

    let is_write = request.is_write();
    let reply = service.execute(request).await;
    service.metrics.observe(is_write, &reply);
    reply.into_response()
}

#[derive(Clone)]
struct Guest(Arc<Client>);

impl Guest {
    async fn run(&self, key: &str, action: Action) -> Result<Output, Error> {
        self.0.execute(Operation::new(BUCKET, key, action)).await
    }

    async fn get(&self, key: &str) -> Option<Bytes> {
        match self.run(key, Action::Get(())).await.unwrap() {
            Output::Value(value) => Some(value),
            Output::Empty(()) => None,
            other => panic!("{other:?}"),
        }
    }

    async fn set(&self, key: &str, value: impl Into<Bytes>) -> Result<(), Reason> {
        match self.run(key, Action::Set(value.into())).await {
            Ok(_) => Ok(()),
            Err(Error::Failed(failure)) => Err(failure.reason()),
            Err(error) => panic!("{error}"),
        }
    }

    async fn delete(&self, key: &str) {
        self.run(key, Action::Delete(())).await.unwrap();
    }

    /// Concurrently sets the keys `0000` and up to `value`, and returns the results.
    async fn fill(&self, keys: std::ops::Range<usize>, value: &'static str) -> Vec<Result<(), Reason>> {
        futures::future::join_all(keys.map(|key| async move { self.set(&format!("{key:04}"), value).await })).await
    }
}

fn increment() -> Vec<Operation> {
    vec![Operation::new(BUCKET, "n", Action::Increment(1))]
}

/// Returns the outputs of a batch that has run.
fn outputs(reply: Reply) -> Vec<Output> {
    let Reply::Results(results) = reply else { panic!("{reply:?}") };
    results.outcomes.into_iter().map(|outcome| outcome.output.unwrap()).collect()
}
