//! A client for MQTT 5, which falls back to 3.1.1 if the broker lacks that.

mod connection;
mod drain;
mod filter;
mod ledger;
mod offline;
pub(super) mod packet;
mod publisher;
mod recovery;
mod subscription;
#[cfg(test)]
mod tests;
mod transport;
mod uplink;

use std::time::Duration;

use tokio::{io::BufReader, time::timeout};

use self::packet::{Accepted, FAILURE, PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, Version, WRONG_VERSION};
pub(crate) use self::publisher::{Publisher, Publishers};
pub(super) use self::{
    ledger::Ticket,
    subscription::{Subscription, Triggers},
};
use super::{
    BrokerError, MESSAGE_BYTES_MAX, Message,
    wire::{self, Socket},
};
use crate::{
    Host,
    database::{self, CONNECT_TIMEOUT, ServerUrl},
};

/// The query parameters of an address. Apart from `alpn`, they are those of Spin's client.
const PARAMETERS: &[&str] = &["alpn", "clean_session", "client_id", "keep_alive_secs"];
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);
/// A client without a session has one message in flight, so all have the same ID.
const PUBLISH_ID: u16 = 1;
const KEEP_ALIVE_SECONDS_DEFAULT: u16 = 30;
const STRING_BYTES_MAX: usize = u16::MAX as usize;

/// The content of a `CONNECT`.
#[derive(Clone)]
pub(crate) struct Options {
    pub url: ServerUrl,
    client_id: String,
    pub keep_alive_seconds: u16,
    /// How long the broker queues messages after a disconnect. With 0, the session is clean.
    session_seconds: u32,
}

impl Options {
    /// The client ID is the URL's `client_id` parameter. Without one, the caller sets it.
    pub fn new(address: &str, username: &str, password: &str) -> Result<Self, BrokerError> {
        let mut url = ServerUrl::parse(address, transport::SCHEMES, PARAMETERS)?;
        for (field, value) in [(&mut url.username, username), (&mut url.password, password)] {
            if value.len() > STRING_BYTES_MAX {
                return Err(BrokerError::Invalid(format!("the username or password exceeds {STRING_BYTES_MAX} bytes")));
            } else if !value.is_empty() {
                value.clone_into(field);
            }
        }

        if let Some(value) = url.parameter("clean_session").filter(|value| !matches!(*value, "true" | "false")) {
            return Err(BrokerError::setting("clean_session", value, "expected true or false"));
        }
        let keep_alive = url.parameter("keep_alive_secs").map(|value| parse_seconds("keep_alive_secs", value));
        let keep_alive_seconds = keep_alive.transpose()?.unwrap_or(KEEP_ALIVE_SECONDS_DEFAULT);
        let client_id = url.parameter("client_id").unwrap_or_default().to_owned();
        Ok(Self { url, client_id, keep_alive_seconds, session_seconds: 0 })
    }

    /// Returns the client ID that the user has set.
    fn fixed_id(&self) -> Option<&str> {
        self.url.parameter("client_id").filter(|id| !id.is_empty())
    }

    /// Whether a connection with `other` would evict one with these options.
    fn is_same_client(&self, other: &Self) -> bool {
        self.fixed_id().is_some()
            && self.fixed_id() == other.fixed_id()
            && (&self.url.host, self.url.port) == (&other.url.host, other.url.port)
    }

    fn has_same_credentials(&self, other: &Self) -> bool {
        self.url.tls == other.url.tls
            && self.url.username == other.url.username
            && self.url.password == other.url.password
    }
}

/// An accepted connection.
pub(crate) struct Client {
    socket: Socket,
    version: Version,
    accepted: Accepted,
    keep_alive_seconds: u16,
}

impl database::Client for Client {
    fn is_idle(&mut self) -> bool {
        wire::is_idle(&mut self.socket)
    }
}

impl Client {
    pub async fn connect(host: &dyn Host, options: &Options) -> Result<Self, BrokerError> {
        let connect = async {
            let (client, code) = match Self::handshake(host, options, Version::V5).await {
                Ok((client, code)) if !WRONG_VERSION.contains(&code) => (client, code),
                // Some brokers close the connection instead of rejecting the version.
                Ok(_) | Err(BrokerError::Closed) => Self::handshake(host, options, Version::V311).await?,
                Err(error) => return Err(error),
            };
            if code == 0 { Ok(client) } else { Err(packet::rejected("the connection", code)) }
        };
        timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| BrokerError::Unresponsive(CONNECT_TIMEOUT))?
    }

    /// Also returns the reason code.
    async fn handshake(host: &dyn Host, options: &Options, version: Version) -> Result<(Self, u8), BrokerError> {
        let mut socket = BufReader::new(transport::open(host, &options.url).await?);
        wire::write(&mut socket, &version.connect(options)).await?;

        let Packet::ConnAck { code, accepted } = version.read(&mut socket).await? else {
            return Err(BrokerError::Protocol);
        };
        let keep_alive_seconds = accepted.keep_alive_seconds.unwrap_or(options.keep_alive_seconds);
        Ok((Self { socket, version, accepted, keep_alive_seconds }, code))
    }

    /// Returns once the broker has acknowledged the message or, with QoS 0, once it is written.
    async fn publish(&mut self, message: &Message, qos: u8) -> Result<(), BrokerError> {
        let packet = self.version.publish(PUBLISH_ID, message, qos);
        self.accepted.check_publication(&packet, qos)?;
        wire::write(&mut self.socket, &packet).await?;
        if qos == 1 {
            self.read_ack(PUBACK).await?;
        } else if qos == 2 {
            let id = self.read_ack(PUBREC).await?;
            wire::write(&mut self.socket, &packet::ack(PUBREL, id)).await?;
            self.read_ack(PUBCOMP).await?;
        }
        Ok(())
    }

    async fn read_ack(&mut self, expected: u8) -> Result<u16, BrokerError> {
        match self.version.read(&mut self.socket).await? {
            Packet::Ack { code: code @ FAILURE.., .. } => Err(packet::rejected("the message", code)),
            Packet::Ack { kind, id, .. } if kind == expected => Ok(id),
            _ => Err(BrokerError::Protocol),
        }
    }
}

fn parse_seconds(key: &str, value: &str) -> Result<u16, BrokerError> {
    value.parse().map_err(|_| BrokerError::setting(key, value, "expected up to 65535 seconds"))
}

fn check_message(message: &Message) -> Result<(), BrokerError> {
    if !is_valid_string(&message.topic) || message.topic.contains(['+', '#']) {
        return Err(BrokerError::Invalid(format!("a topic has 1 to {STRING_BYTES_MAX} bytes and no wildcard")));
    }
    if message.payload.len() > MESSAGE_BYTES_MAX { Err(BrokerError::TooLarge(MESSAGE_BYTES_MAX)) } else { Ok(()) }
}

fn is_valid_string(text: &str) -> bool {
    (1..=STRING_BYTES_MAX).contains(&text.len()) && !text.contains('\0')
}
