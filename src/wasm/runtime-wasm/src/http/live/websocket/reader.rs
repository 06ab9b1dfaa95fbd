//! Reads a client's messages.
//!
//! tungstenite validates and joins the frames. But it never shrinks its buffer, so it gets only whole frames, and exists only until a
//! message is complete. An idle connection therefore has no buffer.

use std::io::{self, Cursor, Read, Write};

use bytes::BytesMut;
use tokio_tungstenite::tungstenite::{
    self, Message,
    protocol::{
        Role, WebSocketConfig, WebSocketContext,
        frame::{
            FrameHeader,
            coding::{CloseCode, OpCode},
        },
    },
};

use crate::{
    http::live::{
        outbox::{Outbox, Usage},
        output,
    },
    network::local_calls::SocketIo,
};

/// The limit on a message, with all its fragments.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;
const PARSER_BUFFER_BYTES: usize = 4 << 10;

/// The end of a client's input.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error("the connection is closed")]
    Closed,
    #[error("a message may have at most {MESSAGE_BYTES_MAX} bytes")]
    TooLarge,
    #[error("the server has no memory for the message")]
    Memory,
    #[error(transparent)]
    Invalid(#[from] Box<tungstenite::Error>),
}

impl ReadError {
    /// Returns the code of the close frame that reports the error.
    pub fn code(&self) -> Option<CloseCode> {
        match self {
            Self::Closed => None,
            Self::TooLarge => Some(CloseCode::Size),
            Self::Memory => Some(CloseCode::Again),
            Self::Invalid(error) if matches!(**error, tungstenite::Error::Utf8(_)) => Some(CloseCode::Invalid),
            Self::Invalid(_) => Some(CloseCode::Protocol),
        }
    }
}

pub(super) struct Reader {
    socket: SocketIo,
    input: BytesMut,
    /// A message that has further fragments.
    partial: Option<Box<Partial>>,
}

struct Partial {
    parser: WebSocketContext,
    bytes: u64,
}

impl Reader {
    pub fn new(socket: SocketIo) -> Self {
        Self { socket, input: BytesMut::new(), partial: None }
    }

    /// Returns the next message, which stays charged to `outbox` until the next call. This is cancel safe.
    pub async fn next(&mut self, outbox: &Outbox) -> Result<Message, ReadError> {
        loop {
            if !outbox.set_usage(Usage::Input, self.input.capacity() + self.partial_bytes() as usize) {
                return Err(ReadError::Memory);
            }

            match self.take_frame()? {
                Some((header, length, frame)) => {
                    if let Some(message) = self.parse(&header, length, &frame)? {
                        return Ok(message);
                    }
                }
                None => {
                    let reading = output::read(&mut self.socket, |bytes| self.input.extend_from_slice(bytes));
                    reading.await.map_err(|_| ReadError::Closed)?;
                }
            }
        }
    }

    fn partial_bytes(&self) -> u64 {
        self.partial.as_ref().map_or(0, |partial| partial.bytes)
    }

    /// Removes a whole frame from the input, and returns it with its header and the length of its payload.
    fn take_frame(&mut self) -> Result<Option<(FrameHeader, u64, BytesMut)>, ReadError> {
        let mut cursor = Cursor::new(&self.input);
        let Some((header, length)) = FrameHeader::parse(&mut cursor).map_err(Box::new)? else { return Ok(None) };
        let earlier = if matches!(header.opcode, OpCode::Data(_)) { self.partial_bytes() } else { 0 };
        if length > MESSAGE_BYTES_MAX - earlier {
            return Err(ReadError::TooLarge);
        }

        let end = (cursor.position() + length) as usize;
        if end > self.input.len() {
            return Ok(None);
        }
        let frame = if end == self.input.len() { std::mem::take(&mut self.input) } else { self.input.split_to(end) };
        Ok(Some((header, length, frame)))
    }

    fn parse(&mut self, header: &FrameHeader, length: u64, frame: &[u8]) -> Result<Option<Message>, ReadError> {
        let is_data = matches!(header.opcode, OpCode::Data(_));
        let is_partial = if is_data { !header.is_final } else { self.partial.is_some() };
        let mut partial = self.partial.take().unwrap_or_else(|| {
            let config = WebSocketConfig::default().read_buffer_size(PARSER_BUFFER_BYTES);
            Box::new(Partial { parser: WebSocketContext::new(Role::Server, Some(config)), bytes: 0 })
        });

        let message = match partial.parser.read(&mut OneFrame(frame)) {
            Ok(message) => Some(message),
            Err(tungstenite::Error::Io(_)) => None,
            Err(error) => return Err(Box::new(error).into()),
        };
        partial.bytes += if is_data { length } else { 0 };
        self.partial = is_partial.then_some(partial);
        Ok(message)
    }
}

/// The parser's stream. Its replies are discarded, because all output must pass the outbox.
struct OneFrame<'a>(&'a [u8]);

impl Read for OneFrame<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.0.is_empty() { Err(io::ErrorKind::WouldBlock.into()) } else { self.0.read(buffer) }
    }
}

impl Write for OneFrame<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
