//! A subscription to a Redis Pub/Sub channel, in RESP2. Delivery is at most once, and to every subscriber.

use std::fmt;

use tokio::{
    io::{AsyncBufRead, BufReader},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{
    BrokerError, Inbox, Message,
    heartbeat::{self, ReadTimeout},
    wire::{self, Outbox},
};
use crate::{
    database::{CONNECT_TIMEOUT, Stream, open_stream},
    redis_client::RedisAddress,
};

pub(super) struct Subscription {
    address: RedisAddress,
    channel: String,
}

pub(super) enum Push {
    Subscribed,
    Unsubscribed,
    /// A payload of this many bytes and a CRLF follow.
    Message(usize),
}

impl Subscription {
    pub fn new(address: &str, channel: &str) -> Result<Self, BrokerError> {
        let address = RedisAddress::parse(address).map_err(|error| BrokerError::Invalid(error.to_string()))?;
        Ok(Self { address, channel: channel.to_owned() })
    }

    pub async fn run(&self, inbox: &Inbox) -> Result<(), BrokerError> {
        let Some(socket) = self.subscribe(inbox).await? else { return Ok(()) };
        self.consume(socket, inbox, &inbox.stop).await
    }

    /// Returns a subscribed connection, or `None` if the inbox is stopped first.
    pub async fn subscribe(&self, inbox: &Inbox) -> Result<Option<wire::Socket>, BrokerError> {
        let socket = inbox.stop.run_until_cancelled(timeout(CONNECT_TIMEOUT, self.connect(inbox))).await;
        socket.transpose().map_err(|_| BrokerError::Unresponsive(CONNECT_TIMEOUT))?.transpose()
    }

    /// Delivers the messages of a subscribed connection that were published before `stop`.
    pub async fn consume(
        &self,
        socket: impl Stream,
        inbox: &Inbox,
        stop: &CancellationToken,
    ) -> Result<(), BrokerError> {
        let (reader, writer) = tokio::io::split(socket);
        let outbox = Outbox::default();
        inbox.observer.subscribed();

        let unsubscribe = async {
            // Subscribing again changes nothing. Unlike `PING`, it needs no further permission in an ACL.
            heartbeat::send_until(stop, &outbox, &self.subscribe_command()).await;
            outbox.send(redis::cmd("UNSUBSCRIBE").get_packed_command());
            std::future::pending().await
        };
        let result = tokio::select! {
            result = self.receive(BufReader::new(ReadTimeout::new(reader)), inbox, stop) => result,
            error = outbox.write_to(writer) => Err(error),
            never = unsubscribe => never,
        };
        result.map_err(heartbeat::explain_timeout)
    }

    async fn receive(
        &self,
        mut reader: impl AsyncBufRead + Unpin,
        inbox: &Inbox,
        stop: &CancellationToken,
    ) -> Result<(), BrokerError> {
        loop {
            match read_push(&mut reader).await? {
                Push::Subscribed => {}
                Push::Unsubscribed if stop.is_cancelled() => return Ok(()),
                Push::Unsubscribed => return Err(BrokerError::Protocol),
                Push::Message(payload_bytes) => {
                    let message = Message { topic: self.channel.clone(), ..Message::default() };
                    inbox.receive(&mut reader, message, payload_bytes).await?;
                    wire::read_line(&mut reader).await?;
                }
            }
        }
    }

    async fn connect(&self, inbox: &Inbox) -> Result<wire::Socket, BrokerError> {
        let RedisAddress { host, port, tls, .. } = &self.address;
        let mut socket = BufReader::new(open_stream(&*inbox.host, host, *port, *tls).await?);
        if let Some(auth) = self.address.auth_command() {
            wire::write(&mut socket, &auth.get_packed_command()).await?;
            read_reply(&mut socket, "the credentials").await?;
        }

        wire::write(&mut socket, &self.subscribe_command()).await?;
        if let Push::Subscribed = read_push(&mut socket).await? { Ok(socket) } else { Err(BrokerError::Protocol) }
    }

    fn subscribe_command(&self) -> Vec<u8> {
        redis::cmd("SUBSCRIBE").arg(&self.channel).get_packed_command()
    }
}

impl fmt::Display for Subscription {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} on {}://{}", self.channel, self.address.scheme(), self.address)
    }
}

async fn read_reply(reader: &mut (impl AsyncBufRead + Unpin), operation: &'static str) -> Result<String, BrokerError> {
    let line = wire::read_line(reader).await?;
    match line.strip_prefix('-') {
        Some(reason) => Err(BrokerError::Rejected { operation, reason: reason.to_owned() }),
        None => Ok(line),
    }
}

/// Reads an array of a kind, a channel, and a count or the length of a payload.
pub(super) async fn read_push(reader: &mut (impl AsyncBufRead + Unpin)) -> Result<Push, BrokerError> {
    if read_reply(reader, "the subscription").await? != "*3" {
        return Err(BrokerError::Protocol);
    }
    let kind = read_bulk(reader).await?;
    read_bulk(reader).await?;

    let last = wire::read_line(reader).await?;
    match kind.as_slice() {
        b"subscribe" => Ok(Push::Subscribed),
        b"unsubscribe" => Ok(Push::Unsubscribed),
        b"message" => bulk_length(&last).map(Push::Message),
        _ => Err(BrokerError::Protocol),
    }
}

async fn read_bulk(reader: &mut (impl AsyncBufRead + Unpin)) -> Result<Vec<u8>, BrokerError> {
    let length = bulk_length(&wire::read_line(reader).await?)?;
    let content = wire::read_header(reader, length).await?;
    wire::read_line(reader).await?;
    Ok(content)
}

fn bulk_length(line: &str) -> Result<usize, BrokerError> {
    line.strip_prefix('$').and_then(|digits| digits.parse().ok()).ok_or(BrokerError::Protocol)
}
