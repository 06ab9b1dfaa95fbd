//! The packets that an MQTT 3.1.1 or 5 client sends and receives.
//!
//! [`Version::read`] returns a `PUBLISH` before its payload, so that the inbox can wait for capacity, charge the Pod's memory, or
//! skip a message that is too large. The codecs of `rumqttc` 0.25, its fork `rumqttc-v4-next` 0.34 and `mqtt-proto` 0.4 return a
//! `PUBLISH` only with its whole payload, which can have 256 MiB. The first two have a size limit, but it fails the connection
//! before the packet ID is known, so a persistent session would receive the same message again after every reconnect.

use bytes::{Buf, BufMut};
use futures::FutureExt;
use telemetry::{SpanContext, TRACEPARENT};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::Options;
use crate::broker::{BrokerError, Message, inbox::WINDOW, wire};

// The first byte of each packet, with its fixed flags.
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
pub const PUBACK: u8 = 0x40;
pub const PUBREC: u8 = 0x50;
pub const PUBREL: u8 = 0x62;
pub const PUBCOMP: u8 = 0x70;
const SUBSCRIBE: u8 = 0x82;
pub const SUBACK: u8 = 0x90;
const UNSUBSCRIBE: u8 = 0xa2;
const UNSUBACK: u8 = 0xb0;
const PINGRESP: u8 = 0xd0;
const DISCONNECT: u8 = 0xe0;
pub const PINGREQ: [u8; 2] = [0xc0, 0];

const FLAG_SESSION_PRESENT: u8 = 0x01;
const FLAG_DUPLICATE: u8 = 0x08;
const FLAG_CLEAN_START: u8 = 0x02;
const FLAG_PASSWORD: u8 = 0x40;
const FLAG_USERNAME: u8 = 0x80;
/// Retained messages are sent for a new subscription, and not when a session resumes. With QoS 0, which has no queue, they always are.
const RETAIN_IF_NEW: u8 = 0x10;

const SUBSCRIPTION_IDENTIFIER: u8 = 0x0b;
const SESSION_EXPIRY: u8 = 0x11;
const SERVER_KEEP_ALIVE: u8 = 0x13;
const RECEIVE_MAXIMUM: u8 = 0x21;
const MAXIMUM_QOS: u8 = 0x24;
const USER_PROPERTY: u8 = 0x26;
const MAXIMUM_PACKET_SIZE: u8 = 0x27;
const SUBSCRIPTION_IDENTIFIERS_AVAILABLE: u8 = 0x29;

/// The lowest reason code that is a failure, apart from those in a 3.1.1 `CONNACK`.
pub const FAILURE: u8 = 0x80;
/// The reason codes for an unsupported protocol version.
pub const WRONG_VERSION: [u8; 2] = [0x01, 0x84];

/// The reason codes for a broker that is starting, stopping or overloaded.
const UNAVAILABLE: [u8; 4] = [0x03, 0x88, 0x89, 0x8b];
const SESSION_TAKEN_OVER: u8 = 0x8e;

/// The values are the protocol levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    V311 = 4,
    V5 = 5,
}

#[derive(Debug)]
pub enum Packet {
    ConnAck {
        code: u8,
        accepted: Accepted,
    },
    /// The payload follows.
    Publish {
        header: Header,
        message: Message,
        /// Those of the subscriptions that the message matches.
        identifiers: Vec<usize>,
        payload_bytes: usize,
    },
    /// Any packet that consists of an ID and a reason code.
    Ack {
        kind: u8,
        id: u16,
        code: u8,
    },
    PingResp,
}

/// The terms of a `CONNACK`. `None` means that the broker has accepted the client's value.
#[derive(Debug, Clone, Copy, Default)]
pub struct Accepted {
    /// Whether the broker had a session for the client ID.
    pub is_resumed: bool,
    pub keep_alive_seconds: Option<u16>,
    pub session_seconds: Option<u32>,
    pub has_subscription_identifiers: bool,
    pub qos_max: Option<u8>,
    pub packet_bytes_max: Option<u32>,
}

impl Accepted {
    /// Fails if the broker would close the connection because of this `PUBLISH` (MQTT-3.2.2-11 and -15).
    pub fn check_publication(&self, packet: &[u8], qos: u8) -> Result<(), BrokerError> {
        let reason = match (self.qos_max, self.packet_bytes_max) {
            (Some(max), _) if qos > max => format!("it supports at most QoS {max}"),
            (_, Some(max)) if packet.len() > max as usize => format!("its packets are limited to {max} bytes"),
            _ => return Ok(()),
        };
        Err(BrokerError::Rejected { operation: "the message", reason })
    }
}

/// The parts of a `PUBLISH` that concern its delivery.
#[derive(Debug, Clone, Copy)]
pub struct Header {
    pub id: u16,
    pub qos: u8,
    /// The `DUP` flag.
    pub is_repeated: bool,
}

#[derive(Default)]
struct Properties {
    keep_alive: Option<u16>,
    session_seconds: Option<u32>,
    lacks_identifiers: bool,
    qos_max: Option<u8>,
    packet_bytes_max: Option<u32>,
    identifiers: Vec<usize>,
    parent: Option<SpanContext>,
}

impl Version {
    pub fn connect(self, options: &Options) -> Vec<u8> {
        let Options { url, client_id, keep_alive_seconds, session_seconds } = options;
        let has_password = !url.password.is_empty();
        let has_username = has_password || !url.username.is_empty();
        let flag = |is_set, flag| if is_set { flag } else { 0 };

        let mut body = Vec::new();
        put_string(&mut body, "MQTT");
        body.put_u8(self as u8);
        body.put_u8(
            flag(*session_seconds == 0, FLAG_CLEAN_START)
                | flag(has_username, FLAG_USERNAME)
                | flag(has_password, FLAG_PASSWORD),
        );
        body.put_u16(*keep_alive_seconds);
        let properties =
            [&[SESSION_EXPIRY][..], &session_seconds.to_be_bytes(), &[RECEIVE_MAXIMUM], &WINDOW.to_be_bytes()];
        self.put_properties(&mut body, &properties.concat());

        put_string(&mut body, client_id);
        if has_username {
            put_string(&mut body, &url.username);
        }
        if has_password {
            put_string(&mut body, &url.password);
        }
        frame(CONNECT, &body)
    }

    pub fn subscribe(self, id: u16, filter: &str, qos: u8, identifier: Option<usize>) -> Vec<u8> {
        let mut properties = Vec::new();
        if let Some(identifier) = identifier {
            properties.put_u8(SUBSCRIPTION_IDENTIFIER);
            put_varint(&mut properties, identifier);
        }

        let mut body = id.to_be_bytes().to_vec();
        self.put_properties(&mut body, &properties);
        put_string(&mut body, filter);
        body.put_u8(if self == Self::V5 && qos > 0 { qos | RETAIN_IF_NEW } else { qos });
        frame(SUBSCRIBE, &body)
    }

    pub fn unsubscribe(self, id: u16, filter: &str) -> Vec<u8> {
        let mut body = id.to_be_bytes().to_vec();
        self.put_properties(&mut body, &[]);
        put_string(&mut body, filter);
        frame(UNSUBSCRIBE, &body)
    }

    pub fn publish(self, id: u16, message: &Message, qos: u8) -> Vec<u8> {
        let mut properties = Vec::new();
        if let Some(span) = message.parent {
            properties.put_u8(USER_PROPERTY);
            put_string(&mut properties, TRACEPARENT.as_str());
            put_string(&mut properties, &span.to_string());
        }

        let mut body = Vec::new();
        put_string(&mut body, &message.topic);
        if qos > 0 {
            body.put_u16(id);
        }
        self.put_properties(&mut body, &properties);
        body.extend(&message.payload);
        frame(PUBLISH | qos << 1, &body)
    }

    /// Version 3.1.1 cannot end a session this way.
    pub fn disconnect(self, ends_session: bool) -> Vec<u8> {
        let mut body = Vec::new();
        if ends_session && self == Self::V5 {
            body.put_u8(0);
            self.put_properties(&mut body, &[SESSION_EXPIRY, 0, 0, 0, 0]);
        }
        frame(DISCONNECT, &body)
    }

    fn put_properties(self, body: &mut Vec<u8>, properties: &[u8]) {
        if self == Self::V5 {
            put_varint(body, properties.len());
            body.extend(properties);
        }
    }

    /// Reads a packet, up to its payload. A `DISCONNECT` is an error.
    pub async fn read(self, reader: &mut (impl AsyncRead + Unpin)) -> Result<Packet, BrokerError> {
        let kind = reader.read_u8().await?;
        let length = read_varint(reader).await?;
        let body = &mut reader.take(length as u64);
        if kind & 0xf0 == PUBLISH {
            let qos = kind >> 1 & 0b11;
            let topic_bytes = body.read_u16().await?;
            let topic = String::from_utf8_lossy(&wire::read_header(body, topic_bytes.into()).await?).into_owned();
            let id = if qos > 0 { body.read_u16().await? } else { 0 };
            let Properties { parent, identifiers, .. } = self.read_properties(body).await?;
            let header = Header { id, qos, is_repeated: kind & FLAG_DUPLICATE != 0 };
            let message = Message { topic, parent, ..Message::default() };
            return Ok(Packet::Publish { header, message, identifiers, payload_bytes: body.limit() as usize });
        }

        match (kind, wire::read_header(body, length).await?.as_slice()) {
            (CONNACK, &[flags, code, ref rest @ ..]) => {
                // A broker that lacks version 5 responds without properties.
                let properties =
                    if rest.is_empty() { Properties::default() } else { self.read_properties(&mut &*rest).await? };
                let accepted = Accepted {
                    is_resumed: flags & FLAG_SESSION_PRESENT != 0,
                    keep_alive_seconds: properties.keep_alive,
                    session_seconds: properties.session_seconds,
                    has_subscription_identifiers: self == Self::V5 && !properties.lacks_identifiers,
                    qos_max: properties.qos_max,
                    packet_bytes_max: properties.packet_bytes_max,
                };
                Ok(Packet::ConnAck { code, accepted })
            }
            (PUBACK | PUBREC | PUBREL | PUBCOMP | SUBACK | UNSUBACK, &[high, low, ref rest @ ..]) => {
                // Only in these two do the properties precede the code.
                let code = if matches!(kind, SUBACK | UNSUBACK) { rest.last() } else { rest.first() };
                Ok(Packet::Ack { kind, id: u16::from_be_bytes([high, low]), code: code.copied().unwrap_or(0) })
            }
            (PINGRESP, _) => Ok(Packet::PingResp),
            (DISCONNECT, &[code @ FAILURE..=u8::MAX, ..]) => Err(rejected("the session", code)),
            (DISCONNECT, _) => Err(BrokerError::Closed),
            _ => Err(BrokerError::Protocol),
        }
    }

    async fn read_properties(self, reader: &mut (impl AsyncRead + Unpin)) -> Result<Properties, BrokerError> {
        let mut properties = Properties::default();
        if self == Self::V5 {
            let length = read_varint(reader).await?;
            let encoded = wire::read_metadata(reader, length).await?;
            let mut rest = encoded.as_slice();
            while properties.parse_next(&mut rest).is_some() {}
        }
        Ok(properties)
    }
}

impl Properties {
    /// Returns `None` at the end, and at a malformed property. The others are skipped by their type (MQTT 5, 2.2.2.2).
    fn parse_next(&mut self, rest: &mut &[u8]) -> Option<()> {
        let skipped = match rest.try_get_u8().ok()? {
            SERVER_KEEP_ALIVE => {
                self.keep_alive = Some(rest.try_get_u16().ok()?);
                0
            }
            SESSION_EXPIRY => {
                self.session_seconds = Some(rest.try_get_u32().ok()?);
                0
            }
            SUBSCRIPTION_IDENTIFIERS_AVAILABLE => {
                self.lacks_identifiers = rest.try_get_u8().ok()? == 0;
                0
            }
            MAXIMUM_QOS => {
                self.qos_max = Some(rest.try_get_u8().ok()?);
                0
            }
            MAXIMUM_PACKET_SIZE => {
                self.packet_bytes_max = Some(rest.try_get_u32().ok()?);
                0
            }
            SUBSCRIPTION_IDENTIFIER => {
                self.identifiers.push(read_varint(rest).now_or_never()?.ok()?);
                0
            }
            USER_PROPERTY => {
                let name = take_string(rest)?;
                let value = take_string(rest)?;
                if TRACEPARENT == name {
                    self.parent = SpanContext::parse(value);
                }
                0
            }
            0x01 | 0x25 | 0x28 | 0x2a => 1,
            0x21..=0x23 => 2,
            0x02 => 4,
            0x03 | 0x08 | 0x09 | 0x12 | 0x15 | 0x16 | 0x1a | 0x1c | 0x1f => rest.try_get_u16().ok()?.into(),
            _ => return None,
        };
        rest.split_off(..skipped).map(drop)
    }
}

pub fn ack(kind: u8, id: u16) -> Vec<u8> {
    frame(kind, &id.to_be_bytes())
}

pub fn rejected(operation: &'static str, code: u8) -> BrokerError {
    let reason = match code {
        SESSION_TAKEN_OVER => return BrokerError::TakenOver,
        _ if UNAVAILABLE.contains(&code) => return BrokerError::Unavailable,
        0x01 | 0x84 => "unsupported protocol version",
        0x02 | 0x85 => "invalid client ID",
        0x04 | 0x86 => "wrong username or password",
        0x05 | 0x87 => "not authorized",
        0x8f | 0x90 => "invalid topic",
        0x95 => "packet too large",
        0x96 | 0x97 => "quota exceeded",
        0x9b => "unsupported QoS",
        0x9e => "shared subscriptions are not supported",
        _ => &format!("reason code {code:#04x}"),
    };
    BrokerError::Rejected { operation, reason: reason.to_owned() }
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut packet = vec![kind];
    put_varint(&mut packet, body.len());
    packet.extend(body);
    packet
}

/// The caller has checked the length.
fn put_string(buffer: &mut Vec<u8>, text: &str) {
    buffer.put_u16(text.len() as u16);
    buffer.extend(text.as_bytes());
}

fn take_string<'a>(rest: &mut &'a [u8]) -> Option<&'a str> {
    let length = rest.try_get_u16().ok()?;
    str::from_utf8(rest.split_off(..length.into())?).ok()
}

fn put_varint(buffer: &mut Vec<u8>, mut value: usize) {
    while value > 0x7f {
        buffer.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    buffer.put_u8(value as u8);
}

async fn read_varint(reader: &mut (impl AsyncRead + Unpin)) -> Result<usize, BrokerError> {
    let mut value = 0;
    for shift in [0, 7, 14, 21] {
        let byte = reader.read_u8().await?;
        value |= usize::from(byte & 0x7f) << shift;
        if byte <= 0x7f {
            return Ok(value);
        }
    }
    Err(BrokerError::Protocol)
}
