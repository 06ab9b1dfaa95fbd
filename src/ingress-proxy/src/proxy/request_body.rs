//! A streaming request body whose beginning can be sent again.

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
pub struct RequestBody(Option<Arc<Mutex<Source>>>);

struct Source {
    incoming: Incoming,
    length: Option<u64>,
    /// All chunks read so far, or `None` once the body cannot be replayed.
    recorded: Option<Vec<Bytes>>,
    received_bytes: u64,
    /// Identifies the only reader that may still read.
    attempt: u32,
    state: State,
    last_progress: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    WaitingForBackend,
    WaitingForClient,
    Complete,
    Failed,
}

impl RequestBody {
    pub fn new(incoming: Incoming) -> Self {
        if incoming.is_end_stream() {
            return Self(None);
        }
        Self(Some(Arc::new(Mutex::new(Source {
            length: incoming.size_hint().exact(),
            incoming,
            recorded: Some(Vec::new()),
            received_bytes: 0,
            attempt: 0,
            state: State::WaitingForBackend,
            last_progress: Instant::now(),
        }))))
    }

    /// Starts reading from the beginning, and invalidates earlier readers. Returns `None` if the beginning has been discarded.
    pub fn reader(&self) -> Option<BodyReader> {
        let Some(shared) = &self.0 else {
            return Some(BodyReader { source: None, attempt: 0, next_chunk: 0, remaining: Some(0) });
        };
        let mut source = shared.lock();
        source.recorded.as_ref()?;
        source.attempt += 1;
        Some(BodyReader {
            source: Some(shared.clone()),
            attempt: source.attempt,
            next_chunk: 0,
            remaining: source.length,
        })
    }

    pub fn has_failed(&self) -> bool {
        self.is_in(State::Failed)
    }

    pub fn is_waiting_for_client(&self) -> bool {
        self.is_in(State::WaitingForClient)
    }

    /// The time at which a part of the body was last forwarded.
    pub fn last_progress(&self) -> Option<Instant> {
        self.0.as_ref().map(|source| source.lock().last_progress)
    }

    fn is_in(&self, state: State) -> bool {
        self.0.as_ref().is_some_and(|source| source.lock().state == state)
    }
}

impl Source {
    /// Reads from the client. It fails rather than deviate from the declared length, which would desynchronize the backend.
    fn poll_incoming(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        match self.state {
            State::Complete => return Poll::Ready(None),
            State::Failed => return Poll::Ready(Some(Err(ProxyError::InvalidBody))),
            State::WaitingForBackend | State::WaitingForClient => self.state = State::WaitingForClient,
        }

        let frame = ready!(Pin::new(&mut self.incoming).poll_frame(cx));
        self.last_progress = Instant::now();
        if let Some(Ok(frame)) = &frame {
            self.record(frame);
        }

        match frame {
            Some(Ok(frame)) if self.length.is_none_or(|length| self.received_bytes <= length) => {
                let is_last = self.length.map_or(self.incoming.is_end_stream(), |length| self.received_bytes == length);
                self.state = if is_last { State::Complete } else { State::WaitingForBackend };
                Poll::Ready(Some(Ok(frame)))
            }
            None if self.length.is_none_or(|length| self.received_bytes == length) => {
                self.state = State::Complete;
                Poll::Ready(None)
            }
            _ => {
                self.state = State::Failed;
                Poll::Ready(Some(Err(ProxyError::InvalidBody)))
            }
        }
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
