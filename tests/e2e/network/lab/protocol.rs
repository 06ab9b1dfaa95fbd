//! The line protocol of the lab's peers, which report the source IP that they see.
//!
//! | Request | Response |
//! |---|---|
//! | `hello [PADDING]` | `NAME SOURCE_IP` |
//! | `bytes COUNT` | a line of that length |
//! | `GET / HTTP/1.1` and headers | status 200 with the line `NAME SOURCE_IP [X-FORWARDED-FOR]` |
//! | any UDP datagram | `NAME SOURCE_IP`, padded with spaces to at least the request's length |
//! | `probe PROTOCOL TARGET TIMEOUT_MS HOST` (Wasm only) | `reached RESPONSE`, `rejected ERROR` or `timeout` |
//!
//! This file implements it for hosts and Linux Pods, and the `peer` subcommand of `probe-sockets` for Wasm Pods.

use std::{
    io::{self, BufRead, BufReader, ErrorKind, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt},
    sync::oneshot,
};

use crate::poll::TIMEOUT;

/// The timeout of a probe that is retried.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(1);

/// The kind of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Tcp,
    Udp,
    /// An HTTP request with this `Host` header.
    Http(&'static str),
}

/// A host or Pod that can send probes, also from several threads at once.
pub trait Source: Sync {
    fn name(&self) -> &str;

    /// Sends one request on a new connection.
    fn probe(&self, protocol: Protocol, target: SocketAddr, timeout: Duration) -> Outcome;
}

/// The result of a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Reached(Reply),
    /// A reset, an ICMP error, a local error or an HTTP status other than 200.
    Rejected(String),
    TimedOut,
}

impl Outcome {
    pub fn is_reached(&self) -> bool {
        matches!(self, Self::Reached(_))
    }
}

/// A peer's response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The name of the Pod or host that responded.
    pub name: String,
    /// The source IP that it saw.
    pub source: IpAddr,
    pub forwarded_for: Option<IpAddr>,
}

impl Reply {
    pub(super) fn parse(line: &str) -> io::Result<Self> {
        let invalid = || io::Error::other(format!("unexpected response {line:?}"));
        let mut words = line.split_whitespace();
        Ok(Self {
            name: words.next().ok_or_else(invalid)?.to_owned(),
            source: words.next().and_then(|ip| ip.parse().ok()).ok_or_else(invalid)?,
            forwarded_for: words.next().and_then(|ip| ip.parse().ok()),
        })
    }
}

/// Probes from the calling thread's namespace.
pub(super) fn probe(protocol: Protocol, target: SocketAddr, timeout: Duration) -> Outcome {
    let result = match protocol {
        Protocol::Tcp => Connection::open_within(target, timeout).and_then(|mut connection| connection.hello()),
        Protocol::Http(host) => {
            Connection::open_within(target, timeout).and_then(|mut connection| connection.get(host))
        }
        Protocol::Udp => exchange_datagram(target, b"hello", timeout),
    };
    match result {
        Ok(reply) => Outcome::Reached(reply),
        Err(error) if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) => Outcome::TimedOut,
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}

/// Sends one datagram from the calling thread's namespace and waits for the response.
pub fn exchange_datagram(target: SocketAddr, request: &[u8], timeout: Duration) -> io::Result<Reply> {
    let any: IpAddr = if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_read_timeout(Some(timeout))?;
    socket.connect(target)?;
    socket.send(request)?;

    let mut response = vec![0; 1 << 16];
    let length = socket.recv(&mut response)?;
    Reply::parse(&String::from_utf8_lossy(&response[..length]))
}

/// A TCP connection to a peer.
pub struct Connection(BufReader<TcpStream>);

impl Connection {
    /// Connects from the calling thread's namespace.
    pub fn open(target: SocketAddr) -> io::Result<Self> {
        Self::open_within(target, TIMEOUT)
    }

    fn open_within(target: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&target, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(Self(BufReader::new(stream)))
    }

    pub fn hello(&mut self) -> io::Result<Reply> {
        Reply::parse(&self.request("hello")?)
    }

    /// Sends a line and returns the next line of the response.
    pub fn request(&mut self, line: &str) -> io::Result<String> {
        self.0.get_mut().write_all(format!("{line}\n").as_bytes())?;
        self.line()
    }

    fn get(&mut self, host: &str) -> io::Result<Reply> {
        let status = self.request(&format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r"))?;
        if !status.starts_with("HTTP/1.1 200") {
            return Err(io::Error::other(status));
        }
        while !self.line()?.is_empty() {}
        Reply::parse(&self.line()?)
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        if self.0.read_line(&mut line)? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(line.trim_end().to_owned())
    }
}

/// A peer on one TCP and UDP port of both IP families. Dropping it closes all its sockets.
pub struct Server {
    stop: Option<(oneshot::Sender<()>, thread::JoinHandle<()>)>,
}

impl Server {
    /// Listens in the calling thread's namespace.
    pub fn start(name: &str, port: u16) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().expect("create Tokio runtime");
        let address = (Ipv6Addr::UNSPECIFIED, port);
        let listener = runtime.block_on(tokio::net::TcpListener::bind(address)).expect("bind TCP port");
        let socket = runtime.block_on(tokio::net::UdpSocket::bind(address)).expect("bind UDP port");
        runtime.spawn(serve_datagrams(name.to_owned(), socket));

        let name = name.to_owned();
        runtime.spawn(async move {
            while let Ok((stream, client)) = listener.accept().await {
                tokio::spawn(serve_connection(format!("{name} {}", client.ip().to_canonical()), stream));
            }
        });

        let (stop, stopped) = oneshot::channel();
        Self { stop: Some((stop, thread::spawn(move || drop(runtime.block_on(stopped))))) }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.stop.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

async fn serve_datagrams(name: String, socket: tokio::net::UdpSocket) {
    let mut request = vec![0; 1 << 16];
    while let Ok((length, client)) = socket.recv_from(&mut request).await {
        let response = format!("{name} {:length$}", client.ip().to_canonical().to_string());
        // The client's probe times out if this fails.
        let _ = socket.send_to(response.as_bytes(), client).await;
    }
}

async fn serve_connection(reply: String, mut stream: tokio::net::TcpStream) -> io::Result<()> {
    let (input, mut output) = stream.split();
    let mut lines = tokio::io::BufReader::new(input).lines();
    while let Some(line) = lines.next_line().await? {
        let response = match line.split(' ').collect::<Vec<_>>()[..] {
            ["hello", ..] => format!("{reply}\n"),
            ["bytes", count] => "x".repeat(count.parse().unwrap_or(0)) + "\n",
            ["GET", ..] => {
                let mut body = reply.clone();
                while let Some(header) = lines.next_line().await?.filter(|header| !header.is_empty()) {
                    body.extend(header.to_lowercase().strip_prefix("x-forwarded-for:"));
                }
                format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}\n", body.len() + 1)
            }
            _ => break,
        };
        output.write_all(response.as_bytes()).await?;
    }
    Ok(())
}
