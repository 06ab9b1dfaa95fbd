//! A subscription to a Redis Pub/Sub channel, in RESP2. Delivery is at most once, and to every subscriber.

use tokio::{
    io::{AsyncBufRead, BufReader},
    time::timeout,
};

use super::{BrokerError, Inbox, Message, wire};
use crate::{
    database::{CONNECT_TIMEOUT, open_stream},
    redis_client::RedisAddress,
};

pub(super) struct Subscription {
    pub address: RedisAddress,
    pub channel: String,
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
        let Some(socket) = inbox.stop.run_until_cancelled(timeout(CONNECT_TIMEOUT, self.connect(inbox))).await else {
            return Ok(());
        };
        let (reader, mut writer) = tokio::io::split(socket??);
        let mut reader = BufReader::new(reader);
        inbox.observer.subscribed();

        let receive = async {
            while let Push::Message(bytes) = read_push(&mut reader).await? {
                inbox
                    .receive(&mut reader, Message { topic: self.channel.clone(), ..Message::default() }, bytes, None)
                    .await?;
                wire::read_line(&mut reader).await?;
            }
            if inbox.stop.is_cancelled() { Ok(()) } else { Err(BrokerError::Protocol) }
        };
        let unsubscribe = async {
            inbox.stop.cancelled().await;
            wire::write(&mut writer, &redis::cmd("UNSUBSCRIBE").get_packed_command()).await
        };
        tokio::try_join!(receive, unsubscribe).map(drop)
    }

    async fn connect(&self, inbox: &Inbox) -> Result<wire::Socket, BrokerError> {
        let RedisAddress { host, port, tls, .. } = &self.address;
        let mut socket = BufReader::new(open_stream(&*inbox.host, host, *port, *tls).await?);
        if let Some(auth) = self.address.auth_command() {
            wire::write(&mut socket, &auth.get_packed_command()).await?;
            read_reply(&mut socket, "the credentials").await?;
        }

        wire::write(&mut socket, &redis::cmd("SUBSCRIBE").arg(&self.channel).get_packed_command()).await?;
        if let Push::Subscribed = read_push(&mut socket).await? { Ok(socket) } else { Err(BrokerError::Protocol) }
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
