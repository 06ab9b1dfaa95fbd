//! A client for core NATS, whose delivery is at most once.
//!
//! `async-nats` 0.53 accepts no stream or connector, and its codec is private. It resolves names and opens sockets itself, so
//! its connections would have the worker's network and DNS instead of the Pod's, which [`Host::connect`] provides.

use std::{
    fmt, io,
    pin::pin,
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use serde::Deserialize;
use serde_json::json;
use telemetry::{SpanContext, TRACEPARENT};
use tokio::{
    io::{AsyncBufRead, AsyncReadExt, BufReader},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{
    BrokerError, Inbox, MESSAGE_BYTES_MAX, Message,
    heartbeat::{self, RESPONSE_TIMEOUT, ReadTimeout},
    wire::{self, Outbox, Socket},
};
use crate::{
    Host,
    database::{self, CONNECT_TIMEOUT, Scheme, ServerUrl, Stream, open_stream, start_tls},
};

const SCHEMES: &[Scheme] =
    &[Scheme { name: "nats", port: 4222, tls: false }, Scheme { name: "tls", port: 4222, tls: true }];
/// Servers limit a protocol line to 4 KiB.
const SUBJECT_BYTES_MAX: usize = 1024;
const PING: &str = "PING\r\n";
const PONG: &str = "PONG\r\n";
/// The servers of a list share [`CONNECT_TIMEOUT`], but each gets at least this.
const SERVER_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Short enough for a server with `ping_interval: 1s`.
const PONG_INTERVAL: Duration = Duration::from_millis(500);
const NO_NKEYS: &str = "NKeys and credentials files are not supported; use a password or a token";
const NKEY_SEED_BYTES: usize = 58;

/// The servers of one cluster. `Display` omits the credentials.
pub(crate) struct Servers {
    /// Never empty.
    urls: Vec<ServerUrl>,
    /// The index of the server to try first.
    preferred: AtomicUsize,
}

impl Servers {
    /// Parses a comma-separated list of URLs.
    pub fn parse(list: &str) -> Result<Self, BrokerError> {
        let mut urls = Vec::new();
        let mut start = 0;
        for end in list.match_indices(',').map(|(index, _)| index).chain([list.len()]) {
            let address = list[start..end].trim();
            let is_before_host = list[end..].split("://").next().is_some_and(|rest| rest.contains('@'));
            if is_before_host && !address.contains('@') {
                // The comma is a part of the credentials.
                continue;
            }

            let url = ServerUrl::parse(address, SCHEMES, &[])?;
            if url.username.starts_with("SU") && url.username.len() == NKEY_SEED_BYTES {
                return Err(BrokerError::Invalid(format!("invalid address: {NO_NKEYS}")));
            }
            urls.push(url);
            start = end + 1;
        }
        Ok(Self { urls, preferred: AtomicUsize::new(0) })
    }

    /// Identifies the cluster in a pool.
    pub fn key(&self) -> &ServerUrl {
        &self.urls[0]
    }

    /// Tries each server once, starting with the last one that worked. If all fail, a rejection takes precedence over
    /// outages.
    pub async fn connect(&self, host: &dyn Host) -> Result<Client, BrokerError> {
        let count = self.urls.len();
        let limit = (CONNECT_TIMEOUT / count as u32).max(SERVER_TIMEOUT_MIN);
        let first = self.preferred.load(Ordering::Relaxed);
        let mut failures = Vec::new();
        let mut rejection = None;

        for offset in 0..count {
            let index = (first + offset) % count;
            let url = &self.urls[index];
            // If the caller times out during this attempt, its next call starts with another server.
            self.preferred.store(index + 1, Ordering::Relaxed);
            match timeout(limit, Client::connect(host, url)).await.unwrap_or(Err(BrokerError::Unresponsive(limit))) {
                Ok(client) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(client);
                }
                Err(error) if count == 1 => return Err(error),
                Err(error) if error.is_rejection() => rejection = Some(error),
                Err(error) => failures.push(format!("{url}: {error}")),
            }
        }
        Err(rejection.unwrap_or_else(|| BrokerError::Io(io::Error::other(failures.join("; ")))))
    }
}

impl fmt::Display for Servers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(","))
    }
}

#[derive(Deserialize)]
struct ServerInfo {
    max_payload: usize,
    #[serde(default)]
    headers: bool,
    #[serde(default)]
    tls_required: bool,
    /// Present if the server accepts NKeys.
    nonce: Option<String>,
}

pub(super) enum Operation {
    Ping,
    Pong,
    /// The payload and a CRLF follow.
    Message {
        message: Message,
        payload_bytes: usize,
        has_no_responders: bool,
    },
}

/// An authenticated connection.
pub(crate) struct Client {
    socket: Socket,
    server: ServerInfo,
}

impl database::Client for Client {
    fn is_idle(&mut self) -> bool {
        wire::is_idle(&mut self.socket)
    }
}

impl Client {
    async fn connect(host: &dyn Host, url: &ServerUrl) -> Result<Self, BrokerError> {
        let mut socket = BufReader::new(open_stream(host, &url.host, url.port, false).await?);
        let line = wire::read_line(&mut socket).await?;
        let server: ServerInfo =
            line.strip_prefix("INFO").and_then(|info| serde_json::from_str(info).ok()).ok_or(BrokerError::Protocol)?;
        if url.tls || server.tls_required {
            socket = BufReader::new(start_tls(host, &url.host, socket.into_inner()).await?);
        }

        let mut options =
            json!({"verbose": false, "name": "coracle", "headers": server.headers, "no_responders": server.headers});
        match (url.username.as_str(), url.password.as_str()) {
            ("", "") => {}
            (token, "") => options["auth_token"] = token.into(),
            (user, password) => {
                options["user"] = user.into();
                options["pass"] = password.into();
            }
        }

        let mut client = Self { socket, server };
        match client.round_trip(format!("CONNECT {options}\r\n").into(), "the connection").await {
            Err(BrokerError::Rejected { operation, reason }) if client.server.nonce.is_some() => {
                Err(BrokerError::Rejected { operation, reason: format!("{reason} ({NO_NKEYS})") })
            }
            result => result.map(|()| client),
        }
    }

    /// Returns once the server has accepted the message.
    pub async fn publish(&mut self, message: &Message) -> Result<(), BrokerError> {
        let command = self.encode(message)?;
        self.round_trip(command, "the message").await
    }

    /// Publishes a message and waits for the first reply.
    pub async fn request(&mut self, host: &dyn Host, message: Message) -> Result<Message, BrokerError> {
        let inbox = format!("_INBOX.{}", uuid::Uuid::new_v4().simple());
        let mut commands = format!("SUB {inbox} {inbox}\r\nUNSUB {inbox} 1\r\n").into_bytes();
        commands.extend(self.encode(&Message { reply_to: Some(inbox), ..message })?);
        wire::write(&mut self.socket, &commands).await?;

        match self.next("the request").await? {
            Operation::Message { has_no_responders: true, .. } => {
                Err(BrokerError::Rejected { operation: "the request", reason: "no responders".to_owned() })
            }
            Operation::Message { mut message, payload_bytes: bytes @ ..=MESSAGE_BYTES_MAX, .. } => {
                let _memory = host.reserve(bytes)?;
                message.payload = vec![0; bytes];
                self.socket.read_exact(&mut message.payload).await?;
                wire::read_line(&mut self.socket).await?;
                Ok(message)
            }
            Operation::Message { .. } => Err(BrokerError::TooLarge(MESSAGE_BYTES_MAX)),
            Operation::Ping | Operation::Pong => Err(BrokerError::Protocol),
        }
    }

    fn encode(&self, Message { topic, payload, reply_to, parent }: &Message) -> Result<Vec<u8>, BrokerError> {
        std::iter::once(topic).chain(reply_to).try_for_each(|subject| check_subject(subject))?;
        let headers =
            parent.filter(|_| self.server.headers).map(|span| format!("NATS/1.0\r\ntraceparent: {span}\r\n\r\n"));
        let total = payload.len() + headers.as_ref().map_or(0, String::len);
        let limit = self.server.max_payload.min(MESSAGE_BYTES_MAX);
        if total > limit {
            return Err(BrokerError::TooLarge(limit));
        }

        let reply_to = reply_to.as_deref().unwrap_or_default();
        let head = match headers {
            Some(headers) => format!("HPUB {topic} {reply_to} {} {total}\r\n{headers}", headers.len()),
            None => format!("PUB {topic} {reply_to} {total}\r\n"),
        };
        Ok([head.as_bytes(), payload, b"\r\n"].concat())
    }

    /// The server handles commands in order, so a `PONG` confirms those before its `PING`.
    async fn round_trip(&mut self, mut commands: Vec<u8>, operation: &'static str) -> Result<(), BrokerError> {
        commands.extend(PING.as_bytes());
        wire::write(&mut self.socket, &commands).await?;
        if let Operation::Pong = self.next(operation).await? { Ok(()) } else { Err(BrokerError::Protocol) }
    }

    async fn next(&mut self, operation: &'static str) -> Result<Operation, BrokerError> {
        loop {
            match read_operation(&mut self.socket, operation).await? {
                Operation::Ping => wire::write(&mut self.socket, PONG.as_bytes()).await?,
                other => return Ok(other),
            }
        }
    }
}

pub(super) struct Subscription {
    servers: Servers,
    subject: String,
    queue_group: String,
}

impl Subscription {
    pub fn new(address: &str, subject: &str, queue_group: &str) -> Result<Self, BrokerError> {
        check_subject(subject)?;
        if !queue_group.is_empty() {
            check_subject(queue_group)?;
        }
        Ok(Self { servers: Servers::parse(address)?, subject: subject.to_owned(), queue_group: queue_group.to_owned() })
    }

    pub async fn run(&self, inbox: &Inbox) -> Result<(), BrokerError> {
        self.run_in(&self.queue_group, inbox, &inbox.stop).await
    }

    /// Delivers messages until `stop`, as a member of `group` unless that is empty.
    pub async fn run_in(&self, group: &str, inbox: &Inbox, stop: &CancellationToken) -> Result<(), BrokerError> {
        match stop.run_until_cancelled(self.servers.connect(&*inbox.host)).await {
            Some(client) => self.consume(client?.socket, group, inbox, stop).await,
            None => Ok(()),
        }
    }

    /// Subscribes on an authenticated connection, and delivers its messages.
    pub async fn consume(
        &self,
        socket: impl Stream,
        group: &str,
        inbox: &Inbox,
        stop: &CancellationToken,
    ) -> Result<(), BrokerError> {
        let (reader, writer) = tokio::io::split(socket);
        let outbox = Outbox::default();
        outbox.send(format!("SUB {} {group} 1\r\n{PING}", self.subject));

        let total_pings = OnceLock::new();
        let unsubscribe = async {
            let heartbeats = heartbeat::send_until(stop, &outbox, PING.as_bytes()).await;
            outbox.send(format!("UNSUB 1\r\n{PING}"));
            // `SUB` and `UNSUB` each have one too.
            total_pings.get_or_init(|| heartbeats + 2);
            std::future::pending().await
        };
        let result = tokio::select! {
            result = receive(BufReader::new(ReadTimeout::new(reader)), inbox, &outbox, &total_pings) => result,
            error = outbox.write_to(writer) => Err(error),
            never = unsubscribe => never,
        };
        result.map_err(heartbeat::explain_timeout)
    }
}

impl fmt::Display for Subscription {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} on {}", self.subject, self.servers)
    }
}

/// The first `PONG` or message confirms the subscription, and the `PONG` for the last of `total_pings` its end.
async fn receive(
    mut reader: impl AsyncBufRead + Unpin,
    inbox: &Inbox,
    outbox: &Outbox,
    total_pings: &OnceLock<u64>,
) -> Result<(), BrokerError> {
    let mut operation = timeout(RESPONSE_TIMEOUT, next_after_pings(&mut reader, outbox)).await??;
    inbox.observer.subscribed();

    let mut pongs = 0;
    loop {
        if let Operation::Message { message, payload_bytes, .. } = operation {
            with_pongs(outbox, inbox.receive(&mut reader, message, payload_bytes)).await?;
            wire::read_line(&mut reader).await?;
        } else {
            pongs += 1;
            if total_pings.get() == Some(&pongs) {
                return Ok(());
            }
        }
        operation = next_after_pings(&mut reader, outbox).await?;
    }
}

/// Keeps the connection alive during `work`. The server's pings cannot be read while the inbox is full, but it accepts
/// any `PONG` as the response.
async fn with_pongs<T>(outbox: &Outbox, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        match timeout(PONG_INTERVAL, &mut work).await {
            Ok(output) => return output,
            Err(_) => outbox.send(PONG),
        }
    }
}

async fn next_after_pings(reader: &mut (impl AsyncBufRead + Unpin), outbox: &Outbox) -> Result<Operation, BrokerError> {
    loop {
        match read_operation(reader, "the subscription").await? {
            Operation::Ping => outbox.send(PONG),
            other => return Ok(other),
        }
    }
}

pub(super) async fn read_operation(
    reader: &mut (impl AsyncBufRead + Unpin),
    operation: &'static str,
) -> Result<Operation, BrokerError> {
    loop {
        let line = wire::read_line(reader).await?;
        let words: Vec<&str> = line.split([' ', '\t']).filter(|word| !word.is_empty()).collect();
        let (subject, reply_to, header_bytes, total_bytes) = match words[..] {
            ["PING"] => return Ok(Operation::Ping),
            ["PONG"] => return Ok(Operation::Pong),
            ["INFO" | "+OK", ..] => continue,
            ["-ERR", ref reason @ ..] => {
                return Err(BrokerError::Rejected { operation, reason: reason.join(" ").replace('\'', "") });
            }
            ["MSG", subject, _, ref reply_to @ .., total] => (subject, reply_to.first(), "0", total),
            ["HMSG", subject, _, ref reply_to @ .., headers, total] => (subject, reply_to.first(), headers, total),
            _ => return Err(BrokerError::Protocol),
        };

        let number = |digits: &str| digits.parse::<usize>().map_err(|_| BrokerError::Protocol);
        let payload_bytes = number(total_bytes)?.checked_sub(number(header_bytes)?).ok_or(BrokerError::Protocol)?;
        let headers = wire::read_metadata(reader, number(header_bytes)?).await?;
        let headers = String::from_utf8_lossy(&headers);
        let parent = headers.lines().filter_map(|line| line.split_once(':')).find(|(name, _)| TRACEPARENT == *name);

        let message = Message {
            topic: subject.to_owned(),
            payload: Vec::new(),
            reply_to: reply_to.map(|&subject| subject.to_owned()),
            parent: parent.and_then(|(_, value)| SpanContext::parse(value)),
        };
        return Ok(Operation::Message {
            message,
            payload_bytes,
            has_no_responders: headers.starts_with("NATS/1.0 503"),
        });
    }
}

/// Whitespace would let a guest's text become a command.
fn check_subject(subject: &str) -> Result<(), BrokerError> {
    if subject.len() > SUBJECT_BYTES_MAX {
        return Err(BrokerError::Invalid(format!("invalid subject: longer than {SUBJECT_BYTES_MAX} bytes")));
    }
    if subject.split('.').any(str::is_empty)
        || subject.contains(|character: char| character == ' ' || character.is_control())
    {
        return Err(BrokerError::Invalid(format!("invalid subject {subject:?}: it has an empty token or whitespace")));
    }
    Ok(())
}
