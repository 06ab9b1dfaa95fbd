//! WebSocket transports: streams multiplexed as numbered channels, or a tunnel for another connection.

use std::{collections::HashMap, pin::pin, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Bytes, BytesMut};
use futures::{
    Sink, SinkExt, Stream, StreamExt,
    stream::{SplitSink, SplitStream},
};
use http::{
    HeaderMap, Response, StatusCode,
    header::{SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        self, Message,
        handshake::derive_accept_key,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};
use tokio_util::sync::CancellationToken;

use crate::{
    command::V5,
    mux::{self, CHUNK_BYTES_MAX, Chunk, ConnectionTask, ReadHalf, StreamSender, WriteHalf},
    upgrade::{error_response, switching_protocols},
};

/// Maximum message size. Clients may send a whole file in one message.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// The channel on which a v5 client signals that it has closed another channel.
const CLOSE: u8 = 255;
/// Interval of unsolicited pongs while the client's input is backed up. Clients ping every five seconds and give up
/// after three unanswered pings, which may be stuck behind that input.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Builds the handshake response that selects `protocol`, which is empty if the client offered none.
pub fn handshake(headers: &HeaderMap, protocol: &str) -> Response<String> {
    let Some(key) = headers.get(SEC_WEBSOCKET_KEY) else {
        return error_response(StatusCode::BAD_REQUEST, "the request has no Sec-WebSocket-Key");
    };
    let accept = derive_accept_key(key.as_bytes());
    let all = [(SEC_WEBSOCKET_ACCEPT, accept.as_str()), (SEC_WEBSOCKET_PROTOCOL, protocol)];
    switching_protocols("websocket", if protocol.is_empty() { &all[..1] } else { &all })
}

type Socket<S> = WebSocketStream<S>;

async fn open<S: AsyncRead + AsyncWrite + Unpin>(connection: S) -> Socket<S> {
    let config =
        WebSocketConfig::default().max_message_size(Some(MESSAGE_BYTES_MAX)).max_frame_size(Some(MESSAGE_BYTES_MAX));
    WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await
}

/// The channel framing: the first byte of a message is the channel number. In the base64 subprotocols it is an ASCII
/// digit and the payload is base64-encoded.
#[derive(Debug, Clone, Copy)]
struct Framing {
    is_text: bool,
}

impl Framing {
    fn write(self, channel: u8, payload: &[u8]) -> Message {
        if self.is_text {
            return Message::text(format!("{}{}", char::from(b'0'.wrapping_add(channel)), STANDARD.encode(payload)));
        }
        let mut message = BytesMut::with_capacity(1 + payload.len());
        message.extend_from_slice(&[channel]);
        message.extend_from_slice(payload);
        Message::Binary(message.freeze())
    }

    /// Returns the channel and payload, or `None` if the message is malformed.
    fn read(self, mut message: Bytes) -> Option<(u8, Bytes)> {
        let channel = *message.first()?;
        let payload = message.split_off(1);
        if self.is_text {
            return Some((channel.wrapping_sub(b'0'), STANDARD.decode(&payload).ok()?.into()));
        }
        Some((channel, payload))
    }
}

/// The server side of a channel connection. The connection closes once this and all its write halves are dropped.
#[derive(Debug)]
pub struct Channels {
    queue: mpsc::Sender<Chunk>,
    readable: HashMap<u8, ReadHalf>,
}

impl Channels {
    /// Starts `protocol` on an upgraded connection. `readable` lists the channels that the client writes to.
    pub async fn new<S>(connection: S, readable: &[u8], protocol: &str) -> (Self, ConnectionTask)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (output, input) = open(connection).await.split();
        let (queue, chunks) = mux::outgoing();
        let (keepalive, keepalives) = mpsc::channel(1);
        let (senders, readable) = readable
            .iter()
            .map(|channel| {
                let (sender, incoming) = mux::incoming();
                ((*channel, sender), (*channel, incoming))
            })
            .unzip();

        let framing = Framing { is_text: protocol.contains("base64") };
        let reader = Reader { senders, framing, can_close: protocol == V5, keepalive };
        let writing = write(output, framing, chunks, keepalives);
        let connection_task = ConnectionTask::new(CancellationToken::new(), reader.read(input), writing);
        (Self { queue, readable }, connection_task)
    }

    /// Takes the read half of a channel. Returns `None` if the channel is not readable or was already taken.
    pub fn take(&mut self, channel: u8) -> Option<ReadHalf> {
        self.readable.remove(&channel)
    }

    /// Returns a write half for a channel.
    pub fn outgoing(&self, channel: u8) -> WriteHalf {
        WriteHalf::new(channel.into(), self.queue.clone())
    }
}

struct Reader {
    senders: HashMap<u8, StreamSender>,
    framing: Framing,
    /// Whether the protocol lets clients close individual channels.
    can_close: bool,
    keepalive: mpsc::Sender<()>,
}

impl Reader {
    async fn read(mut self, mut input: impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin) {
        while let Some(message) = next(&mut input).await {
            let Some((channel, mut payload)) = self.framing.read(message) else { continue };
            if channel == CLOSE && self.can_close {
                payload.first().and_then(|channel| self.senders.remove(channel));
            } else if let Some(sender) = self.senders.get(&channel) {
                // Split into chunks, so that the queue's capacity bounds its memory.
                while !payload.is_empty() {
                    let chunk = payload.split_to(payload.len().min(CHUNK_BYTES_MAX));
                    let mut sending = pin!(sender.send(Ok(chunk)));
                    while tokio::time::timeout(KEEPALIVE_INTERVAL, &mut sending).await.is_err() {
                        // One queued pong is enough.
                        let _ = self.keepalive.try_send(());
                    }
                }
            }
        }
    }
}

/// Returns the payload of the next message, or `None` once the peer has disconnected.
async fn next(input: &mut (impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin)) -> Option<Bytes> {
    loop {
        match input.next().await? {
            Ok(Message::Binary(bytes)) => return Some(bytes),
            Ok(Message::Text(text)) => return Some(text.into()),
            Ok(Message::Close(_)) => return None,
            // tungstenite responds to pings itself.
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, "failed to read from WebSocket connection");
                return None;
            }
        }
    }
}

async fn write<S: AsyncRead + AsyncWrite + Unpin>(
    mut output: SplitSink<Socket<S>, Message>,
    framing: Framing,
    mut chunks: mpsc::Receiver<Chunk>,
    mut keepalives: mpsc::Receiver<()>,
) {
    loop {
        let message = tokio::select! {
            biased;
            Some(()) = keepalives.recv() => Message::Pong(Bytes::new()),
            chunk = chunks.recv() => match chunk {
                // Only clients close individual channels; the server closes them all with the connection.
                Some(Chunk { last: true, .. }) => continue,
                Some(Chunk { stream, bytes, .. }) => {
                    framing.write(u8::try_from(stream).expect("channel numbers fit in a byte"), &bytes)
                }
                None => break,
            },
        };
        if output.send(message).await.is_err() {
            return;
        }
    }

    send_close(&mut output).await;
}

async fn send_close(output: &mut (impl Sink<Message> + Unpin)) {
    let frame = CloseFrame { code: CloseCode::Normal, reason: "".into() };
    // An error only means that the peer has disconnected.
    let _ = output.send(Message::Close(Some(frame))).await;
}

/// Tunnels the bytes of `inner` through binary WebSocket messages until either connection closes.
pub async fn tunnel<S, I>(connection: S, inner: I) -> ConnectionTask
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    let (mut output, mut input): (SplitSink<_, _>, SplitStream<_>) = open(connection).await.split();
    let (mut from, mut to) = tokio::io::split(inner);
    let upstream = async move {
        while let Some(bytes) = next(&mut input).await
            && to.write_all(&bytes).await.is_ok()
        {}
    };

    let downstream = async move {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(CHUNK_BYTES_MAX);
            match from.read_buf(&mut buffer).await {
                Ok(length) if length > 0 => {}
                _closed => break,
            }
            if output.send(Message::Binary(buffer.split().freeze())).await.is_err() {
                return;
            }
        }
        send_close(&mut output).await;
    };
    ConnectionTask::new(CancellationToken::new(), upstream, downstream)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Wraps `connection` as a WebSocket client.
    async fn client<S: AsyncRead + AsyncWrite + Unpin>(connection: S) -> Socket<S> {
        WebSocketStream::from_raw_socket(connection, Role::Client, None).await
    }

    fn binary(bytes: &'static [u8]) -> Message {
        Message::Binary(Bytes::from_static(bytes))
    }

    #[tokio::test]
    async fn channels_are_demultiplexed_and_closed_individually() {
        let (near, far) = tokio::io::duplex(1000);
        let (mut channels, connection_task) = Channels::new(far, &[0, 4], V5).await;
        let mut client = client(near).await;
        let mut stdin = channels.take(0).expect("readable channel");
        assert!(channels.take(0).is_none() && channels.take(1).is_none());

        for message in [b"\0one".as_slice(), b"\x09nobody's", b"", b"\0", b"\x04size", b"\0 two", b"\xff\0", b"\0late"]
        {
            client.send(binary(message)).await.expect("send succeeds");
        }

        let mut payload = String::new();
        stdin.read_to_string(&mut payload).await.expect("read succeeds");
        assert_eq!(payload, "one two");
        let mut size = [0; 4];
        channels.take(4).expect("readable channel").read_exact(&mut size).await.expect("read succeeds");
        assert_eq!(&size, b"size");

        let mut stdout = channels.outgoing(1);
        drop(channels);
        stdout.write_all(b"reply").await.expect("write succeeds");
        stdout.shutdown().await.expect("ended");
        drop(stdout);
        assert_eq!(client.next().await.expect("a message").expect("valid message"), binary(b"\x01reply"));

        let close = client.next().await.expect("a message").expect("valid message");
        assert!(matches!(close, Message::Close(Some(CloseFrame { code: CloseCode::Normal, .. }))), "{close:?}");
        drop(client);
        connection_task.closed().await;
    }

    #[tokio::test(start_paused = true)]
    async fn server_sends_pongs_while_input_is_backed_up() {
        let (near, far) = tokio::io::duplex(1 << 20);
        let (_channels, _task) = Channels::new(far, &[0], V5).await;
        let mut client = client(near).await;
        for _ in 0..20 {
            client.send(binary(b"\0x")).await.expect("send succeeds");
        }
        for _ in 0..3 {
            let message = tokio::time::timeout(2 * KEEPALIVE_INTERVAL, client.next()).await.expect("no timeout");
            assert!(matches!(message, Some(Ok(Message::Pong(_)))), "{message:?}");
        }
    }

    #[tokio::test]
    async fn base64_subprotocol_uses_text_messages() {
        let (near, far) = tokio::io::duplex(1000);
        let (mut channels, _task) = Channels::new(far, &[0], "base64.channel.k8s.io").await;
        let mut client = client(near).await;
        for message in ["0not base64", "0aGVsbG8="] {
            client.send(Message::text(message)).await.expect("send succeeds");
        }
        let mut payload = [0; 5];
        channels.take(0).expect("readable channel").read_exact(&mut payload).await.expect("read succeeds");
        assert_eq!(&payload, b"hello");
        channels.outgoing(1).write_all(b"hello").await.expect("write succeeds");
        assert_eq!(client.next().await.expect("a message").expect("valid message"), Message::text("1aGVsbG8="));
    }

    #[tokio::test]
    async fn tunnel_relays_both_directions_until_one_side_closes() {
        let ((near, far), (mut inner, end)) = (tokio::io::duplex(1000), tokio::io::duplex(1000));
        let connection_task = tunnel(far, end).await;
        let mut client = client(near).await;
        client.send(binary(b"incoming")).await.expect("send succeeds");
        let mut received = [0; 8];
        inner.read_exact(&mut received).await.expect("read succeeds");
        assert_eq!(&received, b"incoming");

        inner.write_all(b"reply").await.expect("write succeeds");
        assert_eq!(client.next().await.expect("a message").expect("valid message"), binary(b"reply"));
        drop(inner);
        assert!(matches!(client.next().await, Some(Ok(Message::Close(_)))));
        drop(client);
        connection_task.closed().await;
    }
}
