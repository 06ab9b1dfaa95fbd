//! Restricted connections, used by a worker that misbehaves.

use std::{future, io};

use bytes::Bytes;
use keyvalue_proto::MESSAGE_BYTES_MAX;
use prost::Message;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    sync::{mpsc, oneshot},
};

use super::{
    envelope::Envelope,
    restricted_server::{CONNECTIONS_MAX, REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX},
    tests::read_frame,
    *,
};
use crate::{
    protocol::{FaultCode, RelaySqlite, Relayed, Restrict, Revoke, Scope, WriteVolumes},
    restricted::{open, revoke},
};

struct Agent {
    server: Server,
    dir: TempDir,
}

impl Agent {
    /// Starts an agent on which every call succeeds.
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (server, serving) = Server::bind(Peer::Agent, &dir.path().join(AGENT_SOCKET)).unwrap();
        server.handle(async |_: RelayKeyValue| Ok(Relayed::default()));
        server.handle(async |_: RelaySqlite| Ok(Relayed::default()));
        server.handle(async |_: WriteVolumes| Ok(()));
        tokio::spawn(serving);
        Self { server, dir }
    }

    async fn connect(&self, worker: &str, namespace: &str) -> UnixStream {
        UnixStream::from_std(open(self.dir.path(), scope(worker, namespace)).await.unwrap().into()).unwrap()
    }

    /// Makes key-value calls run forever. Each yields a receiver that fails when the call is cancelled.
    fn stall_key_value(&self) -> mpsc::UnboundedReceiver<oneshot::Receiver<()>> {
        let (started, running) = mpsc::unbounded_channel();
        self.server.handle(move |_: RelayKeyValue| {
            let (alive, cancelled) = oneshot::channel();
            started.send(cancelled).unwrap();
            async move {
                let _alive = alive;
                future::pending().await
            }
        });
        running
    }
}

fn scope(worker: &str, namespace: &str) -> Scope {
    Scope { worker: worker.to_owned(), namespace: namespace.to_owned() }
}

fn key_value(namespace: &str) -> RelayKeyValue {
    let request = keyvalue_proto::Request { namespace: namespace.to_owned(), ..Default::default() };
    RelayKeyValue { request: request.encode_to_vec().into() }
}

fn sqlite_call(namespace: &str, padding: usize) -> RelaySqlite {
    let database = "a".repeat(padding);
    let request = sqlite_proto::Request { namespace: namespace.to_owned(), database, ..Default::default() };
    RelaySqlite { request: request.encode_to_vec().into() }
}

async fn call_on<C: Call>(stream: &mut UnixStream, request: &C) -> Result<C::Response, CallError> {
    stream.write_all(&client::encode(request)).await.unwrap();
    client::decode::<C>(Peer::Agent, Ok(read_frame(stream).await))
}

async fn is_allowed(stream: &mut UnixStream, request: &impl Call) -> bool {
    match call_on(stream, request).await {
        Ok(_) => true,
        Err(CallError::Fault(fault)) if fault.code() == FaultCode::Forbidden => false,
        Err(error) => panic!("unexpected error: {error}"),
    }
}

#[tokio::test]
async fn connection_reaches_only_the_data_of_its_namespace() {
    let agent = Agent::start();
    let mut stream = agent.connect("shared", "team").await;

    for (namespace, expected) in [("other", false), ("", false), ("team", true)] {
        assert_eq!(is_allowed(&mut stream, &key_value(namespace)).await, expected, "{namespace}");
        assert_eq!(is_allowed(&mut stream, &sqlite_call(namespace, 0)).await, expected, "{namespace}");
    }
}

#[tokio::test]
async fn repeated_namespace_is_read_as_the_server_reads_it() {
    let agent = Agent::start();
    let mut stream = agent.connect("shared", "team").await;
    let request = Bytes::from([key_value("team").request, key_value("other").request].concat());
    assert_eq!(keyvalue_proto::Request::decode(request.clone()).unwrap().namespace, "other");

    assert!(!is_allowed(&mut stream, &RelayKeyValue { request }).await);
}

#[tokio::test]
async fn calls_of_the_runtime_are_forbidden() {
    let agent = Agent::start();
    let mut stream = agent.connect("shared", "team").await;

    assert!(!is_allowed(&mut stream, &WriteVolumes::default()).await);
    assert!(!is_allowed(&mut stream, &Revoke { scope: scope("shared", "other") }).await);
}

#[tokio::test]
async fn restriction_cannot_be_changed() {
    let agent = Agent::start();
    let mut stream = agent.connect("shared", "team").await;

    assert!(call_on(&mut stream, &Restrict { scope: scope("shared", "other") }).await.is_err());

    assert!(!is_allowed(&mut stream, &key_value("other")).await);
}

#[tokio::test]
async fn agent_of_an_earlier_release_yields_no_connection() {
    let dir = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(dir.path().join(AGENT_SOCKET)).unwrap();
    let old_agent = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        read_frame(&mut stream).await;
        let fault = Fault::new(FaultCode::Unimplemented, "call Unknown is not available");
        stream.write_all(&envelope::encode(vec![Envelope::response(0, Err(fault))])).await.unwrap();
        stream
    };

    let (opened, _still_open) = tokio::join!(open(dir.path(), scope("shared", "team")), old_agent);

    assert!(matches!(opened, Err(CallError::Fault(_))));
}

#[tokio::test]
async fn revocation_closes_only_the_connections_of_its_scope() {
    let agent = Agent::start();
    let mut revoked = agent.connect("shared", "team").await;
    let mut other_worker = agent.connect("own", "team").await;

    revoke(agent.dir.path(), scope("shared", "team")).await.unwrap();

    assert_eq!(revoked.read(&mut [0]).await.unwrap(), 0);
    assert!(is_allowed(&mut other_worker, &key_value("team")).await);
    assert!(is_allowed(&mut agent.connect("shared", "team").await, &key_value("team")).await);
}

#[tokio::test]
async fn closing_the_connection_cancels_its_call() {
    let agent = Agent::start();
    let mut running = agent.stall_key_value();
    let mut stream = agent.connect("shared", "team").await;
    stream.write_all(&client::encode(&key_value("team"))).await.unwrap();
    let cancelled = running.recv().await.unwrap();

    drop(stream);

    assert!(cancelled.await.is_err());
}

#[tokio::test]
async fn batch_runs_as_one_call() {
    let agent = Agent::start();
    let mut stream = agent.connect("shared", "team").await;

    let batch = (0..100).map(|id| Envelope::request(id, &key_value("team"))).collect();
    stream.write_all(&envelope::encode(batch)).await.unwrap();

    assert_eq!(envelope::decode(read_frame(&mut stream).await.payload).unwrap().len(), 1);
}

#[tokio::test]
async fn connections_of_a_scope_are_limited() {
    let agent = Agent::start();
    let mut held = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        held.push(agent.connect("shared", "team").await);
    }

    assert!(matches!(open(agent.dir.path(), scope("shared", "team")).await, Err(CallError::Fault(_))));
    assert!(open(agent.dir.path(), scope("shared", "other")).await.is_ok());
}

#[tokio::test]
async fn large_requests_wait_for_the_budget_of_their_own_worker() {
    let agent = Agent::start();
    let mut running = agent.stall_key_value();
    let padded = sqlite_call("team", MESSAGE_BYTES_MAX - 64).request;
    let large = client::encode(&RelayKeyValue { request: padded });
    let mut held = Vec::new();
    for _ in 0..REQUEST_BYTES_MAX / large.len() {
        let mut stream = agent.connect("shared", "team").await;
        stream.write_all(&large).await.unwrap();
        running.recv().await.unwrap();
        held.push(stream);
    }

    let mut waiting = agent.connect("shared", "team").await;
    let mut sending = Box::pin(waiting.write_all(&large));
    let others = async {
        assert!(is_allowed(&mut agent.connect("shared", "team").await, &sqlite_call("team", 0)).await);
        let mut other_worker = agent.connect("own", "team").await;
        for _ in 0..4 {
            assert!(is_allowed(&mut other_worker, &sqlite_call("team", 1 << 20)).await);
        }
    };
    tokio::select! {
        _ = &mut sending => panic!("the agent has read a request beyond the budget"),
        () = others => {}
    }

    held.pop();
    sending.await.unwrap();
}

#[tokio::test]
async fn unread_responses_are_limited() {
    let agent = Agent::start();
    let response = Bytes::from(vec![0; MESSAGE_BYTES_MAX]);
    agent.server.handle(move |_: RelayKeyValue| future::ready(Ok(Relayed { response: response.clone() })));
    let start_reading = async || {
        let mut stream = agent.connect("shared", "team").await;
        stream.write_all(&client::encode(&key_value("team"))).await.unwrap();
        stream.read_u8().await.map(|_| stream)
    };

    let mut held = Vec::new();
    for _ in 0..RESPONSE_BYTES_MAX / MESSAGE_BYTES_MAX {
        held.push(start_reading().await.unwrap());
    }

    assert_eq!(start_reading().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
}
