//! The stream that hyper reads HTTP/1 requests from.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    framing::{Framing, MAX_REQUEST_LINE_BYTES, Step},
    half_close::HalfClose,
    output::Output,
};
use crate::downstream::activity::Activity;

/// An ordinary request is read straight into hyper's buffer. Only pipelined input, a request line that is incomplete or needs escapes,
/// and the start of a chunked body are copied.
pub struct ClientStream<'a, S> {
    output: Output<'a, S>,
    activity: &'a Activity,
    framing: Framing,
    /// Input that hyper has not read yet.
    unread: BytesMut,
    /// The length of the prefix of `unread` that `framing` has passed.
    passed: usize,
    /// From a request's head until its response has been flushed.
    is_responding: bool,
    half_close: Option<HalfClose>,
    is_request_line_too_long: bool,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> ClientStream<'a, S> {
    pub fn new(stream: S, activity: &'a Activity) -> Self {
        Self {
            output: Output::new(stream, &activity.exchange),
            activity,
            framing: Framing::default(),
            unread: BytesMut::new(),
            passed: 0,
            is_responding: false,
            half_close: None,
            is_request_line_too_long: false,
        }
    }

    /// Whether reading failed at an overlong request line, which hyper would answer with 431.
    pub fn is_request_line_too_long(&self) -> bool {
        self.is_request_line_too_long
    }

    /// Returns the stream, and the input that hyper has not read.
    pub fn into_parts(self) -> (S, BytesMut) {
        (self.output.stream, self.unread)
    }

    fn observe_request(&mut self) {
        if let Some(request) = self.activity.exchange.take_new_request() {
            self.framing.start_body(request.body_length);
            self.is_responding = true;
        }
    }

    /// Scans `input`, and starts the timeout for a head at its first byte.
    fn advance(framing: &mut Framing, activity: &Activity, input: &[u8]) -> Step {
        // Some clients send an empty line after a body, and then stay idle.
        if *framing == Framing::RequestLine && !matches!(input, [b'\r' | b'\n', ..]) {
            activity.start_head();
        }
        framing.advance(input)
    }

    /// Applies a step to `unread`.
    fn apply(&mut self, step: Step) -> io::Result<()> {
        match step {
            Step::Pass(length) => self.passed = length,
            Step::Replace { length, line, target } => {
                self.unread = [&line[..], &self.unread[length..]].concat().as_slice().into();
                self.passed = line.len();
                self.activity.exchange.set_raw_target(target);
            }
            Step::Incomplete if self.unread.len() > MAX_REQUEST_LINE_BYTES => {
                self.is_request_line_too_long = true;
                return Err(io::ErrorKind::InvalidData.into());
            }
            Step::Incomplete => {}
        }
        Ok(())
    }

    /// Reads while the response is pending, only to learn whether the client leaves. The input may be the next request or, after an
    /// upgrade, another protocol. `scratch` is left as it was.
    fn poll_left(&mut self, cx: &mut Context<'_>, scratch: &mut ReadBuf<'_>) -> Poll<io::Error> {
        let start = scratch.filled().len();
        while self.half_close.is_none() && self.unread.len() <= MAX_REQUEST_LINE_BYTES {
            if let Err(error) = ready!(Pin::new(&mut self.output.stream).poll_read(cx, scratch)) {
                return Poll::Ready(error);
            }
            match &scratch.filled()[start..] {
                [] => self.half_close = Some(HalfClose::new(&self.activity.exchange)),
                input => self.unread.extend_from_slice(input),
            }
            scratch.set_filled(start);
        }

        let Some(half_close) = &mut self.half_close else { return Poll::Pending };
        half_close.poll_left(&mut self.output, &self.activity.exchange, cx)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ClientStream<'_, S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.observe_request();

        if this.passed == 0 && this.is_responding && this.framing == Framing::RequestLine {
            return this.poll_left(cx, buffer).map(Err);
        }
        if this.passed == 0 && !this.unread.is_empty() {
            let step = Self::advance(&mut this.framing, this.activity, &this.unread);
            this.apply(step)?;
        }

        while this.passed == 0 {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut this.output.stream).poll_read(cx, buffer))?;
            let input = &buffer.filled()[start..];
            if input.is_empty() {
                return Poll::Ready(Ok(()));
            }

            let step = if this.unread.is_empty() {
                let step = Self::advance(&mut this.framing, this.activity, input);
                if let Step::Pass(length) = step {
                    this.unread.extend_from_slice(&input[length..]);
                    buffer.set_filled(start + length);
                    return Poll::Ready(Ok(()));
                }
                this.unread.extend_from_slice(input);
                step
            } else {
                this.unread.extend_from_slice(input);
                Self::advance(&mut this.framing, this.activity, &this.unread)
            };
            buffer.set_filled(start);
            this.apply(step)?;
        }

        let length = this.passed.min(buffer.remaining());
        buffer.put_slice(&this.unread[..length]);
        this.unread.advance(length);
        this.passed -= length;
        if this.unread.is_empty() {
            // An idle connection must not retain the buffer.
            this.unread = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientStream<'_, S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(self.output.poll_write(cx, data));
        if let Some(half_close) = &mut self.half_close {
            half_close.record_write(cx);
        }
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.observe_request();
        ready!(self.output.poll_flush(cx))?;

        if self.is_responding && !self.activity.has_request() {
            self.is_responding = false;
            // hyper waits for the input or the end of the stream that was withheld.
            if self.half_close.take().is_some() || !self.unread.is_empty() {
                cx.waker().wake_by_ref();
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The 414 has yet to be written.
        if self.is_request_line_too_long {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.output.stream).poll_shutdown(cx)
    }
}
