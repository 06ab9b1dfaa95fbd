//! Streams of bytes that share one connection: what both protocols have in common.
//!
//! Each stream has a bounded queue, so that whoever reads slowly is waited for. One who does not read at all holds up the
//! others of the connection in that direction: neither protocol lets a single stream be stopped.

use std::{
    future::Future,
    io,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::mpsc,
    task::JoinHandle,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::{
    io::StreamReader,
    sync::{CancellationToken, DropGuard, PollSender},
};

use crate::command::Input;

/// Pieces that wait in a queue.
const PIECES_MAX: usize = 8;
/// The most bytes in a piece.
pub(crate) const PIECE_BYTES_MAX: usize = 32 * 1024;
/// How long the other side has to take what was said last and to hang up. Whoever hangs up first may lose it.
const FAREWELL_MAX: Duration = Duration::from_secs(5);

/// What the other side says in one stream.
pub(crate) type Incoming = StreamReader<ReceiverStream<io::Result<Bytes>>, Bytes>;
/// Where the connection puts it.
pub(crate) type Feed = mpsc::Sender<io::Result<Bytes>>;

/// A stream for reading, and where to put what it reads.
pub(crate) fn incoming() -> (Feed, Incoming) {
    let (feed, pieces) = mpsc::channel(PIECES_MAX);
    (feed, StreamReader::new(ReceiverStream::new(pieces)))
}

/// A piece on its way out.
#[derive(Debug)]
pub(crate) struct Parcel {
    /// Of which stream.
    pub stream: u32,
    /// What is said.
    pub bytes: Bytes,
    /// Whether nothing more is.
    pub last: bool,
}

/// The queue out of a connection. Once all its senders are gone the connection ends.
pub(crate) fn outgoing() -> (mpsc::Sender<Parcel>, mpsc::Receiver<Parcel>) {
    mpsc::channel(PIECES_MAX)
}

/// What is said to the other side in one stream. Only shutting it down ends the stream; dropping it leaves that to the end
/// of the connection.
#[derive(Debug)]
pub(crate) struct Outgoing {
    stream: u32,
    queue: PollSender<Parcel>,
}

impl Outgoing {
    pub(crate) fn new(stream: u32, queue: mpsc::Sender<Parcel>) -> Self {
        Self { stream, queue: PollSender::new(queue) }
    }

    fn poll_say(&mut self, context: &mut Context<'_>, bytes: &[u8], last: bool) -> Poll<io::Result<()>> {
        let gone = |_| io::Error::from(io::ErrorKind::BrokenPipe);
        ready!(self.queue.poll_reserve(context)).map_err(gone)?;
        let parcel = Parcel { stream: self.stream, bytes: Bytes::copy_from_slice(bytes), last };
        Poll::Ready(self.queue.send_item(parcel).map_err(gone))
    }
}

impl AsyncWrite for Outgoing {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES_MAX)];
        self.poll_say(context, piece, false).map_ok(|()| piece.len())
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The connection sends what is in its queue as soon as it can.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.queue.is_closed() {
            ready!(self.poll_say(context, &[], true))?;
            self.queue.close();
        }
        Poll::Ready(Ok(()))
    }
}

/// A connection that carries streams.
#[derive(Debug)]
pub(crate) struct Link {
    lost: CancellationToken,
    /// Cancelled once nobody reads the stream any more that is [listened to](Self::listen_to).
    heard: CancellationToken,
    task: JoinHandle<()>,
}

impl Link {
    /// Runs a connection: `reading` until the other side is gone, of which `lost` tells, `writing` until all is said.
    pub(crate) fn new<R, W>(lost: CancellationToken, reading: R, writing: W) -> Self
    where
        R: Future<Output = ()> + Send + 'static,
        W: Future<Output = ()> + Send + 'static,
    {
        let guard = lost.clone().drop_guard();
        let task = tokio::spawn(async move {
            let _told_at_the_end = guard;
            let mut reading = pin!(reading);
            tokio::select! {
                () = &mut reading => {}
                () = writing => drop(tokio::time::timeout(FAREWELL_MAX, reading).await),
            }
        });
        let heard = CancellationToken::new();
        heard.cancel();
        Self { lost, heard, task }
    }

    /// What is said in that stream is to be heard to its end: before that the other side is not lost, even if it is gone.
    pub(crate) fn listen_to(&mut self, said: Input) -> Input {
        self.heard = CancellationToken::new();
        Box::new(Heard { said, _told_at_the_end: self.heard.clone().drop_guard() })
    }

    /// Resolves when the other side is gone, and what it said last was heard or had the time to be.
    pub async fn lost(&self) {
        self.lost.cancelled().await;
        let _ = tokio::time::timeout(FAREWELL_MAX, self.heard.cancelled()).await;
    }

    /// Resolves when all that was said is sent and the other side has hung up, or had the time to. All streams have to be
    /// gone, or it waits for them.
    pub async fn ended(self) {
        // It does not panic, and nobody stops it.
        let _ = self.task.await;
    }
}

/// A stream of which it is known when nobody reads it any more.
struct Heard {
    said: Input,
    _told_at_the_end: DropGuard,
}

impl AsyncRead for Heard {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.said).poll_read(context, buffer)
    }
}
