//! An outbound peer connection, which multiplexes concurrent requests.

use std::{
    collections::HashMap,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWriteExt, BufReader, BufWriter, ReadBuf, ReadHalf, WriteHalf, split},
    sync::{Notify, mpsc, oneshot},
    time::{Instant, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    Channel, PeerError, PeerStream, Response,
    frame::{self, Frame, MAX_FRAME_BYTES},
    handshake::LocalNode,
    message::kind,
};
use crate::Server;

/// Timeout for connecting, including the handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The connection is closed after this long without activity while a response is pending.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A ping is sent after this long without activity while a response is pending.
const PING_AFTER: Duration = Duration::from_millis(700);
/// Keep-alive interval of an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Capacity of the send queue, in frames.
const QUEUE_CAPACITY: usize = 16;
/// Large frames are written in chunks of this size. Each written chunk counts as activity.
const CHUNK_BYTES: usize = 64 << 10;

/// A shared handle to a connection. The connection closes when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct Connection {
    queue: mpsc::Sender<Frame>,
    shared: Arc<ConnectionInner>,
    _running: Arc<DropGuard>,
}

/// The reason why a call got no response.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum CallError {
    /// The peer did not process the request.
    #[error("{0}")]
    NotSent(String),
    /// The peer may have processed the request.
    #[error("{0}")]
    Broken(String),
}

struct ConnectionInner {
    start: Instant,
    /// The time of the last activity, in milliseconds since `start`.
    last_activity: AtomicU64,
    /// Whether a request was sent since bytes last arrived. This stays set if the caller gives up, as Raft does with
    /// heartbeats and votes long before the connection times out.
    awaiting_peer: AtomicBool,
    next_request_id: AtomicU64,
    state: Mutex<State>,
    /// Notified when the connection starts waiting for the peer.
    wake_watchdog: Notify,
}

struct State {
    waiting: HashMap<u64, Waiter>,
    /// The number of pending responses.
    pending: usize,
    /// The reason why the connection closed.
    close_reason: Option<String>,
    /// Whether the peer sent `GOODBYE`, which guarantees that it did not process the unanswered requests.
    got_goodbye: bool,
}

enum Waiter {
    Once(oneshot::Sender<Frame>),
    /// A stream of responses with one request ID: the number pending, and their channel.
    Many(usize, mpsc::UnboundedSender<Frame>),
}

impl ConnectionInner {
    fn touch(&self) {
        let passed = u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_activity.fetch_max(passed, Ordering::Relaxed);
    }

    fn inactive_for(&self) -> Duration {
        self.start.elapsed().saturating_sub(Duration::from_millis(self.last_activity.load(Ordering::Relaxed)))
    }

    /// Whether the connection is waiting for the peer.
    fn is_waiting(&self) -> bool {
        let state = self.state.lock();
        state.pending > 0 || self.awaiting_peer.load(Ordering::Relaxed)
    }

    /// Records a request. If nothing was pending, restarts the peer's timeout.
    fn note_request(&self, state: &State) {
        if !self.awaiting_peer.swap(true, Ordering::Relaxed) && state.pending == 0 {
            self.touch();
            self.wake_watchdog.notify_one();
        }
    }

    /// Records a request that expects a response.
    fn add_pending(&self, state: &mut State) {
        self.note_request(state);
        state.pending += 1;
    }

    fn dispatch(&self, frame: Frame) {
        let mut state = self.state.lock();
        match state.waiting.get_mut(&frame.request_id) {
            Some(Waiter::Many(pending, to)) => {
                let completed = (*pending).min(1);
                *pending -= completed;
                // The receiver may have been dropped.
                let _ = to.send(frame);
                state.pending -= completed;
            }
            Some(Waiter::Once(_)) => {
                if let Some(Waiter::Once(to)) = state.waiting.remove(&frame.request_id) {
                    let _ = to.send(frame);
                    state.pending -= 1;
                }
            }
            None => {}
        }
    }

    /// Stops waiting for responses to request `request_id`.
    fn unregister(&self, request_id: u64) {
        let mut state = self.state.lock();
        let pending = match state.waiting.remove(&request_id) {
            Some(Waiter::Once(_)) => 1,
            Some(Waiter::Many(pending, _)) => pending,
            None => 0,
        };
        state.pending -= pending;
    }

    fn close_reason(&self) -> Option<String> {
        self.state.lock().close_reason.clone()
    }

    /// Marks the connection as closed, and fails all pending calls by dropping their senders.
    fn close(&self, reason: String) {
        let mut state = self.state.lock();
        state.close_reason.get_or_insert(reason);
        state.waiting.clear();
        state.pending = 0;
    }
}

impl Connection {
    /// Connects to member `id` and performs the handshake. With `repair`, the connection is only for a snapshot, which
    /// a member accepts even when it is out of service.
    pub(super) async fn dial(
        local: &Arc<LocalNode>,
        id: u64,
        server: &Server,
        channel: Channel,
        repair: bool,
    ) -> Result<Self, PeerError> {
        let connected = timeout(DIAL_TIMEOUT, async {
            let mut stream = local.connect.connect(id, server).await?;
            local.client_handshake(id, channel, repair, &mut stream).await?;
            Ok::<_, PeerError>(stream)
        });
        let stream = connected.await.map_err(|_| PeerError::Timeout(DIAL_TIMEOUT))??;
        Ok(Self::new(stream, &local.closing))
    }

    fn new(stream: Box<dyn PeerStream>, closing: &CancellationToken) -> Self {
        let (queue, queued) = mpsc::channel(QUEUE_CAPACITY);
        let state = State { waiting: HashMap::new(), pending: 0, close_reason: None, got_goodbye: false };
        let shared = Arc::new(ConnectionInner {
            start: Instant::now(),
            last_activity: AtomicU64::new(0),
            awaiting_peer: AtomicBool::new(false),
            next_request_id: AtomicU64::new(1),
            state: Mutex::new(state),
            wake_watchdog: Notify::new(),
        });

        let stop = closing.child_token();
        tokio::spawn(run(stream, queued, queue.downgrade(), shared.clone(), stop.clone()));
        Self { queue, shared, _running: Arc::new(stop.drop_guard()) }
    }

    /// Whether the connection is still usable.
    pub(super) fn is_open(&self) -> bool {
        self.shared.close_reason().is_none()
    }

    /// Makes a unary call.
    pub(crate) async fn call(&self, kind: u8, body: impl Into<Bytes>) -> Result<Response, CallError> {
        let response = self.exchange(kind, body.into()).await?;
        Response::decode(response.body).map_err(|error| CallError::Broken(error.to_string()))
    }

    /// Sends a ping and waits for the pong.
    pub(crate) async fn ping(&self) -> Result<(), CallError> {
        self.exchange(kind::PING, Bytes::new()).await.map(drop)
    }

    /// Sends a frame and waits for the response frame.
    async fn exchange(&self, kind: u8, body: Bytes) -> Result<Frame, CallError> {
        let request_id = self.shared.next_request_id.fetch_add(1, Ordering::Relaxed);
        let response = self.register(request_id)?;
        let _guard = UnregisterGuard { shared: &self.shared, request_id };
        self.send(Frame::new(kind, request_id, body)).await?;
        response.await.map_err(|_| self.unanswered_error())
    }

    /// Registers a waiter for the single response to request `request_id`.
    fn register(&self, request_id: u64) -> Result<oneshot::Receiver<Frame>, CallError> {
        let (to, response) = oneshot::channel();
        let mut state = self.shared.state.lock();
        if let Some(reason) = &state.close_reason {
            return Err(CallError::NotSent(reason.clone()));
        }
        state.waiting.insert(request_id, Waiter::Once(to));
        self.shared.add_pending(&mut state);
        Ok(response)
    }

    /// Opens a client-streaming call: several request frames and one response.
    pub(super) fn client_stream(&self) -> Result<(RequestStream, oneshot::Receiver<Frame>), CallError> {
        let request_id = self.shared.next_request_id.fetch_add(1, Ordering::Relaxed);
        let response = self.register(request_id)?;
        Ok((RequestStream { connection: self.clone(), request_id, bidirectional: false }, response))
    }

    /// Opens a bidirectional stream, in which each request frame gets a response.
    pub(super) fn stream(&self) -> Result<(RequestStream, mpsc::UnboundedReceiver<Frame>), CallError> {
        let request_id = self.shared.next_request_id.fetch_add(1, Ordering::Relaxed);
        let (to, responses) = mpsc::unbounded_channel();
        let mut state = self.shared.state.lock();
        if let Some(reason) = &state.close_reason {
            return Err(CallError::NotSent(reason.clone()));
        }
        state.waiting.insert(request_id, Waiter::Many(0, to));
        Ok((RequestStream { connection: self.clone(), request_id, bidirectional: true }, responses))
    }

    async fn send(&self, frame: Frame) -> Result<(), CallError> {
        self.queue.send(frame).await.map_err(|_| CallError::NotSent(self.close_reason()))
    }

    /// Builds the error for a request that got no response.
    fn unanswered_error(&self) -> CallError {
        let reason = self.close_reason();
        if self.shared.state.lock().got_goodbye { CallError::NotSent(reason) } else { CallError::Broken(reason) }
    }

    /// Returns the reason why the connection closed.
    pub(super) fn close_reason(&self) -> String {
        self.shared.close_reason().unwrap_or_else(|| "connection closed".to_owned())
    }
}

/// Unregisters a request when its caller returns or is cancelled.
struct UnregisterGuard<'a> {
    shared: &'a ConnectionInner,
    request_id: u64,
}

impl Drop for UnregisterGuard<'_> {
    fn drop(&mut self) {
        self.shared.unregister(self.request_id);
    }
}

/// The sending half of a streaming call. Dropping it discards any pending responses.
pub(super) struct RequestStream {
    connection: Connection,
    request_id: u64,
    bidirectional: bool,
}

impl RequestStream {
    /// Sends the next frame.
    pub(super) async fn send(&self, kind: u8, body: impl Into<Bytes>) -> Result<(), CallError> {
        if self.bidirectional && kind == kind::APPEND {
            let mut state = self.connection.shared.state.lock();
            if let Some(Waiter::Many(pending, _)) = state.waiting.get_mut(&self.request_id) {
                *pending += 1;
                self.connection.shared.add_pending(&mut state);
            }
        }
        self.connection.send(Frame::new(kind, self.request_id, body)).await
    }

    /// Returns the reason why the connection closed.
    pub(super) fn close_reason(&self) -> String {
        self.connection.close_reason()
    }
}

impl Drop for RequestStream {
    fn drop(&mut self) {
        self.connection.shared.unregister(self.request_id);
        if self.bidirectional {
            // If the queue is full, the end marker is lost. That only leaves a small idle stream on the peer.
            let _ = self.connection.queue.try_send(Frame::new(kind::APPEND_END, self.request_id, Bytes::new()));
        }
    }
}

/// Drives the connection until it fails or is closed.
async fn run(
    stream: Box<dyn PeerStream>,
    queued: mpsc::Receiver<Frame>,
    queue: mpsc::WeakSender<Frame>,
    shared: Arc<ConnectionInner>,
    stop: CancellationToken,
) {
    let (from, to) = split(stream);
    let reason = tokio::select! {
        reason = receive(from, &shared) => reason,
        reason = transmit(to, queued, &shared) => reason,
        reason = watchdog(queue, &shared) => reason,
        () = stop.cancelled() => "connection closed locally".to_owned(),
    };
    shared.close(reason);
}

async fn receive(from: ReadHalf<Box<dyn PeerStream>>, shared: &ConnectionInner) -> String {
    let mut from = BufReader::new(ActivityReader { from, shared });
    loop {
        match frame::read(&mut from, MAX_FRAME_BYTES).await {
            Ok(Some(frame)) if frame.kind == kind::GOODBYE => {
                shared.state.lock().got_goodbye = true;
                return "peer is shutting down".to_owned();
            }
            Ok(Some(frame)) => shared.dispatch(frame),
            Ok(None) => return "connection closed by peer".to_owned(),
            Err(error) => return error.to_string(),
        }
    }
}

/// A reader that records activity whenever bytes arrive.
struct ActivityReader<'a, T> {
    from: T,
    shared: &'a ConnectionInner,
}

impl<T: AsyncRead + Unpin> AsyncRead for ActivityReader<'_, T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.from).poll_read(context, buffer))?;
        self.shared.touch();
        self.shared.awaiting_peer.store(false, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

async fn transmit(
    to: WriteHalf<Box<dyn PeerStream>>,
    mut queued: mpsc::Receiver<Frame>,
    shared: &ConnectionInner,
) -> String {
    let mut to = BufWriter::with_capacity(CHUNK_BYTES, to);
    let mut send = async || {
        while let Some(frame) = queued.recv().await {
            let mut next = Some(frame);
            let mut yielded = false;
            while let Some(frame) = next {
                if frame.body.len() < CHUNK_BYTES {
                    frame::write(&mut to, &frame).await?;
                } else {
                    write_chunked(&mut to, &frame, shared).await?;
                }
                next = frame::next_in_flush(&mut queued, &mut yielded).await;
            }
            to.flush().await?;
        }

        Ok::<_, io::Error>(())
    };
    match send().await {
        Ok(()) => "all connection handles were dropped".to_owned(),
        Err(error) => error.to_string(),
    }
}

/// Writes a large frame in chunks. No response can arrive meanwhile, so progress in writing counts as activity.
async fn write_chunked(
    to: &mut BufWriter<WriteHalf<Box<dyn PeerStream>>>,
    frame: &Frame,
    shared: &ConnectionInner,
) -> io::Result<()> {
    let mut bytes = Vec::with_capacity(frame.body.len() + 16);
    frame::write(&mut bytes, frame).await?;
    for chunk in bytes.chunks(CHUNK_BYTES) {
        to.write_all(chunk).await?;
        to.flush().await?;
        shared.touch();
    }
    Ok(())
}

/// Pings the peer as needed, and returns once it has been unresponsive for too long.
async fn watchdog(queue: mpsc::WeakSender<Frame>, shared: &ConnectionInner) -> String {
    // If the queue is full, the next iteration retries.
    let ping = || queue.upgrade().is_some_and(|queue| queue.try_send(Frame::new(kind::PING, 0, Bytes::new())).is_ok());
    loop {
        if !shared.is_waiting() {
            if timeout(KEEPALIVE_INTERVAL, shared.wake_watchdog.notified()).await.is_err() {
                shared.note_request(&shared.state.lock());
                ping();
            }
            continue;
        }

        let inactive = shared.inactive_for();
        if inactive >= RESPONSE_TIMEOUT {
            return format!("no response from peer for {} ms", inactive.as_millis());
        }
        if inactive >= PING_AFTER {
            ping();
        }

        let next =
            if inactive < PING_AFTER { PING_AFTER - inactive } else { PING_AFTER.min(RESPONSE_TIMEOUT - inactive) };
        tokio::time::sleep(next.max(Duration::from_millis(10))).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{DuplexStream, duplex},
        time::sleep,
    };

    use super::*;

    /// Returns a connection and its remote end, which buffers all data and never responds.
    fn connection() -> (Connection, DuplexStream) {
        let (near, far) = duplex(1 << 20);
        (Connection::new(Box::new(near), &CancellationToken::new()), far)
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_connection_closes_even_if_callers_time_out_early() {
        let (connection, _far) = connection();
        let started = Instant::now();
        while connection.is_open() {
            assert!(started.elapsed() < RESPONSE_TIMEOUT + PING_AFTER, "the connection is still open");
            let _ = timeout(Duration::from_millis(100), connection.ping()).await;
        }
        assert!(started.elapsed() >= RESPONSE_TIMEOUT, "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_idle_connection_closes() {
        let (connection, _far) = connection();
        sleep(KEEPALIVE_INTERVAL + RESPONSE_TIMEOUT + PING_AFTER).await;
        assert!(!connection.is_open());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_peer_that_answers_pings_keeps_the_connection() {
        let (connection, mut far) = connection();
        tokio::spawn(async move {
            while let Ok(Some(request)) = frame::read(&mut far, MAX_FRAME_BYTES).await {
                if request.kind == kind::PING {
                    frame::write(&mut far, &Frame::new(kind::PONG, request.request_id, Bytes::new())).await.unwrap();
                }
            }
        });
        for _ in 0..100 {
            assert!(timeout(Duration::from_millis(100), connection.call(kind::VOTE, Bytes::new())).await.is_err());
        }

        sleep(4 * KEEPALIVE_INTERVAL).await;
        assert!(connection.is_open());
    }
}
