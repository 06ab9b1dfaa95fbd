//! Whole conversations: a client, a kubelet that passes it on, and a runtime that runs something.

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

use crate::{
    Host, StreamingServer, Streams, Wanted,
    command::{self, V1, V4, V5},
    forward::{PROTOCOL, TUNNELLED},
    headers::Headers,
    pass_command, pass_port_forward,
    spdy::Session,
    upgrade::{ask, ask_for_spdy},
};

/// A runtime whose only command says back what it hears, and whose pods are this machine.
struct Echo {
    /// How many commands run.
    running: watch::Sender<u32>,
    /// How much the last one heard that says nothing.
    heard: watch::Sender<usize>,
}

struct Running<'e>(&'e watch::Sender<u32>);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Host for Echo {
    fn exec(self: Arc<Self>, asked: v1::ExecRequest, streams: Streams) -> BoxFuture<'static, Result<i32, String>> {
        let running = self.running.clone();
        async move {
            running.send_modify(|count| *count += 1);
            let _running = Running(&running);
            let Streams { stdin, stdout, stderr, sizes } = streams;
            if asked.cmd[0] == "listen" {
                // It takes its time to begin.
                tokio::time::sleep(Duration::from_millis(50)).await;
                let mut said = Vec::new();
                stdin.ok_or("no stdin")?.read_to_end(&mut said).await.map_err(|error| error.to_string())?;
                self.heard.send_replace(said.len());
                return Ok(0);
            }
            let code = asked.cmd[0].parse().map_err(|_| format!("exec: {:?}: not found", asked.cmd[0]))?;
            if let Some(mut sizes) = sizes {
                let size = sizes.next().await.ok_or("no size")?;
                stdout
                    .ok_or("no stdout")?
                    .write_all(format!("{size:?}").as_bytes())
                    .await
                    .map_err(|error| error.to_string())?;
                return Ok(code);
            }
            if let (Some(mut stdin), Some(mut stdout)) = (stdin, stdout) {
                copy(&mut stdin, &mut stdout).await.map_err(|error| error.to_string())?;
            }
            if let Some(mut stderr) = stderr {
                stderr.write_all(b"done").await.map_err(|error| error.to_string())?;
            }
            Ok(code)
        }
        .boxed()
    }

    fn attach(self: Arc<Self>, _: v1::AttachRequest, _: Streams) -> BoxFuture<'static, Result<(), String>> {
        async { Err("the container has no stdin".to_owned()) }.boxed()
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

const ALL: Wanted = Wanted { stdin: true, stdout: true, stderr: true, tty: false };

impl Node {
    async fn start() -> Self {
        let (runtime, listener) = StreamingServer::bind(Arc::new(SeededEntropy::new(1))).expect("a port");
        let echo = Arc::new(Echo { running: watch::Sender::new(0), heard: watch::Sender::new(0) });
        tokio::spawn(runtime.clone().serve(listener, echo.clone()));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let kubelet = format!("http://{}", listener.local_addr().expect("an address"));
        // It passes on to whatever address follows its own.
        tokio::spawn(accept(listener, |connection, _| {
            let service = service_fn(async |request: http::Request<hyper::body::Incoming>| {
                let url = format!("http:/{}", request.uri().path());
                let answer = match request.uri().query() {
                    Some("tty") => pass_command(request, &url, Wanted { tty: true, stderr: false, ..ALL }).await,
                    _ if url.contains("/portforward/") => pass_port_forward(request, &url).await,
                    _ => pass_command(request, &url, ALL).await,
                };
                Ok::<_, std::convert::Infallible>(answer.map(|text| Full::new(Bytes::from(text))))
            });
            let served = http1::Builder::new().serve_connection(TokioIo::new(connection), service);
            tokio::spawn(async move { served.with_upgrades().await });
        }));
        Self { runtime, echo, kubelet }
    }

    /// The address of a command, by way of the kubelet.
    fn exec(&self, command: &str, wanted: Wanted) -> String {
        let Wanted { stdin, stdout, stderr, tty } = wanted;
        let cmd = vec![command.to_owned()];
        let asked = v1::ExecRequest { container_id: "c".to_owned(), cmd, tty, stdin, stdout, stderr };
        self.by_kubelet(&self.runtime.exec(asked).expect("an address").url)
    }

    fn by_kubelet(&self, url: &str) -> String {
        format!("{}/{}", self.kubelet, url.strip_prefix("http://").expect("its scheme"))
    }
}

type Client = WebSocketStream<TokioIo<Upgraded>>;

async fn websocket(url: &str, protocol: &str) -> Result<Client, Response<String>> {
    let mut headers: HeaderMap = ask_for_spdy("");
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_KEY, HeaderValue::from_static("dGhlIHNhbXBsZSBub25jZQ=="));
    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_str(protocol).expect("a protocol"));
    let (answer, connection) = ask(url, Method::GET, headers).await?;
    assert_eq!(answer[header::SEC_WEBSOCKET_ACCEPT], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    assert_eq!(answer[header::SEC_WEBSOCKET_PROTOCOL], protocol);
    Ok(WebSocketStream::from_raw_socket(connection, Role::Client, None).await)
}

/// All that is said in each channel until the other side says good-bye.
async fn heard(client: &mut Client) -> [Vec<u8>; 4] {
    let mut channels = [const { Vec::new() }; 4];
    while let Some(Ok(message)) = client.next().await {
        match message {
            Message::Binary(bytes) => channels[usize::from(bytes[0])].extend_from_slice(&bytes[1..]),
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
async fn kubectl_runs_a_command_ends_its_input_and_learns_the_exit_code() {
    let node = Node::start().await;
    let mut client = websocket(&node.exec("3", ALL), V5).await.expect("agreed");
    let long = Bytes::from([&[0], vec![7; 300_000].as_slice()].concat());
    client.send(Message::Binary(long.clone())).await.expect("sent");
    client.send(Message::Binary(Bytes::from_static(&[255, 0]))).await.expect("sent");
    let [_, stdout, stderr, outcome] = heard(&mut client).await;
    assert_eq!((stdout.len(), stderr.as_slice()), (300_000, b"done".as_slice()));
    assert_eq!(status(&outcome)["details"]["causes"], json!([{"reason": "ExitCode", "message": "3"}]));
}

#[tokio::test]
async fn older_clients_speak_with_the_runtime_itself() {
    let node = Node::start().await;
    let wanted = Wanted { stdin: false, ..ALL };
    let mut client = websocket(&node.exec("0", wanted), V4).await.expect("agreed");
    let [_, _, stderr, outcome] = heard(&mut client).await;
    assert_eq!((stderr.as_slice(), &status(&outcome)["status"]), (b"done".as_slice(), &json!("Success")));

    let (answer, connection) = ask(&node.exec("4", ALL), Method::POST, ask_for_spdy(V4)).await.expect("agreed");
    assert_eq!(answer["x-stream-protocol-version"], V4);
    let mut far = command::open(Session::new(connection).0, ALL).await.expect("streams");
    let mut stdin = far.stdin.take().expect("it was asked for");
    stdin.write_all(b"hello").await.expect("written");
    stdin.shutdown().await.expect("ended");
    let (mut stdout, mut outcome) = (String::new(), Vec::new());
    far.stdout.take().expect("it was asked for").read_to_string(&mut stdout).await.expect("read");
    far.outcome.read_to_end(&mut outcome).await.expect("read");
    assert_eq!((stdout.as_str(), &status(&outcome)["details"]["causes"][0]["message"]), ("hello", &json!("4")));
}

#[tokio::test]
async fn the_first_clients_hear_of_failures_alone() {
    let node = Node::start().await;
    for (command, told) in [("0", ""), ("3", "command terminated with non-zero exit code: exit status 3")] {
        let wanted = Wanted { stdin: false, ..ALL };
        let mut client = websocket(&node.exec(command, wanted), V1).await.expect("agreed");
        let [.., outcome] = heard(&mut client).await;
        assert_eq!(String::from_utf8_lossy(&outcome), told);
    }
}

#[tokio::test]
async fn a_terminal_learns_its_size() {
    let node = Node::start().await;
    let url = node.exec("0", Wanted { tty: true, stderr: false, ..ALL });
    let mut client = websocket(&format!("{url}?tty"), V5).await.expect("agreed");
    client.send(Message::Text("\u{4}{\"Width\":80,\"Height\":24}\n".into())).await.expect("sent");
    let [_, stdout, ..] = heard(&mut client).await;
    assert_eq!(String::from_utf8_lossy(&stdout), "Size { width: 80, height: 24 }");
}

#[tokio::test]
async fn what_cannot_be_run_is_told_in_its_own_words() {
    let node = Node::start().await;
    let mut client = websocket(&node.exec("no-such", ALL), V5).await.expect("agreed");
    let [.., outcome] = heard(&mut client).await;
    assert_eq!(status(&outcome)["message"], "Internal error occurred: exec: \"no-such\": not found");
    for (asked, why) in [
        (v1::ExecRequest { cmd: vec!["0".to_owned()], ..Default::default() }, "container_id"),
        (v1::ExecRequest { container_id: "c".to_owned(), ..Default::default() }, "empty"),
        (v1::ExecRequest { container_id: "c".to_owned(), cmd: vec!["0".to_owned()], ..Default::default() }, "one of"),
    ] {
        let refused = node.runtime.exec(asked).expect_err("it cannot be");
        assert!(refused.message().contains(why), "{refused}");
    }
}

#[tokio::test]
async fn an_address_is_good_once_and_for_known_protocols() {
    let node = Node::start().await;
    let url = node.exec("0", ALL);
    let refused = websocket(&url, "v9.channel.k8s.io").await.expect_err("nobody speaks that");
    assert!(refused.status() == StatusCode::FORBIDDEN && refused.body().contains("v9.channel"), "{}", refused.body());
    let refused = websocket(&url, V5).await.expect_err("it was used");
    assert_eq!(refused.status(), StatusCode::NOT_FOUND);
    let refused = ask(&node.exec("0", ALL), Method::GET, HeaderMap::new()).await.expect_err("it is no upgrade");
    assert!(refused.status() == StatusCode::BAD_REQUEST && refused.body().contains("Upgrade"), "{}", refused.body());
}

#[tokio::test]
async fn a_client_that_is_gone_is_not_waited_for() {
    let node = Node::start().await;
    for protocol in [V5, V4] {
        let client = websocket(&node.exec("0", ALL), protocol).await.expect("agreed");
        let mut running = node.echo.running.subscribe();
        running.wait_for(|count| *count == 1).await.expect("it runs");
        drop(client);
        let ended = tokio::time::timeout(Duration::from_secs(20), running.wait_for(|count| *count == 0)).await;
        ended.expect("in time").expect("it ended");
    }
}

#[tokio::test]
async fn what_a_client_says_last_is_heard_though_it_hangs_up_at_once() {
    let node = Node::start().await;
    for (protocol, length) in [(V5, 10_000), (V4, 20_000)] {
        let mut client = websocket(&node.exec("listen", ALL), protocol).await.expect("agreed");
        client.send(Message::Binary(vec![0; 1 + length].into())).await.expect("sent");
        drop(client);
        let mut heard = node.echo.heard.subscribe();
        let all = tokio::time::timeout(Duration::from_secs(20), heard.wait_for(|heard| *heard == length)).await;
        all.expect("in time").expect("it listens");
    }
}

/// A server that answers what it reads with as many `x`, once all is read.
async fn counting() -> u16 {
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

async fn forwarded(session: &mut Session, request: &str, port: u16, said: &[u8]) -> (String, String) {
    let headers = |kind: &str| {
        let all = [("streamtype", kind), ("port", &port.to_string()), ("requestid", request)];
        Headers(all.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec())
    };
    let mut error = session.open(headers("error")).await.expect("a stream");
    error.outgoing.shutdown().await.expect("ended");
    let mut data = session.open(headers("data")).await.expect("a stream");
    data.outgoing.write_all(said).await.expect("written");
    data.outgoing.shutdown().await.expect("ended");
    let (mut answer, mut wrong) = (String::new(), String::new());
    data.incoming.read_to_string(&mut answer).await.expect("read");
    error.incoming.read_to_string(&mut wrong).await.expect("read");
    (answer, wrong)
}

#[tokio::test]
async fn ports_are_forwarded_several_connections_over_one() {
    let (node, port) = (Node::start().await, counting().await);
    let closed = TcpListener::bind("127.0.0.1:0").await.expect("a port").local_addr().expect("an address").port();
    let url = || {
        let asked = v1::PortForwardRequest { pod_sandbox_id: "p".to_owned(), port: Vec::new() };
        node.by_kubelet(&node.runtime.port_forward(asked).expect("an address").url)
    };
    let (_, direct) = ask(&url(), Method::POST, ask_for_spdy(PROTOCOL)).await.expect("agreed");
    let (mut direct, _) = Session::new(direct);

    // As `kubectl` does it: the same, in messages.
    let client = websocket(&url(), TUNNELLED).await.expect("agreed");
    let (near, far) = tokio::io::duplex(10_000);
    let (mut output, mut input) = client.split();
    let (mut from, mut to) = tokio::io::split(far);
    tokio::spawn(async move {
        let mut buffer = [0; 1000];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            output.send(Message::Binary(Bytes::copy_from_slice(&buffer[..length]))).await.expect("sent");
        }
    });
    tokio::spawn(async move {
        while let Some(Ok(Message::Binary(bytes))) = input.next().await {
            to.write_all(&bytes).await.expect("written");
        }
    });
    let (mut tunnelled, _) = Session::new(near);

    for session in [&mut direct, &mut tunnelled] {
        assert_eq!(forwarded(session, "0", port, b"abc").await, ("xxx".to_owned(), String::new()));
        let (answer, wrong) = forwarded(session, "1", closed, b"").await;
        assert!(answer.is_empty() && wrong.contains(&format!("forwarding port {closed}")), "{wrong}");
        assert_eq!(forwarded(session, "2", port, &[0; 100_000]).await.0.len(), 100_000);
    }
}

#[tokio::test]
async fn a_client_has_so_many_connections_and_no_more() {
    let node = Node::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let asked = v1::PortForwardRequest { pod_sandbox_id: "p".to_owned(), port: Vec::new() };
    let url = node.runtime.port_forward(asked).expect("an address").url;
    let (_, connection) = ask(&url, Method::POST, ask_for_spdy(PROTOCOL)).await.expect("agreed");
    let (mut session, _link) = Session::new(connection);
    let mut open = async |request: usize| {
        let mut streams = Vec::new();
        for kind in ["error", "data"] {
            let all = [("streamtype", kind), ("port", &port.to_string()), ("requestid", &request.to_string())];
            let headers = Headers(all.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec());
            streams.push(session.open(headers).await.expect("a stream"));
        }
        streams
    };
    let mut held = Vec::new();
    for request in 0..1000 {
        held.push((open(request).await, listener.accept().await.expect("a connection")));
    }
    let mut one_more = open(1000).await;
    for stream in &mut one_more {
        assert_eq!(stream.incoming.read(&mut [0]).await.expect("the end"), 0);
    }
    // The others go on, and whoever ends makes room.
    let (streams, (mut connection, _)) = held.pop().expect("a connection");
    connection.write_all(b"x").await.expect("written");
    drop(connection);
    let mut said = String::new();
    let [_, mut data] = <[_; 2]>::try_from(streams).expect("two streams");
    data.incoming.read_to_string(&mut said).await.expect("read");
    assert_eq!(said, "x");
    open(1001).await;
    listener.accept().await.expect("a connection");
}

#[tokio::test]
async fn clients_of_websocket_alone_name_their_ports_before() {
    let node = Node::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let url = |port: Vec<i32>| {
        let asked = v1::PortForwardRequest { pod_sandbox_id: "p".to_owned(), port };
        node.by_kubelet(&node.runtime.port_forward(asked).expect("an address").url)
    };
    let refused = websocket(&url(Vec::new()), V4).await.expect_err("no port");
    assert!(refused.status() == 400 && refused.body().contains("\"port\" is required"), "{}", refused.body());
    let mut client = websocket(&url(vec![port.into()]), V4).await.expect("agreed");
    client.send(Message::Binary(Bytes::from_static(b"\0hello"))).await.expect("sent");
    let (mut server, _) = listener.accept().await.expect("a connection");
    let mut said = [0; 5];
    server.read_exact(&mut said).await.expect("read");
    server.write_all(&said).await.expect("written");
    drop(server);
    let [data, error, ..] = heard(&mut client).await;
    assert_eq!(data, [port.to_le_bytes().as_slice(), b"hello"].concat());
    assert_eq!(error, port.to_le_bytes());
}
