//! A streaming request body whose beginning can be sent again.

mod tee;

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::ProxyError;

/// A request can be retried until this much of its body has been read.
const MAX_REPLAY_BYTES: usize = 64 * 1024;
/// A small chunk can keep a whole read buffer alive, so their number is limited too.
const MAX_REPLAY_CHUNKS: usize = 64;

/// A request without a body allocates nothing.
pub struct RequestBody {
    source: Option<Arc<Mutex<Source>>>,
    is_from_client: bool,
}

struct Source {
    input: Input,
    length: Option<u64>,
    limit: u64,
    mirrors: Vec<tee::Sender>,
    /// All chunks read so far, or `None` once the body cannot be replayed.
    recorded: Option<Vec<Bytes>>,
    received_bytes: u64,
    /// Identifies the only reader that may still read.
    attempt: u32,
    state: State,
    last_progress: Instant,
}

enum Input {
    Client(Incoming),
    Mirror(tee::Receiver),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    WaitingForBackend,
    WaitingForClient,
    Complete,
    Failed(ProxyError),
}

impl RequestBody {
    /// The body of a client's request. It fails once it exceeds `limit` bytes.
    pub fn new(incoming: Incoming, limit: Option<u64>) -> Self {
        if incoming.is_end_stream() {
            return Self { source: None, is_from_client: true };
        }

        let length = incoming.size_hint().exact();
        Self { source: Some(Source::new(Input::Client(incoming), length, limit)), is_from_client: true }
    }

    /// The body of a request that the proxy makes itself.
    pub fn empty() -> Self {
        Self { source: None, is_from_client: false }
    }

    /// Starts reading from the beginning, and invalidates earlier readers. Returns `None` if the beginning has been discarded.
    pub fn reader(&self) -> Option<BodyReader> {
        let is_from_client = self.is_from_client;
        let Some(shared) = &self.source else {
            return Some(BodyReader { source: None, attempt: 0, next_chunk: 0, remaining: Some(0), is_from_client });
        };
        let mut source = shared.lock();
        source.recorded.as_ref()?;
        source.attempt += 1;
        Some(BodyReader {
            source: Some(shared.clone()),
            attempt: source.attempt,
            next_chunk: 0,
            remaining: source.length,
            is_from_client,
        })
    }

    /// Returns a copy for a mirror, which receives the body as the original is read. It fails if it falls too far behind, if the
    /// original is not read to its end, or if reading has already begun.
    pub fn tee(&self) -> Self {
        let Some(shared) = &self.source else { return Self::empty() };
        let mut source = shared.lock();
        let (sender, receiver) = tee::channel();
        if source.received_bytes == 0 {
            source.mirrors.push(sender);
        }
        Self { source: Some(Source::new(Input::Mirror(receiver), source.length, None)), is_from_client: false }
    }

    /// Whether the body is malformed, incomplete or too large.
    pub fn has_failed(&self) -> bool {
        self.source.as_ref().is_some_and(|source| matches!(source.lock().state, State::Failed(_)))
    }

    /// Whether the declared length, or the part that has been read, exceeds the limit.
    pub fn is_too_large(&self) -> bool {
        self.is_in(State::Failed(ProxyError::BodyTooLarge))
    }

    pub fn is_waiting_for_client(&self) -> bool {
        self.is_in(State::WaitingForClient)
    }

    /// The time at which a part of the body was last forwarded.
    pub fn last_progress(&self) -> Option<Instant> {
        self.source.as_ref().map(|source| source.lock().last_progress)
    }

    fn is_in(&self, state: State) -> bool {
        self.source.as_ref().is_some_and(|source| source.lock().state == state)
    }
}

impl Input {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        match self {
            Self::Client(incoming) => Pin::new(incoming).poll_frame(cx).map_err(|_| ProxyError::InvalidBody),
            Self::Mirror(receiver) => receiver.poll_receive(cx).map_ok(Frame::data),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Client(incoming) if incoming.is_end_stream())
    }
}

impl Source {
    fn new(input: Input, length: Option<u64>, limit: Option<u64>) -> Arc<Mutex<Self>> {
        let limit = limit.unwrap_or(u64::MAX);
        let is_too_large = length.is_some_and(|length| length > limit);
        Arc::new(Mutex::new(Self {
            input,
            length,
            limit,
            mirrors: Vec::new(),
            recorded: Some(Vec::new()),
            received_bytes: 0,
            attempt: 0,
            state: if is_too_large { State::Failed(ProxyError::BodyTooLarge) } else { State::WaitingForBackend },
            last_progress: Instant::now(),
        }))
    }

    /// Reads from the client. It fails rather than deviate from the declared length, which would desynchronize the backend.
    fn poll_incoming(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        match self.state {
            State::Complete => return Poll::Ready(None),
            State::Failed(error) => return Poll::Ready(Some(Err(error))),
            State::WaitingForBackend | State::WaitingForClient => self.state = State::WaitingForClient,
        }

        let frame = ready!(self.input.poll_frame(cx));
        self.last_progress = Instant::now();
        if let Some(Ok(frame)) = &frame {
            self.record(frame);
        }

        self.state = match &frame {
            _ if self.received_bytes > self.limit => State::Failed(ProxyError::BodyTooLarge),
            Some(Ok(_)) if self.length.is_none_or(|length| self.received_bytes <= length) => {
                let is_last = self.length.map_or(self.input.is_end_stream(), |length| self.received_bytes == length);
                if is_last { State::Complete } else { State::WaitingForBackend }
            }
            None if self.length.is_none_or(|length| self.received_bytes == length) => State::Complete,
            _ => State::Failed(ProxyError::InvalidBody),
        };
        if let State::Failed(error) = self.state {
            // A retry must not replay the chunk that was rejected.
            self.recorded = None;
            self.mirrors.clear();
            return Poll::Ready(Some(Err(error)));
        }

        let frame = frame.and_then(Result::ok);
        let data = frame.as_ref().and_then(Frame::data_ref).map_or(&[][..], |data| data);
        // The HTTP/2 client stops reading at the trailers.
        let is_last = self.state == State::Complete || frame.as_ref().is_some_and(Frame::is_trailers);
        self.mirrors.retain(|mirror| mirror.send(data, is_last));
        Poll::Ready(frame.map(Ok))
    }

    fn record(&mut self, frame: &Frame<Bytes>) {
        self.received_bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
        match (&mut self.recorded, frame.data_ref()) {
            (Some(chunks), Some(data))
                if chunks.len() < MAX_REPLAY_CHUNKS && self.received_bytes <= MAX_REPLAY_BYTES as u64 =>
            {
                chunks.push(data.clone());
            }
            _ => self.recorded = None,
        }
    }
}

/// The body of one attempt.
pub struct BodyReader {
    /// `None` at the end.
    source: Option<Arc<Mutex<Source>>>,
    attempt: u32,
    next_chunk: usize,
    remaining: Option<u64>,
    is_from_client: bool,
}

impl BodyReader {
    /// False for a mirror or a subrequest, whose interim responses and upgrades must not reach the client.
    pub fn is_from_client(&self) -> bool {
        self.is_from_client
    }
}

impl Body for BodyReader {
    type Data = Bytes;
    type Error = ProxyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        let this = self.get_mut();
        let Some(shared) = &this.source else { return Poll::Ready(None) };
        let mut source = shared.lock();
        if source.attempt != this.attempt {
            return Poll::Ready(Some(Err(ProxyError::Closed)));
        }

        let frame = match source.recorded.as_ref().and_then(|chunks| chunks.get(this.next_chunk)) {
            Some(chunk) => Some(Frame::data(chunk.clone())),
            None => ready!(source.poll_incoming(cx)).transpose()?,
        };
        this.next_chunk += 1;
        if let (Some(remaining), Some(data)) = (&mut this.remaining, frame.as_ref().and_then(Frame::data_ref)) {
            *remaining = remaining.saturating_sub(data.len() as u64);
        }

        let is_replaying = source.recorded.as_ref().is_some_and(|chunks| this.next_chunk < chunks.len());
        if source.state == State::Complete && !is_replaying {
            drop(source);
            this.source = None;
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map(SizeHint::with_exact).unwrap_or_default()
    }
}
