//! A byte stream over binary WebSocket frames (RFC 6455).
//!
//! tungstenite buffers whole frames, and a broker may send a packet of any size in one. Payloads are streamed here
//! instead, so that the MQTT client can charge or skip a packet as it does over TCP.

use std::{
    io::{self, Cursor},
    pin::Pin,
    task::{Context, Poll, ready},
};

use rustls::crypto::SecureRandom;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio_tungstenite::{
    client_async,
    tungstenite::{
        self,
        client::IntoClientRequest,
        http::{HeaderValue, header::SEC_WEBSOCKET_PROTOCOL},
        protocol::frame::{
            FrameHeader,
            coding::{Control, Data, OpCode},
        },
    },
};
use url::Url;

use crate::{
    broker::BrokerError,
    database::{ServerUrl, Stream},
};

const PATH_DEFAULT: &str = "mqtt";
/// The payload of an outgoing frame. A packet may span frames.
const FRAME_BYTES_MAX: usize = 16 << 10;
const CONTROL_BYTES_MAX: u64 = 125;

/// Performs the opening handshake.
pub(super) async fn upgrade(stream: Box<dyn Stream>, url: &ServerUrl) -> Result<Box<dyn Stream>, BrokerError> {
    let mut target = Url::parse(&url.to_string()).map_err(|error| BrokerError::Invalid(error.to_string()))?;
    target.set_path(if url.path.is_empty() { PATH_DEFAULT } else { &url.path });
    let mut request = target.as_str().into_client_request().map_err(|error| BrokerError::Invalid(error.to_string()))?;
    request.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("mqtt"));

    match client_async(request, stream).await {
        // Nothing is buffered, because the client sends the first packet.
        Ok((socket, _)) => Ok(Box::new(WebSocket::new(socket.into_inner()))),
        Err(tungstenite::Error::Io(error)) => Err(error.into()),
        Err(error) => Err(BrokerError::Rejected {
            operation: "the WebSocket handshake",
            reason: format!("{error}; check the port and the path {}", target.path()),
        }),
    }
}

struct WebSocket {
    socket: BufReader<Box<dyn Stream>>,
    random: &'static dyn SecureRandom,
    /// The received part of a frame's header, and of the payload of a control frame.
    head: Vec<u8>,
    /// The unread payload of the current data frame.
    remaining_bytes: u64,
    /// Frames that await writing.
    output: Vec<u8>,
    /// Whether a write awaits its flush. The reader must then not poll the write side, which would replace its waker.
    is_writing: bool,
}

impl WebSocket {
    fn new(stream: Box<dyn Stream>) -> Self {
        Self {
            socket: BufReader::new(stream),
            random: net_utils::tls::crypto_provider().secure_random,
            head: Vec::new(),
            remaining_bytes: 0,
            output: Vec::new(),
            is_writing: false,
        }
    }

    /// Reads up to the next payload of a data frame. Returns false at the end of the stream.
    fn poll_payload(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        while self.remaining_bytes == 0 {
            let mut cursor = Cursor::new(&self.head);
            let parsed = FrameHeader::parse(&mut cursor).map_err(|_| malformed())?;
            let header_bytes = cursor.position() as usize;

            if let Some((header, length)) = parsed {
                match header.opcode {
                    _ if header.mask.is_some() => return Poll::Ready(Err(malformed())),
                    OpCode::Data(Data::Binary | Data::Continue) => {
                        self.remaining_bytes = length;
                        self.head.clear();
                        continue;
                    }
                    OpCode::Control(Control::Close) => return Poll::Ready(Ok(false)),
                    OpCode::Control(kind) if length <= CONTROL_BYTES_MAX => {
                        if self.head.len() == header_bytes + length as usize {
                            let frame = std::mem::take(&mut self.head);
                            if kind == Control::Ping {
                                self.send_pong(cx, &frame[header_bytes..])?;
                            }
                            continue;
                        }
                    }
                    _ => return Poll::Ready(Err(malformed())),
                }
            }

            let buffered = ready!(Pin::new(&mut self.socket).poll_fill_buf(cx))?;
            let Some(&byte) = buffered.first() else { return Poll::Ready(Ok(false)) };
            self.head.push(byte);
            Pin::new(&mut self.socket).consume(1);
        }
        Poll::Ready(Ok(true))
    }

    /// A pong that cannot be written now leaves with the next flush. A peer that does not read gets no more.
    fn send_pong(&mut self, cx: &mut Context<'_>, payload: &[u8]) -> io::Result<()> {
        if self.output.len() < 2 * FRAME_BYTES_MAX {
            self.queue(OpCode::Control(Control::Pong), payload)?;
        }
        if !self.is_writing
            && let Poll::Ready(result) = self.poll_send(cx)
        {
            return result;
        }
        Ok(())
    }

    fn queue(&mut self, opcode: OpCode, payload: &[u8]) -> io::Result<()> {
        let mut mask = [0; 4];
        self.random.fill(&mut mask).map_err(|_| io::Error::other("failed to generate a WebSocket mask"))?;

        let header = FrameHeader { opcode, mask: Some(mask), ..FrameHeader::default() };
        header.format(payload.len() as u64, &mut self.output).map_err(io::Error::other)?;
        self.output.extend(payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
        Ok(())
    }

    /// Writes and flushes the queued frames.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            let written = ready!(Pin::new(&mut self.socket).poll_write(cx, &self.output))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.output.drain(..written);
        }
        Pin::new(&mut self.socket).poll_flush(cx)
    }
}

impl AsyncRead for WebSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if ready!(this.poll_payload(cx))? {
            let buffered = ready!(Pin::new(&mut this.socket).poll_fill_buf(cx))?;
            let length = this.remaining_bytes.min(buffered.len().min(buf.remaining()) as u64);
            buf.put_slice(&buffered[..length as usize]);
            Pin::new(&mut this.socket).consume(length as usize);
            this.remaining_bytes -= length;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WebSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.is_writing = true;
        ready!(self.poll_send(cx))?;

        let payload = &buf[..buf.len().min(FRAME_BYTES_MAX)];
        self.queue(OpCode::Data(Data::Binary), payload)?;
        Poll::Ready(Ok(payload.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = self.poll_send(cx);
        self.is_writing = poll.is_pending();
        poll
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the broker sent a malformed or unexpected WebSocket frame")
}

#[cfg(test)]
mod tests {
    use futures::{SinkExt, StreamExt};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio_tungstenite::{
        WebSocketStream,
        tungstenite::{Message, protocol::Role},
    };

    use super::*;

    #[tokio::test]
    async fn payload_is_readable_before_its_frame_is_complete() {
        let (client, mut server) = duplex(64);
        let mut client = WebSocket::new(Box::new(client));

        // A binary frame of 4 GiB.
        server.write_all(&[0x82, 127, 0, 0, 0, 1, 0, 0, 0, 0, 42]).await.expect("write frame");

        assert_eq!(client.read_u8().await.expect("read payload"), 42);
    }

    #[tokio::test]
    async fn control_frames_are_handled_between_data_frames() {
        let (client, server) = duplex(1024);
        let mut client = WebSocket::new(Box::new(client));
        let mut server = WebSocketStream::from_raw_socket(server, Role::Server, None).await;
        for message in [Message::binary("a"), Message::Ping("ping".into()), Message::binary(""), Message::binary("b")] {
            server.send(message).await.expect("send frame");
        }

        assert_eq!(client.read_u16().await.expect("read payloads").to_be_bytes(), *b"ab");
        client.write_all(b"c").await.expect("write");
        client.flush().await.expect("flush");
        for expected in [Message::Pong("ping".into()), Message::binary("c")] {
            assert_eq!(server.next().await.expect("a frame").expect("a valid frame"), expected);
        }

        server.send(Message::Close(None)).await.expect("send frame");
        assert_eq!(client.read(&mut [0]).await.expect("end of stream"), 0);
    }
}
