//! Multiplexing of byte streams over one connection, shared by the SPDY and WebSocket transports.
//!
//! Each stream has a bounded queue, so a slow reader applies backpressure. A reader that stops entirely blocks the
//! connection's other streams in that direction, because neither protocol has per-stream flow control.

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

/// Capacity of a queue, in chunks.
const QUEUE_CAPACITY: usize = 8;
/// Maximum size of a chunk.
pub(crate) const CHUNK_BYTES_MAX: usize = 32 * 1024;
/// How long the peer has to read the last data and close. Closing first could reset the connection and discard that
/// data.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// The read half of a stream.
pub(crate) type ReadHalf = StreamReader<ReceiverStream<io::Result<Bytes>>, Bytes>;
/// The sender through which the connection delivers data to a [`ReadHalf`].
pub(crate) type StreamSender = mpsc::Sender<io::Result<Bytes>>;

/// Creates the read half of a stream and the sender that feeds it.
pub(crate) fn incoming() -> (StreamSender, ReadHalf) {
    let (sender, chunks) = mpsc::channel(QUEUE_CAPACITY);
    (sender, StreamReader::new(ReceiverStream::new(chunks)))
}

/// A chunk of outgoing data.
#[derive(Debug)]
pub(crate) struct Chunk {
    /// The stream ID.
    pub stream: u32,
    /// The payload.
    pub bytes: Bytes,
    /// Whether this chunk half-closes the stream.
    pub last: bool,
}

/// Creates the send queue of a connection. The connection closes once all senders are dropped.
pub(crate) fn outgoing() -> (mpsc::Sender<Chunk>, mpsc::Receiver<Chunk>) {
    mpsc::channel(QUEUE_CAPACITY)
}

/// The write half of a stream. Only `shutdown` signals EOF; if it is merely dropped, the stream ends with the
/// connection.
#[derive(Debug)]
pub(crate) struct WriteHalf {
    stream: u32,
    queue: PollSender<Chunk>,
}

impl WriteHalf {
    pub(crate) fn new(stream: u32, queue: mpsc::Sender<Chunk>) -> Self {
        Self { stream, queue: PollSender::new(queue) }
    }

    fn poll_send(&mut self, context: &mut Context<'_>, bytes: &[u8], last: bool) -> Poll<io::Result<()>> {
        let broken_pipe = |_| io::Error::from(io::ErrorKind::BrokenPipe);
        ready!(self.queue.poll_reserve(context)).map_err(broken_pipe)?;
        let chunk = Chunk { stream: self.stream, bytes: Bytes::copy_from_slice(bytes), last };
        Poll::Ready(self.queue.send_item(chunk).map_err(broken_pipe))
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
        self.poll_send(context, chunk, false).map_ok(|()| chunk.len())
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The connection's writer sends queued chunks as soon as it can.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.queue.is_closed() {
            ready!(self.poll_send(context, &[], true))?;
            self.queue.close();
        }
        Poll::Ready(Ok(()))
    }
}

/// A handle to the task that drives a multiplexed connection.
#[derive(Debug)]
pub(crate) struct ConnectionTask {
    disconnected: CancellationToken,
    /// Cancelled once the stream passed to [`Self::track_input`] is dropped.
    input_dropped: CancellationToken,
    task: JoinHandle<()>,
}

impl ConnectionTask {
    /// Spawns the connection task. `reading` runs until the peer disconnects, and `writing` until all data is sent.
    /// `disconnected` is cancelled when the task ends.
    pub(crate) fn new<R, W>(disconnected: CancellationToken, reading: R, writing: W) -> Self
    where
        R: Future<Output = ()> + Send + 'static,
        W: Future<Output = ()> + Send + 'static,
    {
        let guard = disconnected.clone().drop_guard();
        let task = tokio::spawn(async move {
            let _guard = guard;
            let mut reading = pin!(reading);
            tokio::select! {
                () = &mut reading => {}
                () = writing => drop(tokio::time::timeout(LINGER_TIMEOUT, reading).await),
            }
        });

        let input_dropped = CancellationToken::new();
        input_dropped.cancel();
        Self { disconnected, input_dropped, task }
    }

    /// Wraps `input` so that [`Self::disconnected`] waits for it to be consumed. Otherwise a client that sends its
    /// input and disconnects at once would lose it.
    pub(crate) fn track_input(&mut self, input: Input) -> Input {
        self.input_dropped = CancellationToken::new();
        Box::new(TrackedInput { input, _guard: self.input_dropped.clone().drop_guard() })
    }

    /// Resolves when the peer has disconnected and the tracked input has been dropped or `LINGER_TIMEOUT` has passed.
    pub async fn disconnected(&self) {
        self.disconnected.cancelled().await;
        let _ = tokio::time::timeout(LINGER_TIMEOUT, self.input_dropped.cancelled()).await;
    }

    /// Resolves when all data is sent and the peer has closed or `LINGER_TIMEOUT` has passed. Drop all streams first,
    /// or it waits for them.
    pub async fn closed(self) {
        // The task does not panic and is never aborted.
        let _ = self.task.await;
    }
}

/// An input stream that signals when it is dropped.
struct TrackedInput {
    input: Input,
    _guard: DropGuard,
}

impl AsyncRead for TrackedInput {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.input).poll_read(context, buffer)
    }
}
