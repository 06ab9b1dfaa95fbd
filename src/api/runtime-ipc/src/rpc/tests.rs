//! The clients against the server, and each against a peer that misbehaves.

use std::{os::unix::fs::PermissionsExt, sync::Arc, time::Duration};

use futures::{FutureExt, future::join_all};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    sync::mpsc,
};

use super::{envelope::Envelope, *};
use crate::{
    protocol::{FaultCode, OpenMeshListener, Probe, ProbeResponse, WriteVolumes},
    restricted::DirectConnector,
    transport::{Frame, FrameReader, Socket},
};

fn socket() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(AGENT_SOCKET);
    (dir, path)
}

/// Serves probes with the port as the status.
fn start_echo(path: &Path) -> Server {
    let (server, serving) = Server::bind(Peer::Agent, path).unwrap();
    server.handle(async |probe: Probe| Ok(ProbeResponse { status: probe.port, ..ProbeResponse::default() }));
    tokio::spawn(serving);
    server
}

/// Reads a frame as a peer that does not use the transport.
pub(super) async fn read_frame(stream: &mut UnixStream) -> Frame {
    let version = stream.read_u16().await.unwrap();
    let mut payload = vec![0; stream.read_u32().await.unwrap() as usize];
    stream.read_exact(&mut payload).await.unwrap();
    Frame { version, payload, fds: Vec::new() }
}

fn probe(port: u32) -> Probe {
    Probe { port, ..Probe::default() }
}

async fn fault_of(path: &Path, request: &impl Call) -> Fault {
    match call(Peer::Agent, path, request).await {
        Err(CallError::Fault(fault)) => fault,
        other => panic!("unexpected result: {:?}", other.err()),
    }
}

fn with_next_version(mut frame: Vec<u8>) -> Vec<u8> {
    frame[..2].copy_from_slice(&(VERSION + 1).to_be_bytes());
    frame
}

#[tokio::test]
async fn socket_is_private_and_outlives_an_oversized_frame() {
    let (_dir, path) = socket();
    start_echo(&path);
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    let mut oversized = UnixStream::connect(&path).await.unwrap();
    oversized.write_u16(VERSION).await.unwrap();
    oversized.write_u32(u32::MAX).await.unwrap();
    assert_eq!(oversized.read_u8().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);

    assert_eq!(call(Peer::Agent, &path, &probe(7)).await.unwrap().status, 7);
}

#[tokio::test]
async fn stalled_client_does_not_block_others() {
    let (_dir, path) = socket();
    start_echo(&path);
    let stalled = UnixStream::connect(&path).await.unwrap();

    assert_eq!(call(Peer::Agent, &path, &probe(7)).await.unwrap().status, 7);
    assert_eq!(stalled.try_read(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock, "it is still connected");
}

#[tokio::test(start_paused = true)]
async fn stalled_client_is_disconnected() {
    let (_dir, path) = socket();
    start_echo(&path);

    let mut stalled = UnixStream::connect(&path).await.unwrap();
    assert_eq!(stalled.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn call_is_unimplemented_until_it_has_a_handler() {
    let (_dir, path) = socket();
    let server = start_echo(&path);
    assert_eq!(fault_of(&path, &WriteVolumes::default()).await.code(), FaultCode::Unimplemented);

    server.handle(async |_: WriteVolumes| Err(Fault::new(FaultCode::Failed, "no volumes")));
    assert_eq!(fault_of(&path, &WriteVolumes::default()).await, Fault::new(FaultCode::Failed, "no volumes"));
}

#[tokio::test]
async fn oversized_request_does_not_reach_its_handler() {
    let (_dir, path) = socket();
    start_echo(&path).handle(async |_: WriteVolumes| Ok(()));

    let request = WriteVolumes { pod_uid: "u".repeat(WriteVolumes::BYTES_MAX) };
    assert_eq!(fault_of(&path, &request).await.code(), FaultCode::Invalid);
}

#[tokio::test]
async fn running_calls_do_not_block_others_and_are_cancelled_with_their_connections() {
    let (_dir, path) = socket();
    let (started, mut running) = mpsc::unbounded_channel();
    start_echo(&path).handle(move |_: WriteVolumes| {
        let (alive, cancelled) = tokio::sync::oneshot::channel::<()>();
        started.send(cancelled).unwrap();
        async move {
            let _alive = alive;
            std::future::pending().await
        }
    });

    let mut handlers = Vec::new();
    let request = WriteVolumes::default();
    tokio::select! {
        _ = join_all((0..300).map(|_| call(Peer::Agent, &path, &request))) => panic!("the calls never finish"),
        () = async {
            while handlers.len() < 300 {
                handlers.push(running.recv().await.unwrap());
            }
            call(Peer::Agent, &path, &probe(7)).await.unwrap();
        } => {}
    }

    assert!(join_all(handlers).await.iter().all(Result::is_err));
}

#[tokio::test]
async fn server_rejects_another_version_without_running_the_call() {
    let (_dir, path) = socket();
    start_echo(&path);

    let mut client = UnixStream::connect(&path).await.unwrap();
    client.write_all(&with_next_version(envelope::encode(vec![Envelope::request(0, &probe(7))]))).await.unwrap();

    let response = read_frame(&mut client).await;
    assert_eq!(envelope::decode_responses(Ok(response), Peer::Agent).unwrap(), []);
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn client_reports_both_versions() {
    let (_dir, path) = socket();
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        read_frame(&mut stream).await;
        stream.write_all(&with_next_version(envelope::encode(Vec::new()))).await.unwrap();
    });

    let blocking = move || call_blocking(Peer::Runtime, &path, &probe(7), Duration::from_secs(60));
    let error = tokio::task::spawn_blocking(blocking).await.unwrap().unwrap_err();

    let expected = format!("the runtime has protocol version {}, but this process has version {VERSION}:", VERSION + 1);
    assert!(error.to_string().starts_with(&expected), "{error}");
}

#[tokio::test]
async fn handlers_are_dropped_with_the_serving_future() {
    let (_dir, path) = socket();
    let (server, serving) = Server::bind(Peer::Agent, &path).unwrap();
    let component = Arc::new(server.clone());
    let owned = component.clone();
    server.handle(move |_: WriteVolumes| {
        let _owned = &owned;
        async { Ok(()) }
    });
    assert_eq!(Arc::strong_count(&component), 2);

    drop(serving);
    assert_eq!(Arc::strong_count(&component), 1);
}

#[tokio::test]
async fn concurrent_calls_share_a_write_and_fail_when_the_server_exits() {
    let (_dir, path) = socket();
    let client = SharedClient::new(Peer::Agent, path.clone());
    let call = |port| client.call(probe(port), Vec::new());
    assert!(call(1).await.is_err(), "nothing listens yet");

    let listener = UnixListener::bind(&path).unwrap();
    let server = async move {
        let (stream, _) = listener.accept().await.unwrap();
        let socket = Socket::register(stream.into_std().unwrap().into()).unwrap();
        let mut frames = FrameReader::new(&socket, Peer::Agent.limits());
        frames.read().await.unwrap();
        1 + std::iter::from_fn(|| frames.read().now_or_never()).count()
    };
    let (received_at_once, responses) = tokio::join!(server, join_all((1..=20).map(call)));
    assert_eq!(received_at_once, 20);
    assert!(responses.iter().all(Result::is_err));

    start_echo(&path);
    assert_eq!(call(7).await.unwrap().status, 7);
}

#[tokio::test]
async fn batch_of_an_earlier_release_is_served() {
    let (_dir, path) = socket();
    start_echo(&path);
    let mut client = UnixStream::connect(&path).await.unwrap();

    let batch = (1..=3).map(|id| Envelope::request(id, &probe(7))).collect();
    client.write_all(&envelope::encode(batch)).await.unwrap();

    let responses = envelope::decode(read_frame(&mut client).await.payload).unwrap();
    assert_eq!(Vec::from_iter(responses.iter().map(|response| response.id)), [1, 2, 3]);
}

/// Serves a call that a worker may make, with its port as the error message.
fn start_port_echo(path: &Path) {
    let (server, serving) = Server::bind(Peer::Agent, path).unwrap();
    server.handle(async |request: OpenMeshListener| Err(Fault::new(FaultCode::Failed, request.port)));
    tokio::spawn(serving);
}

async fn echo_port(client: &PooledClient, port: u32) -> String {
    client.call(&OpenMeshListener { port, ..OpenMeshListener::default() }).await.unwrap_err().to_string()
}

#[tokio::test]
async fn pooled_client_reuses_its_connection() {
    let (dir, path) = socket();
    start_port_echo(&path);
    let client = PooledClient::new(DirectConnector::shared(dir.path()), "team");
    assert_eq!(echo_port(&client, 1).await, "1");

    std::fs::remove_file(&path).unwrap();
    assert_eq!(echo_port(&client, 2).await, "2");
}

#[tokio::test]
async fn pooled_client_does_not_send_on_a_connection_that_the_server_has_closed() {
    let (dir, path) = socket();
    let client = PooledClient::new(DirectConnector::shared(dir.path()), "team");
    let listener = UnixListener::bind(&path).unwrap();
    let respond_and_exit = async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        for _ in ["restriction", "call"] {
            read_frame(&mut stream).await;
            stream.write_all(&envelope::encode(vec![Envelope::default()])).await.unwrap();
        }
    };
    let request = OpenMeshListener::default();
    tokio::join!(client.call(&request), respond_and_exit).0.unwrap();

    assert!(matches!(client.call(&request).await, Err(CallError::Connect(..))));
    start_port_echo(&path);
    assert_eq!(echo_port(&client, 3).await, "3");
}

#[tokio::test]
async fn cancelled_pooled_call_does_not_leave_its_response_to_the_next() {
    let (dir, path) = socket();
    start_port_echo(&path);
    let client = PooledClient::new(DirectConnector::shared(dir.path()), "team");
    echo_port(&client, 1).await;

    assert!(echo_port(&client, 2).now_or_never().is_none());
    assert_eq!(echo_port(&client, 3).await, "3");
}
