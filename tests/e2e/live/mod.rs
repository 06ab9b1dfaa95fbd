//! Live connections: WebSockets, streams and long polls that the runtime holds, and their topics.

mod holds;
mod nodes;
mod sockets;
mod topics;

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
};

use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::{self, HandshakeError, Message, WebSocket, client::IntoClientRequest};

use crate::{
    admin::Admin,
    cluster::{Cluster, guest},
    developer_loop::deploy,
    kubelet_metrics::{scrape, sum},
    poll::TIMEOUT,
};

type Headers<'a> = &'a [(&'a str, &'a str)];

/// Deploys the guest `probe-live` as the app `name`.
fn start(cluster: &Cluster, name: &str, arguments: &[&str]) -> SocketAddr {
    deploy(cluster, &guest("probe-live.wasm"), &[&["--name", name, "--health", "/"], arguments].concat())
}

/// Returns the addresses of an app's running Pods.
fn replicas(admin: &Admin, app: &str) -> Vec<SocketAddr> {
    let pods = admin.get(&["pods"]);
    let is_replica = |pod: &&Value| {
        pod["metadata"]["generateName"].as_str().is_some_and(|name| name.starts_with(app))
            && pod["metadata"]["deletionTimestamp"].is_null()
    };
    let address = |pod: &Value| SocketAddr::new(pod["status"]["podIP"].as_str().expect("an IP").parse().unwrap(), 8080);
    pods["items"].as_array().expect("items").iter().filter(is_replica).map(address).collect()
}

fn wait_for_metric(cluster: &Cluster, name: &str, expected: f64) {
    cluster.poll(|| match sum(&scrape(cluster, "metrics/cadvisor"), name) {
        Some(value) if value == expected => Ok(()),
        other => Err(format!("{name} is {other:?}")),
    });
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("connect");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
    stream
}

/// A WebSocket client.
pub struct Socket<S = TcpStream>(WebSocket<S>);

impl Socket {
    pub fn open(address: SocketAddr, path: &str) -> Self {
        Self::open_with(address, path, &[]).expect("the handshake succeeds")
    }

    /// Returns the status of a rejection.
    fn open_with(address: SocketAddr, path: &str, headers: Headers<'_>) -> Result<Self, u16> {
        Self::handshake(connect(address), &format!("ws://{address}{path}"), headers)
    }
}

impl<S: Read + Write> Socket<S> {
    fn handshake(stream: S, url: &str, headers: Headers<'_>) -> Result<Self, u16> {
        let mut request = url.into_client_request().expect("a URL");
        for (name, value) in headers {
            request.headers_mut().append(name.parse::<http::HeaderName>().unwrap(), value.parse().unwrap());
        }

        match tungstenite::client(request, stream) {
            Ok((socket, _)) => Ok(Self(socket)),
            Err(HandshakeError::Failure(tungstenite::Error::Http(response))) => Err(response.status().as_u16()),
            Err(error) => panic!("failed to open {url}: {error}"),
        }
    }

    pub fn send(&mut self, text: &str) {
        self.0.send(text.into()).expect("send a message");
    }

    /// Returns the next text that is not empty, or the close code. 1006 stands for a connection without a close frame.
    pub fn next(&mut self) -> Result<String, u16> {
        loop {
            match self.0.read() {
                Ok(Message::Text(text)) if !text.is_empty() => return Ok(text.to_string()),
                Ok(Message::Close(frame)) => {
                    // This sends the reply.
                    let _ = self.0.flush();
                    return Err(frame.map_or(1005, |frame| frame.code.into()));
                }
                Ok(_) => {}
                Err(tungstenite::Error::Io(error)) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    panic!("no message within {TIMEOUT:?}")
                }
                Err(_) => return Err(1006),
            }
        }
    }

    fn ask(&mut self, text: &str) -> String {
        self.send(text);
        self.next().expect("a reply")
    }
}

/// A response whose head has been read.
pub struct Response {
    status: u16,
    head: String,
    body: BufReader<TcpStream>,
}

impl Response {
    /// Sends an HTTP/1.0 request, so that the body has no chunks.
    pub fn send(address: SocketAddr, request: &str, headers: Headers<'_>, body: &str) -> Self {
        Self::read(Self::start(address, request, headers, body))
    }

    fn start(address: SocketAddr, request: &str, headers: Headers<'_>, body: &str) -> TcpStream {
        let mut stream = connect(address);
        let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let request = format!("{request} HTTP/1.0\r\n{headers}content-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).expect("send a request");
        stream
    }

    fn read(stream: TcpStream) -> Self {
        let mut body = BufReader::new(stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(body.read_line(&mut head).expect("read the head"), 0, "{head}");
        }
        Self { status: head[9..12].parse().expect("a status"), head, body }
    }

    /// Returns the next line, or the empty string at the end.
    pub fn line(&mut self) -> String {
        let mut line = String::new();
        self.body.read_line(&mut line).expect("read a line");
        line
    }

    fn rest(self) -> String {
        std::io::read_to_string(self.body).expect("read the body")
    }
}

/// Returns the body that publishes `text` in all formats. For a stream, it is a line.
fn items(topic: &str, text: &str) -> String {
    let formats = json!({
        "ws-message": {"content": text},
        "http-stream": {"content": format!("{text}\n")},
        "http-response": {"body": text},
    });
    json!({"items": [{"channel": topic, "formats": formats}]}).to_string()
}

/// Makes the app at `address` publish `body`, and returns the status that it got.
fn publish_body(address: SocketAddr, body: &str) -> u16 {
    Response::send(address, "POST /publish", &[], body).status
}

fn publish(address: SocketAddr, topic: &str, text: &str) {
    assert_eq!(publish_body(address, &items(topic, text)), 200);
}

/// Opens a stream that is subscribed to `topic`, and starts with the line `start`.
fn subscribe(address: SocketAddr, topic: &str, headers: Headers<'_>) -> Response {
    let hold = [("x-reply-grip-hold", "stream"), ("x-reply-grip-channel", topic), ("x-body", "start")];
    let mut stream = Response::send(address, "GET /", &[&hold, headers].concat(), "");
    assert_eq!(stream.status, 200, "{}", stream.head);

    let mut start = [0; 5];
    stream.body.read_exact(&mut start).expect("read the guest's body");
    assert_eq!(&start, b"start");
    stream
}
