//! The events of WebSocket over HTTP. Each is `NAME\r\n`, or `NAME HEX_LENGTH\r\nCONTENT\r\n`.

use bytes::{Buf, Bytes};

use crate::Error;

/// The media type of a body with events.
pub const CONTENT_TYPE: &str = "application/websocket-events";
const LINE_END: &[u8] = b"\r\n";
/// The limit of RFC 6455 on the payload of a control frame.
const CONTROL_BYTES_MAX: usize = 125;

/// Something that happens on a WebSocket, in either direction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The handshake, or its acceptance.
    Open,
    /// A frame.
    Message(Message),
    /// A close frame.
    Close(Close),
    /// The end of the connection without a close frame.
    Disconnect,
}

/// The content of a frame that is valid for its kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    kind: Kind,
    content: Bytes,
}

/// The opcode of a [`Message`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// UTF-8.
    Text,
    /// Any bytes.
    Binary,
    /// A control frame that requests a pong.
    Ping,
    /// A control frame without a reply.
    Pong,
}

impl Message {
    /// # Errors
    /// Fails if a client would reject the frame.
    pub fn new(kind: Kind, content: Bytes) -> Result<Self, Error> {
        match kind {
            Kind::Text if str::from_utf8(&content).is_err() => Err(Error::Invalid("UTF-8 in a text message")),
            Kind::Ping | Kind::Pong if content.len() > CONTROL_BYTES_MAX => Err(Error::Invalid("length of a ping")),
            _ => Ok(Self { kind, content }),
        }
    }

    /// Returns the opcode.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the payload.
    pub fn content(&self) -> &Bytes {
        &self.content
    }
}

/// The payload of a close frame.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Close {
    /// GRIP's libraries send 0 for none.
    pub code: Option<u16>,
    /// It is sent only with a code.
    pub reason: String,
}

impl Close {
    /// Creates a payload, and truncates `reason` to what fits into the frame.
    pub fn new(code: Option<u16>, reason: &str) -> Self {
        let length = reason.floor_char_boundary(CONTROL_BYTES_MAX - size_of::<u16>());
        let code = code.filter(|code| *code != 0);
        Self { code, reason: code.map(|_| reason[..length].to_owned()).unwrap_or_default() }
    }

    fn decode(content: &[u8]) -> Result<Self, Error> {
        match content.split_first_chunk() {
            Some((code, reason)) => {
                let reason = str::from_utf8(reason).map_err(|_| Error::Invalid("UTF-8 in a CLOSE event"))?;
                Ok(Self::new(Some(u16::from_be_bytes(*code)), reason))
            }
            None if content.is_empty() => Ok(Self::default()),
            None => Err(Error::Invalid("code in a CLOSE event")),
        }
    }
}

impl Event {
    /// Returns a body with this event alone.
    pub fn encode(&self) -> Bytes {
        let with_content = |name: &str, parts: &[&[u8]]| {
            let length: usize = parts.iter().map(|part| part.len()).sum();
            let line = format!("{name} {length:x}\r\n");
            Bytes::from([&[line.as_bytes()], parts, &[LINE_END]].concat().concat())
        };

        match self {
            Self::Open => Bytes::from_static(b"OPEN\r\n"),
            Self::Message(Message { kind: Kind::Text, content }) => with_content("TEXT", &[content]),
            Self::Message(Message { kind: Kind::Binary, content }) => with_content("BINARY", &[content]),
            Self::Message(Message { kind: Kind::Ping, content }) => with_content("PING", &[content]),
            Self::Message(Message { kind: Kind::Pong, content }) => with_content("PONG", &[content]),
            Self::Close(Close { code: Some(code), reason }) => {
                with_content("CLOSE", &[&code.to_be_bytes(), reason.as_bytes()])
            }
            Self::Close(_) => Bytes::from_static(b"CLOSE\r\n"),
            Self::Disconnect => Bytes::from_static(b"DISCONNECT\r\n"),
        }
    }

    /// Removes the first event from `body`. Returns `None` if that is empty.
    ///
    /// # Errors
    /// Fails if the event is unknown, incomplete or invalid.
    pub fn decode(body: &mut Bytes) -> Result<Option<Self>, Error> {
        if body.is_empty() {
            return Ok(None);
        }

        let length = body.windows(LINE_END.len()).position(|window| window == LINE_END);
        let line = length.and_then(|length| take_line(body, length)).ok_or(Error::Invalid("end of an event"))?;
        let line = str::from_utf8(&line).map_err(|_| Error::Invalid("name of an event"))?;
        let (name, content) = match line.split_once(' ') {
            Some((name, length)) => {
                let content = usize::from_str_radix(length, 16).ok().and_then(|length| take_line(body, length));
                (name, content.ok_or(Error::Invalid("length of an event, which must count bytes in hexadecimal"))?)
            }
            None => (line, Bytes::new()),
        };

        Ok(Some(match name {
            "OPEN" => Self::Open,
            "TEXT" => Self::Message(Message::new(Kind::Text, content)?),
            "BINARY" => Self::Message(Message::new(Kind::Binary, content)?),
            "PING" => Self::Message(Message::new(Kind::Ping, content)?),
            "PONG" => Self::Message(Message::new(Kind::Pong, content)?),
            "CLOSE" => Self::Close(Close::decode(&content)?),
            "DISCONNECT" => Self::Disconnect,
            _ => return Err(Error::Invalid("name of an event")),
        }))
    }
}

/// Removes `length` bytes and the line end that must follow them.
fn take_line(body: &mut Bytes, length: usize) -> Option<Bytes> {
    if !body.get(length..)?.starts_with(LINE_END) {
        return None;
    }

    let line = body.split_to(length);
    body.advance(LINE_END.len());
    Some(line)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode_all(body: &[u8]) -> Result<Vec<Event>, Error> {
        let mut body = Bytes::copy_from_slice(body);
        std::iter::from_fn(|| Event::decode(&mut body).transpose()).collect()
    }

    fn message(kind: Kind, content: impl Into<Bytes>) -> Event {
        Event::Message(Message::new(kind, content.into()).expect("valid content"))
    }

    #[test]
    fn length_is_hexadecimal_and_optional() {
        let events =
            decode_all(b"OPEN\r\nTEXT 1C\r\nhere is another nice message\r\nPING\r\nCLOSE 2\r\n\0\0\r\n").unwrap();

        let text = message(Kind::Text, "here is another nice message");
        assert_eq!(events, [Event::Open, text, message(Kind::Ping, ""), Event::Close(Close::default())]);
    }

    #[test]
    fn malformed_events_are_rejected() {
        let long_ping = format!("PING 7e\r\n{}\r\n", "x".repeat(126));
        for body in [
            &b"OPEN"[..],
            b"open\r\n",
            b"TEXT 3\r\nhello\r\n",
            b"TEXT 5\r\nhello",
            b"TEXT ffffffffffffffff\r\n\r\n",
            b"TEXT -1\r\n\r\n",
            b"TEXT 1\r\n\xff\r\n",
            b"CLOSE 1\r\nx\r\n",
            long_ping.as_bytes(),
        ] {
            assert!(decode_all(body).is_err(), "{}", body.escape_ascii());
        }
    }

    #[test]
    fn long_reason_is_truncated_between_characters() {
        assert_eq!(Close::new(Some(1000), &"é".repeat(100)).reason, "é".repeat(61));
    }

    proptest! {
        #[test]
        fn content_never_becomes_another_event(content in "(OPEN|TEXT 1|CLOSE|\r\n|\\PC){0,12}") {
            let event = message(Kind::Text, content);
            prop_assert_eq!(decode_all(&event.encode()).unwrap(), [event]);
        }
    }
}
