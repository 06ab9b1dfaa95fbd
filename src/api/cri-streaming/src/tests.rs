//! Tests of the whole path: a client, a kubelet that proxies it, and a runtime.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use component_base::entropy::SeededEntropy;
use cri::v1;
use futures::{FutureExt, SinkExt, StreamExt, future::BoxFuture};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use http_body_util::Full;
use hyper::{server::conn::http1, service::service_fn, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use net_utils::accept;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
    sync::watch,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{Message, protocol::Role},
};
use tonic::Status;

use crate::{
    StreamOptions, StreamingRuntime, StreamingServer, Streams,
    command::{self, V1, V4, V5},
    headers::Headers,
    port_forward::{PROTOCOL, TUNNELLED},
    proxy_command, proxy_port_forward,
    spdy::Session,
    upgrade::{request_upgrade, spdy_request_headers},
};

/// The size of each output of the commands `flood` and `leak`. The latter never closes its stdout.
const FLOOD_BYTES: usize = 100;

/// A fake runtime whose command echoes stdin, and whose Pod ports are loopback ports.
struct Echo {
    /// The number of running commands.
    running: watch::Sender<u32>,
    /// The number of bytes that the last `listen` command read.
    bytes_read: watch::Sender<usize>,
}

struct RunningGuard<'e>(&'e watch::Sender<u32>);

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl StreamingRuntime for Echo {
    fn exec(self: Arc<Self>, request: v1::ExecRequest, streams: Streams) -> BoxFuture<'static, Result<i32, Status>> {
        let running = self.running.clone();
        async move {
            running.send_modify(|count| *count += 1);
            let _running = RunningGuard(&running);
            let Streams { stdin, stdout, stderr, sizes } = streams;
            if request.cmd[0] == "listen" {
                // Start reading late.
                tokio::time::sleep(Duration::from_millis(50)).await;
                let mut bytes = Vec::new();
                stdin.ok_or_else(|| Status::internal("no stdin"))?.read_to_end(&mut bytes).await?;
                self.bytes_read.send_replace(bytes.len());
                return Ok(0);
            }

            if request.cmd[0] == "flood" || request.cmd[0] == "leak" {
                let mut stdout = stdout.ok_or_else(|| Status::internal("no stdout"))?;
                let mut stderr = stderr.ok_or_else(|| Status::internal("no stderr"))?;
                for _ in 0..FLOOD_BYTES {
                    stdout.write_all(b"o").await?;
                    stderr.write_all(b"e").await?;
                }
                if request.cmd[0] == "leak" {
                    tokio::spawn(async move {
                        let _open = stdout;
                        std::future::pending::<()>().await;
                    });
                }
                return Ok(0);
            }

            let code = request.cmd[0]
                .parse()
                .map_err(|_| Status::internal(format!("exec: {:?}: not found", request.cmd[0])))?;
            if let Some(mut sizes) = sizes {
                let size = sizes.next().await.ok_or_else(|| Status::internal("no size"))?;
                stdout.ok_or_else(|| Status::internal("no stdout"))?.write_all(format!("{size:?}").as_bytes()).await?;
                return Ok(code);
            }

            if let (Some(mut stdin), Some(mut stdout)) = (stdin, stdout) {
                copy(&mut stdin, &mut stdout).await?;
            }
            if let Some(mut stderr) = stderr {
                stderr.write_all(b"done").await?;
            }
            Ok(code)
        }
        .boxed()
    }

    fn attach(self: Arc<Self>, _: v1::AttachRequest, _: Streams) -> BoxFuture<'static, Result<(), Status>> {
        async { Err(Status::failed_precondition("the container has no stdin")) }.boxed()
    }

    fn dial(self: Arc<Self>, _: String, port: u16) -> BoxFuture<'static, io::Result<TcpStream>> {
        TcpStream::connect(("127.0.0.1", port)).boxed()
    }
}

struct Node {
    runtime: Arc<StreamingServer>,
    echo: Arc<Echo>,
    kubelet: String,
}

const ALL: StreamOptions = StreamOptions { stdin: true, stdout: true, stderr: true, tty: false };

impl Node {
    async fn start() -> Self {
        let (runtime, listener) = StreamingServer::bind(Arc::new(SeededEntropy::new(1))).expect("a port");
        let echo = Arc::new(Echo { running: watch::Sender::new(0), bytes_read: watch::Sender::new(0) });
        tokio::spawn(runtime.clone().serve(listener, echo.clone()));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let kubelet = format!("http://{}", listener.local_addr().expect("an address"));

        // The fake kubelet proxies to the URL given in the request path.
        tokio::spawn(accept(listener, |connection, _| {
            let service = service_fn(|request: http::Request<hyper::body::Incoming>| async move {
                let url = format!("http:/{}", request.uri().path());
                let response = match request.uri().query() {
                    Some("tty") => {
                        proxy_command(request, &url, StreamOptions { tty: true, stderr: false, ..ALL }).await
                    }
                    _ if url.contains("/portforward/") => proxy_port_forward(request, &url).await,
                    _ => proxy_command(request, &url, ALL).await,
                };
                Ok::<_, std::convert::Infallible>(response.map(|text| Full::new(Bytes::from(text))))
            });
            let served = http1::Builder::new().serve_connection(TokioIo::new(connection), service);
            tokio::spawn(async move { served.with_upgrades().await });
        }));

        Self { runtime, echo, kubelet }
    }

    /// Returns an exec URL that goes through the kubelet.
    fn exec(&self, command: &str, options: StreamOptions) -> String {
        let StreamOptions { stdin, stdout, stderr, tty } = options;
        let cmd = vec![command.to_owned()];
        let request = v1::ExecRequest { container_id: "c".to_owned(), cmd, tty, stdin, stdout, stderr };
        self.via_kubelet(&self.runtime.exec(request).expect("an address").url)
    }

    fn via_kubelet(&self, url: &str) -> String {
        format!("{}/{}", self.kubelet, url.strip_prefix("http://").expect("its scheme"))
    }
}

type Client = WebSocketStream<TokioIo<Upgraded>>;

async fn websocket(url: &str, protocol: &str) -> Result<Client, Response<String>> {
    let mut headers: HeaderMap = spdy_request_headers("");
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_KEY, HeaderValue::from_static("dGhlIHNhbXBsZSBub25jZQ=="));
    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_str(protocol).expect("a protocol"));
    let (response, connection) = request_upgrade(url, Method::GET, headers).await?;
    assert_eq!(response[header::SEC_WEBSOCKET_ACCEPT], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    assert_eq!(response[header::SEC_WEBSOCKET_PROTOCOL], protocol);
    Ok(WebSocketStream::from_raw_socket(connection, Role::Client, None).await)
}

/// Collects the data of each channel until the server sends a close frame. No output may follow the status.
async fn read_channels(client: &mut Client) -> [Vec<u8>; 4] {
    let mut channels = [const { Vec::new() }; 4];
    while let Some(Ok(message)) = client.next().await {
        match message {
            Message::Binary(bytes) => {
                assert!(bytes[0] == 3 || channels[3].is_empty(), "channel {} follows the status", bytes[0]);
                channels[usize::from(bytes[0])].extend_from_slice(&bytes[1..]);
            }
            Message::Close(frame) => {
                assert_eq!(frame.expect("a reason").code, 1000.into());
                return channels;
            }
            other => panic!("{other:?}"),
        }
    }
    panic!("the connection broke");
}

fn status(text: &[u8]) -> Value {
    serde_json::from_slice(text).expect("a status")
}

#[tokio::test]
async fn v5_exec_closes_stdin_and_reports_exit_code() {
    let node = Node::start().await;
    let mut client = websocket(&node.exec("3", ALL), V5).await.expect("agreed");
    let long = Bytes::from([&[0], vec![7; 300_000].as_slice()].concat());
    client.send(Message::Binary(long.clone())).await.expect("send succeeds");
    client.send(Message::Binary(Bytes::from_static(&[255, 0]))).await.expect("send succeeds");
    let [_, stdout, stderr, error_stream] = read_channels(&mut client).await;
    assert_eq!((stdout.len(), stderr.as_slice()), (300_000, b"done".as_slice()));
    assert_eq!(status(&error_stream)["details"]["causes"], json!([{"reason": "ExitCode", "message": "3"}]));
}

#[tokio::test]
async fn status_follows_all_output() {
    let node = Node::start().await;
    for protocol in [V5, V4].repeat(10) {
        let mut client = websocket(&node.exec("flood", ALL), protocol).await.expect("agreed");
        let [_, stdout, stderr, error_stream] = read_channels(&mut client).await;
        assert_eq!([stdout.len(), stderr.len()], [FLOOD_BYTES; 2]);
        assert_eq!(status(&error_stream)["status"], "Success");
    }
}

#[tokio::test]
async fn v5_session_ends_although_an_output_stays_open() {
    let node = Node::start().await;
    let mut client = websocket(&node.exec("leak", ALL), V5).await.expect("agreed");

    let channels = tokio::time::timeout(Duration::from_secs(20), read_channels(&mut client)).await;

    let [_, stdout, _, error_stream] = channels.expect("no timeout");
    assert_eq!((stdout.len(), &status(&error_stream)["status"]), (FLOOD_BYTES, &json!("Success")));
}

#[tokio::test]
async fn v4_websocket_and_spdy_are_passed_through() {
    let node = Node::start().await;
    let options = StreamOptions { stdin: false, ..ALL };
    let mut client = websocket(&node.exec("0", options), V4).await.expect("agreed");
    let [_, _, stderr, error_stream] = read_channels(&mut client).await;
    assert_eq!((stderr.as_slice(), &status(&error_stream)["status"]), (b"done".as_slice(), &json!("Success")));

    let (response, connection) =
        request_upgrade(&node.exec("4", ALL), Method::POST, spdy_request_headers(V4)).await.expect("agreed");
    assert_eq!(response["x-stream-protocol-version"], V4);

    let mut remote = command::open(Session::new(connection).0, ALL).await.expect("streams");
    let mut stdin = remote.stdin.take().expect("stream was requested");
    stdin.write_all(b"hello").await.expect("write succeeds");
    stdin.shutdown().await.expect("ended");
    let mut stdout = String::new();
    let mut error_stream = Vec::new();
    remote.stdout.take().expect("stream was requested").read_to_string(&mut stdout).await.expect("read succeeds");
    remote.error_stream.read_to_end(&mut error_stream).await.expect("read succeeds");
    assert_eq!((stdout.as_str(), &status(&error_stream)["details"]["causes"][0]["message"]), ("hello", &json!("4")));
}

#[tokio::test]
async fn v1_reports_only_failures() {
    let node = Node::start().await;
    for (command, expected) in [("0", ""), ("3", "command terminated with non-zero exit code: exit status 3")] {
        let options = StreamOptions { stdin: false, ..ALL };
        let mut client = websocket(&node.exec(command, options), V1).await.expect("agreed");
        let [.., error_stream] = read_channels(&mut client).await;
        assert_eq!(String::from_utf8_lossy(&error_stream), expected);
    }
}

#[tokio::test]
async fn tty_receives_resize_events() {
    let node = Node::start().await;
    let url = node.exec("0", StreamOptions { tty: true, stderr: false, ..ALL });
    let mut client = websocket(&format!("{url}?tty"), V5).await.expect("agreed");
    client.send(Message::Text("\u{4}{\"Width\":80,\"Height\":24}\n".into())).await.expect("send succeeds");
    let [_, stdout, ..] = read_channels(&mut client).await;
    assert_eq!(String::from_utf8_lossy(&stdout), "TerminalSize { width: 80, height: 24 }");
}

#[tokio::test]
async fn exec_errors_reach_client() {
    let node = Node::start().await;
    let mut client = websocket(&node.exec("no-such", ALL), V5).await.expect("agreed");
    let [.., error_stream] = read_channels(&mut client).await;
    assert_eq!(status(&error_stream)["message"], "Internal error occurred: exec: \"no-such\": not found");

    for (request, expected) in [
        (v1::ExecRequest { cmd: vec!["0".to_owned()], ..Default::default() }, "container_id"),
        (v1::ExecRequest { container_id: "c".to_owned(), ..Default::default() }, "empty"),
        (v1::ExecRequest { container_id: "c".to_owned(), cmd: vec!["0".to_owned()], ..Default::default() }, "one of"),
    ] {
        let rejection = node.runtime.exec(request).expect_err("invalid request");
        assert!(rejection.message().contains(expected), "{rejection}");
    }
}

#[tokio::test]
async fn url_is_single_use_and_requires_supported_upgrade() {
    let node = Node::start().await;
    let url = node.exec("0", ALL);
    let rejection = websocket(&url, "v9.channel.k8s.io").await.expect_err("unsupported protocol");
    assert!(
        rejection.status() == StatusCode::FORBIDDEN && rejection.body().contains("v9.channel"),
        "{}",
        rejection.body()
    );

    let rejection = websocket(&url, V5).await.expect_err("URL was already used");
    assert_eq!(rejection.status(), StatusCode::NOT_FOUND);

    let rejection =
        request_upgrade(&node.exec("0", ALL), Method::GET, HeaderMap::new()).await.expect_err("not an upgrade request");
    assert!(
        rejection.status() == StatusCode::BAD_REQUEST && rejection.body().contains("Upgrade"),
        "{}",
        rejection.body()
    );
}

#[tokio::test]
async fn client_disconnect_cancels_exec() {
    let node = Node::start().await;
    for protocol in [V5, V4] {
        let client = websocket(&node.exec("0", ALL), protocol).await.expect("agreed");
        let mut running = node.echo.running.subscribe();
        running.wait_for(|count| *count == 1).await.expect("command started");
        drop(client);
        let finished = tokio::time::timeout(Duration::from_secs(20), running.wait_for(|count| *count == 0)).await;
        finished.expect("no timeout").expect("command was cancelled");
    }
}

#[tokio::test]
async fn stdin_is_delivered_when_client_disconnects_immediately() {
    let node = Node::start().await;
    for (protocol, length) in [(V5, 10_000), (V4, 20_000)] {
        let mut client = websocket(&node.exec("listen", ALL), protocol).await.expect("agreed");
        client.send(Message::Binary(vec![0; 1 + length].into())).await.expect("send succeeds");
        drop(client);
        let mut bytes_read = node.echo.bytes_read.subscribe();
        let all =
            tokio::time::timeout(Duration::from_secs(20), bytes_read.wait_for(|bytes_read| *bytes_read == length))
                .await;
        all.expect("no timeout").expect("command read its input");
    }
}

/// Starts a server that reads to EOF and responds with one `x` per byte read. Returns its port.
async fn counting_server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    tokio::spawn(accept(listener, |mut connection, _| {
        tokio::spawn(async move {
            let mut read = Vec::new();
            connection.read_to_end(&mut read).await?;
            connection.write_all(&vec![b'x'; read.len()]).await
        });
    }));
    port
}

async fn forward_once(session: &mut Session, request: &str, port: u16, bytes: &[u8]) -> (String, String) {
    let headers = |kind: &str| {
        let all = [("streamtype", kind), ("port", &port.to_string()), ("requestid", request)];
        Headers(all.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec())
    };
    let mut error = session.open(headers("error")).await.expect("a stream");
    error.outgoing.shutdown().await.expect("ended");

    let mut data = session.open(headers("data")).await.expect("a stream");
    data.outgoing.write_all(bytes).await.expect("write succeeds");
    data.outgoing.shutdown().await.expect("ended");
    let mut response = String::new();
    let mut error_text = String::new();
    data.incoming.read_to_string(&mut response).await.expect("read succeeds");
    error.incoming.read_to_string(&mut error_text).await.expect("read succeeds");
    (response, error_text)
}

#[tokio::test]
async fn port_forward_multiplexes_connections() {
    let node = Node::start().await;
    let port = counting_server().await;
    let closed = TcpListener::bind("127.0.0.1:0").await.expect("a port").local_addr().expect("an address").port();
    let url = || {
        let request = v1::PortForwardRequest { pod_sandbox_id: "p".to_owned(), port: Vec::new() };
        node.via_kubelet(&node.runtime.port_forward(request).expect("an address").url)
    };
    let (_, direct) = request_upgrade(&url(), Method::POST, spdy_request_headers(PROTOCOL)).await.expect("agreed");
    let (mut direct, _) = Session::new(direct);

    // Like `kubectl`: the same protocol, tunnelled through WebSocket.
    let client = websocket(&url(), TUNNELLED).await.expect("agreed");
    let (near, remote) = tokio::io::duplex(10_000);
    let (mut output, mut input) = client.split();
    let (mut from, mut to) = tokio::io::split(remote);
    tokio::spawn(async move {
        let mut buffer = [0; 1000];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            output.send(Message::Binary(Bytes::copy_from_slice(&buffer[..length]))).await.expect("send succeeds");
        }
    });

    tokio::spawn(async move {
        while let Some(Ok(Message::Binary(bytes))) = input.next().await {
            to.write_all(&bytes).await.expect("write succeeds");
        }
    });
    let (mut tunnelled, _) = Session::new(near);

    for session in [&mut direct, &mut tunnelled] {
        assert_eq!(forward_once(session, "0", port, b"abc").await, ("xxx".to_owned(), String::new()));
        let (response, error_text) = forward_once(session, "1", closed, b"").await;
        assert!(response.is_empty() && error_text.contains(&format!("forwarding port {closed}")), "{error_text}");
        assert_eq!(forward_once(session, "2", port, &[0; 100_000]).await.0.len(), 100_000);
    }
}

#[tokio::test]
async fn port_forward_limits_concurrent_connections() {
    let node = Node::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let call = v1::PortForwardRequest { pod_sandbox_id: "p".to_owned(), port: Vec::new() };
    let url = node.runtime.port_forward(call).expect("an address").url;
    let (_, connection) = request_upgrade(&url, Method::POST, spdy_request_headers(PROTOCOL)).await.expect("agreed");
    let (mut session, _task) = Session::new(connection);
    let mut open = async |request: usize| {
        let mut streams = Vec::new();
        for kind in ["error", "data"] {
            let all = [("streamtype", kind), ("port", &port.to_string()), ("requestid", &request.to_string())];
            let headers = Headers(all.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec());
            streams.push(session.open(headers).await.expect("a stream"));
        }
        streams
    };

    let mut open_connections = Vec::new();
    for request in 0..1000 {
        open_connections.push((open(request).await, listener.accept().await.expect("a connection")));
    }

    let mut one_more = open(1000).await;
    for stream in &mut one_more {
        assert_eq!(stream.incoming.read(&mut [0]).await.expect("EOF"), 0);
    }

    // Existing connections keep working, and closing one frees a slot.
    let (streams, (mut connection, _)) = open_connections.pop().expect("a connection");
    connection.write_all(b"x").await.expect("write succeeds");
    drop(connection);
    let mut bytes = String::new();
    let [_, mut data] = <[_; 2]>::try_from(streams).expect("two streams");
    data.incoming.read_to_string(&mut bytes).await.expect("read succeeds");
    assert_eq!(bytes, "x");

    open(1001).await;
    listener.accept().await.expect("a connection");
}

#[tokio::test]
async fn websocket_port_forward_requires_ports_up_front() {
    let node = Node::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let url = |port: Vec<i32>| {
        let request = v1::PortForwardRequest { pod_sandbox_id: "p".to_owned(), port };
        node.via_kubelet(&node.runtime.port_forward(request).expect("an address").url)
    };
    let rejection = websocket(&url(Vec::new()), V4).await.expect_err("no port");
    assert!(rejection.status() == 400 && rejection.body().contains("\"port\" is required"), "{}", rejection.body());

    let mut client = websocket(&url(vec![port.into()]), V4).await.expect("agreed");
    client.send(Message::Binary(Bytes::from_static(b"\0hello"))).await.expect("send succeeds");
    let (mut server, _) = listener.accept().await.expect("a connection");
    let mut bytes = [0; 5];
    server.read_exact(&mut bytes).await.expect("read succeeds");
    server.write_all(&bytes).await.expect("write succeeds");
    drop(server);
    let [data, error, ..] = read_channels(&mut client).await;
    assert_eq!(data, [port.to_le_bytes().as_slice(), b"hello"].concat());
    assert_eq!(error, port.to_le_bytes());
}
