//! A client for MQTT 5, which falls back to 3.1.1 if the broker lacks that.

pub(super) mod packet;
mod subscription;

use tokio::{io::BufReader, time::timeout};

use self::packet::{FAILURE, PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, Version, WRONG_VERSION};
pub(super) use self::subscription::Subscription;
use super::{
    BrokerError, MESSAGE_BYTES_MAX, Message, SessionId,
    wire::{self, Socket},
};
use crate::{
    Host,
    database::{self, CONNECT_TIMEOUT, Scheme, ServerUrl, open_stream},
};

const SCHEMES: &[Scheme] = &[
    Scheme { name: "mqtt", port: 1883, tls: false },
    Scheme { name: "mqtts", port: 8883, tls: true },
    Scheme { name: "tcp", port: 1883, tls: false },
    Scheme { name: "ssl", port: 8883, tls: true },
];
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
    /// The client ID is the URL's `client_id` parameter, or else derived from `unique`.
    pub fn new(address: &str, username: &str, password: &str, unique: SessionId) -> Result<Self, BrokerError> {
        let mut url = ServerUrl::parse(address, SCHEMES, &["client_id"])?;
        for (field, value) in [(&mut url.username, username), (&mut url.password, password)] {
            if value.len() > STRING_BYTES_MAX {
                return Err(BrokerError::Invalid(format!("the username or password exceeds {STRING_BYTES_MAX} bytes")));
            } else if !value.is_empty() {
                value.clone_into(field);
            }
        }

        let client_id = url.parameter("client_id").map_or_else(|| client_id(unique), str::to_owned);
        Ok(Self { url, client_id, keep_alive_seconds: KEEP_ALIVE_SECONDS_DEFAULT, session_seconds: 0 })
    }
}

/// An accepted connection.
pub(crate) struct Client {
    socket: Socket,
    version: Version,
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
        timeout(CONNECT_TIMEOUT, connect).await?
    }

    /// Also returns the reason code.
    async fn handshake(host: &dyn Host, options: &Options, version: Version) -> Result<(Self, u8), BrokerError> {
        let url = &options.url;
        let mut socket = BufReader::new(open_stream(host, &url.host, url.port, url.tls).await?);
        wire::write(&mut socket, &version.connect(options)).await?;

        let Packet::ConnAck { code, keep_alive } = version.read(&mut socket).await? else {
            return Err(BrokerError::Protocol);
        };
        Ok((Self { socket, version, keep_alive_seconds: keep_alive.unwrap_or(options.keep_alive_seconds) }, code))
    }

    /// Returns once the broker has acknowledged the message or, with QoS 0, once it is written.
    pub async fn publish(&mut self, message: &Message, qos: u8) -> Result<(), BrokerError> {
        if !is_valid_string(&message.topic) || message.topic.contains(['+', '#']) {
            return Err(BrokerError::Invalid(format!("a topic has 1 to {STRING_BYTES_MAX} bytes and no wildcard")));
        }
        if message.payload.len() > MESSAGE_BYTES_MAX {
            return Err(BrokerError::TooLarge(MESSAGE_BYTES_MAX));
        }

        wire::write(&mut self.socket, &self.version.publish(message, qos)).await?;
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

/// Every broker accepts 23 letters and digits.
fn client_id(unique: SessionId) -> String {
    format!("coracle{}", hex::encode(unique))
}

fn is_valid_string(text: &str) -> bool {
    (1..=STRING_BYTES_MAX).contains(&text.len()) && !text.contains('\0')
}
