//! The stream between hyper and a backend. It tracks how much of a request was sent, and tolerates backends that
//! respond early or close abruptly.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::Stream;

/// hyper owns one clone, and gives no access to it. Only one task at a time uses the two, so the lock is uncontended.
#[derive(Clone)]
pub struct Socket(Arc<Mutex<State>>);

pub struct State {
    pub stream: Stream,
    /// Whether the backend may have received any of the current request.
    pub has_started: bool,
    /// Whether all of hyper's output has been sent.
    pub is_flushed: bool,
    /// Until hyper's first write.
    is_new: bool,
    raw_line: Option<RawLine>,
}

/// The start of a request line, in place of the one that hyper writes.
pub struct RawLine {
    pub unwritten: Bytes,
    /// The number of hyper's bytes that remain to be skipped.
    pub replaces: usize,
}

impl Socket {
    pub fn new(stream: Stream) -> Self {
        Self(Arc::new(Mutex::new(State { stream, has_started: false, is_flushed: true, is_new: true, raw_line: None })))
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Returns `None` while hyper has its clone.
    pub fn into_stream(self) -> Option<Stream> {
        Some(Arc::into_inner(self.0)?.into_inner().stream)
    }
}

impl State {
    pub fn start_request(&mut self, raw_line: Option<RawLine>) {
        self.has_started = false;
        self.raw_line = raw_line;
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.is_new = false;
        self.is_flushed = false;
        let Some(line) = self.raw_line.as_mut().filter(|line| line.replaces > 0) else {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, data))?;
            self.has_started = true;
            return Poll::Ready(Ok(written));
        };

        while !line.unwritten.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &line.unwritten))? {
                0 => return Poll::Ready(Ok(0)),
                written => line.unwritten.advance(written),
            }
            self.has_started = true;
        }
        let skipped = line.replaces.min(data.len());
        line.replaces -= skipped;
        Poll::Ready(Ok(skipped))
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = self.lock();
        // hyper reads before it writes, and would reject the response of a backend that sends 503 to a new connection.
        if state.is_new {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        match ready!(Pin::new(&mut state.stream).poll_read(cx, buffer)) {
            // Many TLS servers close without close_notify. nginx and Go accept that too.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            result => Poll::Ready(result),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        stall_on_error(self.lock().poll_write(cx, data))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.lock();
        let flushed = stall_on_error(Pin::new(&mut state.stream).poll_flush(cx));
        state.is_flushed = flushed.is_ready();
        flushed
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.lock().stream).poll_shutdown(cx)
    }
}

/// hyper gives up after a failed write, but the backend may have responded, for example with 413. Reading ends the
/// exchange instead.
fn stall_on_error<T>(poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
    if matches!(poll, Poll::Ready(Err(_))) { Poll::Pending } else { poll }
}
