//! A SPDY session: bidirectional streams, opened by the client.

use std::{collections::HashMap, convert::Infallible, sync::Arc};

use futures::{SinkExt, StreamExt};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{mpsc, oneshot},
};
use tokio_util::{
    codec::{FramedRead, FramedWrite},
    sync::CancellationToken,
};

use crate::{
    frames::{Frame, FrameCodec, FrameError},
    headers::Headers,
    mux::{self, Chunk, ConnectionTask, ReadHalf, StreamSender, WriteHalf},
};

/// Capacity of the queue for outgoing control frames.
const CONTROL_QUEUE_CAPACITY: usize = 16;

/// An open stream.
#[derive(Debug)]
pub struct Stream {
    /// The headers that it was opened with.
    pub headers: Headers,
    /// The read half.
    pub incoming: ReadHalf,
    /// The write half.
    pub outgoing: WriteHalf,
    /// Signals that the peer aborted the stream.
    pub reset: Reset,
}

/// Signals that a stream was aborted instead of closed normally.
#[derive(Debug)]
pub struct Reset(oneshot::Receiver<Infallible>);

impl Reset {
    /// Resolves when the peer resets the stream or disconnects.
    pub async fn wait(self) {
        // Nothing is ever sent; the signal is that the sender is dropped.
        let _ = self.0.await;
    }
}

/// One end of a SPDY connection. The connection closes once the session and all its streams are dropped.
#[derive(Debug)]
pub struct Session {
    routes: Arc<Routes>,
    queue: mpsc::Sender<Chunk>,
    control: mpsc::Sender<Frame>,
    opened: mpsc::Receiver<Stream>,
    /// The ID of the next stream that this end opens.
    next: u32,
}

impl Session {
    /// Starts a session on an upgraded connection.
    pub fn new(connection: impl AsyncRead + AsyncWrite + Send + 'static) -> (Self, ConnectionTask) {
        let (input, output) = tokio::io::split(connection);
        let (queue, chunks) = mux::outgoing();
        let (control, control_frames) = mpsc::channel(CONTROL_QUEUE_CAPACITY);
        let (opening, opened) = mpsc::channel(1);
        let routes = Arc::new(Routes::default());
        // The reader holds a weak sender, so it does not keep the connection open.
        let reader = Reader { routes: routes.clone(), queue: queue.downgrade(), control: control.clone(), opening };

        let writing = async move {
            if let Err(error) = write(output, chunks, control_frames).await {
                tracing::debug!(%error, "failed to write to SPDY connection");
            }
        };
        let connection_task = ConnectionTask::new(CancellationToken::new(), reader.read(input), writing);
        (Self { routes, queue, control, opened, next: 1 }, connection_task)
    }

    /// Returns the next stream that the peer opens, or `None` once it has disconnected.
    pub async fn accept(&mut self) -> Option<Stream> {
        self.opened.recv().await
    }

    /// Opens a stream; only clients do this. Returns `None` if the peer has disconnected.
    pub async fn open(&mut self, headers: Headers) -> Option<Stream> {
        let id = self.next;
        self.next += 2;
        let stream = self.routes.add(id, headers.clone(), &self.queue);
        self.control.send(Frame::Open { stream: id, headers, last: false }).await.ok()?;
        Some(stream)
    }
}

/// Maps stream IDs to the receivers of their data.
#[derive(Debug, Default)]
struct Routes(Mutex<HashMap<u32, Route>>);

#[derive(Debug)]
struct Route {
    /// `None` once the peer has half-closed the stream.
    sender: Option<StreamSender>,
    /// Dropping this triggers the stream's [`Reset`].
    open: oneshot::Sender<Infallible>,
}

impl Route {
    /// Whether the stream's read half or its [`Reset`] is still alive.
    fn is_in_use(&self) -> bool {
        !self.open.is_closed() || self.sender.as_ref().is_some_and(|sender| !sender.is_closed())
    }
}

impl Routes {
    fn add(&self, id: u32, headers: Headers, queue: &mpsc::Sender<Chunk>) -> Stream {
        let (sender, incoming) = mux::incoming();
        let (open, reset) = oneshot::channel();
        let mut routes = self.0.lock();
        routes.retain(|_, route| route.is_in_use());
        routes.insert(id, Route { sender: Some(sender), open });
        Stream { headers, incoming, outgoing: WriteHalf::new(id, queue.clone()), reset: Reset(reset) }
    }

    fn sender(&self, id: u32) -> Option<StreamSender> {
        self.0.lock().get(&id)?.sender.clone()
    }

    /// Records that the peer has half-closed the stream.
    fn finish(&self, id: u32) {
        if let Some(route) = self.0.lock().get_mut(&id) {
            route.sender = None;
        }
    }
}

/// Dispatches incoming frames.
struct Reader {
    routes: Arc<Routes>,
    queue: mpsc::WeakSender<Chunk>,
    control: mpsc::Sender<Frame>,
    opening: mpsc::Sender<Stream>,
}

impl Reader {
    async fn read(self, input: impl AsyncRead + Unpin) {
        let mut frames = FramedRead::new(input, FrameCodec::default());
        while let Some(frame) = frames.next().await {
            match frame {
                Ok(frame) => self.dispatch(frame).await,
                Err(error) => {
                    tracing::debug!(%error, "failed to read from SPDY connection");
                    break;
                }
            }
        }

        // Readers of all streams see EOF.
        self.routes.0.lock().clear();
    }

    async fn dispatch(&self, frame: Frame) {
        match frame {
            Frame::Open { stream: id, headers, last } => {
                // If the queue is closed, the connection is already shutting down.
                let Some(queue) = self.queue.upgrade() else { return };
                if self.routes.0.lock().contains_key(&id) {
                    return drop(self.control.send(Frame::Reset { stream: id }).await);
                }

                let stream = self.routes.add(id, headers, &queue);
                drop(queue);
                if last {
                    self.routes.finish(id);
                }

                // If nothing accepts the stream, it is dropped here.
                let _ = self.control.send(Frame::Reply { stream: id }).await;
                let _ = self.opening.send(stream).await;
            }
            Frame::Data { stream, bytes, last } => {
                if let Some(sender) = self.routes.sender(stream).filter(|_| !bytes.is_empty()) {
                    // Data for a dropped read half is discarded.
                    let _ = sender.send(Ok(bytes)).await;
                }
                if last {
                    self.routes.finish(stream);
                }
            }
            Frame::Reset { stream } => drop(self.routes.0.lock().remove(&stream)),
            Frame::Ping(id) => drop(self.control.send(Frame::Ping(id)).await),
            Frame::Reply { .. } | Frame::GoAway => {}
        }
    }
}

/// Writes frames until all senders of the data queue are dropped.
async fn write(
    output: impl AsyncWrite + Unpin,
    mut chunks: mpsc::Receiver<Chunk>,
    mut control: mpsc::Receiver<Frame>,
) -> Result<(), FrameError> {
    let mut frames = FramedWrite::new(output, FrameCodec::default());
    loop {
        // Control frames go first, so that a stream is opened or accepted before its data is sent.
        let frame = tokio::select! {
            biased;
            Some(frame) = control.recv() => frame,
            chunk = chunks.recv() => match chunk {
                Some(Chunk { stream, bytes, last }) => Frame::Data { stream, bytes, last },
                None => return frames.close().await,
            },
        };
        frames.feed(frame).await?;
        if control.is_empty() && chunks.is_empty() {
            frames.flush().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn named(name: &str) -> Headers {
        Headers(vec![("streamtype".to_owned(), name.to_owned())])
    }

    #[tokio::test]
    async fn streams_are_independent_and_half_close() {
        let (near, far) = tokio::io::duplex(1000);
        let ((mut client, client_task), (mut server, server_task)) = (Session::new(near), Session::new(far));
        let mut one = client.open(named("one")).await.expect("a stream");
        let mut two = client.open(named("two")).await.expect("a stream");
        let mut accepted = [server.accept().await.expect("a stream"), server.accept().await.expect("a stream")];
        assert_eq!(accepted.each_ref().map(|stream| stream.headers.get("streamtype").to_owned()), ["one", "two"]);

        let long = vec![7; 100_000];
        let mut received = Vec::new();
        let (written, read) = tokio::join!(
            async {
                one.outgoing.write_all(&long).await?;
                one.outgoing.shutdown().await
            },
            accepted[0].incoming.read_to_end(&mut received),
        );
        written.expect("write succeeds");
        assert_eq!(read.expect("read succeeds"), long.len());

        // The first stream is half-closed and can still respond.
        accepted[0].outgoing.write_all(b"thanks").await.expect("write succeeds");
        accepted[0].outgoing.shutdown().await.expect("ended");
        let mut response = String::new();
        one.incoming.read_to_string(&mut response).await.expect("read succeeds");
        assert_eq!(response, "thanks");

        two.outgoing.write_all(b"x").await.expect("write succeeds");
        assert_eq!(accepted[1].incoming.read_u8().await.expect("a byte"), b'x');

        drop((client, one, two));
        let [first, last] = accepted;
        drop(first);
        last.reset.wait().await;
        server_task.disconnected().await;
        drop((server, last.incoming, last.outgoing));
        tokio::join!(client_task.closed(), server_task.closed());
    }

    #[tokio::test]
    async fn reset_ends_stream_and_ping_is_echoed() {
        let (mut near, far) = tokio::io::duplex(1000);
        let (mut server, _task) = Session::new(far);
        let mut client = FramedWrite::new(&mut near, FrameCodec::default());
        client.send(Frame::Open { stream: 1, headers: named("one"), last: false }).await.expect("send succeeds");
        let mut stream = server.accept().await.expect("a stream");
        client.send(Frame::Reset { stream: 1 }).await.expect("send succeeds");
        client.send(Frame::Ping(9)).await.expect("send succeeds");
        stream.reset.wait().await;
        assert_eq!(stream.incoming.read(&mut [0]).await.expect("EOF"), 0);

        let mut responses = FramedRead::new(&mut near, FrameCodec::default());
        assert_eq!(responses.next().await.expect("a response").expect("a frame"), Frame::Reply { stream: 1 });
        assert_eq!(responses.next().await.expect("a response").expect("a frame"), Frame::Ping(9));
    }
}
