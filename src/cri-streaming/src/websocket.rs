//! WebSocket connections: several streams as numbered channels, or another connection's bytes.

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
    pipes::{self, Feed, Incoming, Link, Outgoing, PIECE_BYTES_MAX, Parcel},
    upgrade::{agreed, refusal},
};

/// The largest message; clients may write a whole file in one.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// The channel in which a client says that another has ended, where the protocol has that.
const CLOSE: u8 = 255;
/// A client that waits because its input is not read yet must not take this side for dead. They ask every five seconds and
/// give up after three unanswered questions, which may be stuck behind that input.
const LIFE_SIGN_EVERY: Duration = Duration::from_secs(5);

/// Agrees to speak WebSocket and `protocol` in it, which has no name where the client has named none.
pub fn handshake(headers: &HeaderMap, protocol: &str) -> Response<String> {
    let Some(key) = headers.get(SEC_WEBSOCKET_KEY) else {
        return refusal(StatusCode::BAD_REQUEST, "the request has no Sec-WebSocket-Key");
    };
    let accept = derive_accept_key(key.as_bytes());
    let all = [(SEC_WEBSOCKET_ACCEPT, accept.as_str()), (SEC_WEBSOCKET_PROTOCOL, protocol)];
    agreed("websocket", if protocol.is_empty() { &all[..1] } else { &all })
}

type Socket<S> = WebSocketStream<S>;

async fn open<S: AsyncRead + AsyncWrite + Unpin>(connection: S) -> Socket<S> {
    let config =
        WebSocketConfig::default().max_message_size(Some(MESSAGE_BYTES_MAX)).max_frame_size(Some(MESSAGE_BYTES_MAX));
    WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await
}

/// How channels are put into messages: the first byte is the channel's number. For clients that take nothing but text it is a
/// digit, and what is said follows in base64.
#[derive(Debug, Clone, Copy)]
struct Framing {
    is_text: bool,
}

impl Framing {
    fn write(self, channel: u8, said: &[u8]) -> Message {
        if self.is_text {
            return Message::text(format!("{}{}", char::from(b'0'.wrapping_add(channel)), STANDARD.encode(said)));
        }
        let mut message = BytesMut::with_capacity(1 + said.len());
        message.extend_from_slice(&[channel]);
        message.extend_from_slice(said);
        Message::Binary(message.freeze())
    }

    /// `None` when it is no such message.
    fn read(self, mut message: Bytes) -> Option<(u8, Bytes)> {
        let channel = *message.first()?;
        let said = message.split_off(1);
        if self.is_text {
            return Some((channel.wrapping_sub(b'0'), STANDARD.decode(&said).ok()?.into()));
        }
        Some((channel, said))
    }
}

/// The channels of a connection, of which this is the server. It ends when this and all that it gave out are gone.
#[derive(Debug)]
pub struct Channels {
    queue: mpsc::Sender<Parcel>,
    readable: HashMap<u8, Incoming>,
}

impl Channels {
    /// Speaks `protocol` over an upgraded connection. Clients write to the channels in `readable`.
    pub async fn new<S>(connection: S, readable: &[u8], protocol: &str) -> (Self, Link)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (output, input) = open(connection).await.split();
        let (queue, parcels) = pipes::outgoing();
        let (alive, life_signs) = mpsc::channel(1);
        let (feeds, readable) = readable
            .iter()
            .map(|channel| {
                let (feed, incoming) = pipes::incoming();
                ((*channel, feed), (*channel, incoming))
            })
            .unzip();
        let framing = Framing { is_text: protocol.contains("base64") };
        let reader = Reader { feeds, framing, can_close: protocol == V5, alive };
        let writing = write(output, framing, parcels, life_signs);
        let link = Link::new(CancellationToken::new(), reader.read(input), writing);
        (Self { queue, readable }, link)
    }

    /// What the client writes to a channel; `None` for one that is not readable or was taken.
    pub fn take(&mut self, channel: u8) -> Option<Incoming> {
        self.readable.remove(&channel)
    }

    /// For writing to a channel.
    pub fn outgoing(&self, channel: u8) -> Outgoing {
        Outgoing::new(channel.into(), self.queue.clone())
    }
}

struct Reader {
    feeds: HashMap<u8, Feed>,
    framing: Framing,
    /// Whether clients can end each channel by itself.
    can_close: bool,
    alive: mpsc::Sender<()>,
}

impl Reader {
    async fn read(mut self, mut input: impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin) {
        while let Some(message) = next(&mut input).await {
            let Some((channel, mut said)) = self.framing.read(message) else { continue };
            if channel == CLOSE && self.can_close {
                said.first().and_then(|ended| self.feeds.remove(ended));
            } else if let Some(feed) = self.feeds.get(&channel) {
                // In pieces, so that a full queue does not hold as many large messages.
                while !said.is_empty() {
                    let piece = said.split_to(said.len().min(PIECE_BYTES_MAX));
                    let mut taking = pin!(feed.send(Ok(piece)));
                    while tokio::time::timeout(LIFE_SIGN_EVERY, &mut taking).await.is_err() {
                        // One that waits to be sent will do.
                        let _ = self.alive.try_send(());
                    }
                }
            }
        }
    }
}

/// The bytes of the next message; `None` when the other side is gone.
async fn next(input: &mut (impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin)) -> Option<Bytes> {
    loop {
        match input.next().await? {
            Ok(Message::Binary(bytes)) => return Some(bytes),
            Ok(Message::Text(text)) => return Some(text.into()),
            Ok(Message::Close(_)) => return None,
            // Pings are answered by the library.
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, "a WebSocket connection broke");
                return None;
            }
        }
    }
}

async fn write<S: AsyncRead + AsyncWrite + Unpin>(
    mut output: SplitSink<Socket<S>, Message>,
    framing: Framing,
    mut parcels: mpsc::Receiver<Parcel>,
    mut life_signs: mpsc::Receiver<()>,
) {
    loop {
        let message = tokio::select! {
            biased;
            Some(()) = life_signs.recv() => Message::Pong(Bytes::new()),
            parcel = parcels.recv() => match parcel {
                // Only clients say that a channel has ended; this side ends them all at once.
                Some(Parcel { last: true, .. }) => continue,
                Some(Parcel { stream, bytes, .. }) => {
                    framing.write(u8::try_from(stream).expect("channels are numbered by a byte"), &bytes)
                }
                None => break,
            },
        };
        if output.send(message).await.is_err() {
            return;
        }
    }
    say_goodbye(&mut output).await;
}

async fn say_goodbye(output: &mut (impl Sink<Message> + Unpin)) {
    let done = CloseFrame { code: CloseCode::Normal, reason: "".into() };
    // Whoever is gone does not hear it.
    let _ = output.send(Message::Close(Some(done))).await;
}

/// Carries the bytes of `inner` in messages over a WebSocket connection, until one of them ends.
pub async fn tunnel<S, I>(connection: S, inner: I) -> Link
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    let (mut output, mut input): (SplitSink<_, _>, SplitStream<_>) = open(connection).await.split();
    let (mut from, mut to) = tokio::io::split(inner);
    let inwards = async move {
        while let Some(bytes) = next(&mut input).await
            && to.write_all(&bytes).await.is_ok()
        {}
    };
    let outwards = async move {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(PIECE_BYTES_MAX);
            match from.read_buf(&mut buffer).await {
                Ok(length) if length > 0 => {}
                _ended => break,
            }
            if output.send(Message::Binary(buffer.split().freeze())).await.is_err() {
                return;
            }
        }
        say_goodbye(&mut output).await;
    };
    Link::new(CancellationToken::new(), inwards, outwards)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client at the other end of `connection`.
    async fn client<S: AsyncRead + AsyncWrite + Unpin>(connection: S) -> Socket<S> {
        WebSocketStream::from_raw_socket(connection, Role::Client, None).await
    }

    fn binary(bytes: &'static [u8]) -> Message {
        Message::Binary(Bytes::from_static(bytes))
    }

    #[tokio::test]
    async fn channels_are_told_apart_and_ended_one_by_one() {
        let (near, far) = tokio::io::duplex(1000);
        let (mut channels, link) = Channels::new(far, &[0, 4], V5).await;
        let mut client = client(near).await;
        let mut stdin = channels.take(0).expect("it is readable");
        assert!(channels.take(0).is_none() && channels.take(1).is_none());
        for message in [b"\0one".as_slice(), b"\x09nobody's", b"", b"\0", b"\x04size", b"\0 two", b"\xff\0", b"\0late"]
        {
            client.send(binary(message)).await.expect("sent");
        }
        let mut said = String::new();
        stdin.read_to_string(&mut said).await.expect("said");
        assert_eq!(said, "one two");
        let mut size = [0; 4];
        channels.take(4).expect("it is readable").read_exact(&mut size).await.expect("said");
        assert_eq!(&size, b"size");

        let mut stdout = channels.outgoing(1);
        drop(channels);
        stdout.write_all(b"answer").await.expect("written");
        stdout.shutdown().await.expect("ended");
        drop(stdout);
        assert_eq!(client.next().await.expect("a message").expect("whole"), binary(b"\x01answer"));
        let goodbye = client.next().await.expect("a message").expect("whole");
        assert!(matches!(goodbye, Message::Close(Some(CloseFrame { code: CloseCode::Normal, .. }))), "{goodbye:?}");
        drop(client);
        link.ended().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_whose_input_is_not_read_hears_that_this_side_lives() {
        let (near, far) = tokio::io::duplex(1 << 20);
        let (_channels, _link) = Channels::new(far, &[0], V5).await;
        let mut client = client(near).await;
        for _ in 0..20 {
            client.send(binary(b"\0x")).await.expect("sent");
        }
        for _ in 0..3 {
            let sign = tokio::time::timeout(2 * LIFE_SIGN_EVERY, client.next()).await.expect("in time");
            assert!(matches!(sign, Some(Ok(Message::Pong(_)))), "{sign:?}");
        }
    }

    #[tokio::test]
    async fn who_takes_nothing_but_text_is_spoken_to_in_base64() {
        let (near, far) = tokio::io::duplex(1000);
        let (mut channels, _link) = Channels::new(far, &[0], "base64.channel.k8s.io").await;
        let mut client = client(near).await;
        for message in ["0not base64", "0aGVsbG8="] {
            client.send(Message::text(message)).await.expect("sent");
        }
        let mut said = [0; 5];
        channels.take(0).expect("it is readable").read_exact(&mut said).await.expect("said");
        assert_eq!(&said, b"hello");
        channels.outgoing(1).write_all(b"hello").await.expect("written");
        assert_eq!(client.next().await.expect("a message").expect("whole"), Message::text("1aGVsbG8="));
    }

    #[tokio::test]
    async fn a_tunnel_carries_bytes_both_ways_until_one_side_ends() {
        let ((near, far), (mut inner, end)) = (tokio::io::duplex(1000), tokio::io::duplex(1000));
        let link = tunnel(far, end).await;
        let mut client = client(near).await;
        client.send(binary(b"question")).await.expect("sent");
        let mut question = [0; 8];
        inner.read_exact(&mut question).await.expect("read");
        assert_eq!(&question, b"question");
        inner.write_all(b"answer").await.expect("written");
        assert_eq!(client.next().await.expect("a message").expect("whole"), binary(b"answer"));
        drop(inner);
        assert!(matches!(client.next().await, Some(Ok(Message::Close(_)))));
        drop(client);
        link.ended().await;
    }
}
