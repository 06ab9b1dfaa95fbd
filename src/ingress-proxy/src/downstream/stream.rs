//! The stream that hyper reads requests from.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Client;
use crate::{Stream, config::MAX_TARGET_BYTES};

/// The longest target, with room for the method and the version.
const MAX_REQUEST_LINE_BYTES: usize = MAX_TARGET_BYTES + 64;

/// Reports the start of each HTTP/1 request to the connection's activity, and stops at an overlong request line, which hyper would
/// answer with 431.
pub struct ClientStream {
    pub inner: Stream,
    /// Bytes to return before reading again.
    pub unread: Bytes,
    client: Arc<Client>,
    /// The length of the current request line so far, until it is complete.
    request_line: Option<usize>,
}

impl ClientStream {
    pub fn new(inner: Stream, client: Arc<Client>) -> Self {
        Self { inner, unread: Bytes::new(), client, request_line: None }
    }

    pub fn is_request_line_too_long(&self) -> bool {
        self.request_line.is_some_and(|length| length > MAX_REQUEST_LINE_BYTES)
            && self.client.activity.has_partial_head()
    }

    fn observe(&mut self, data: &[u8]) {
        let Some(is_first) = self.client.activity.record_read() else { return };
        let length = if is_first { Some(0) } else { self.request_line };
        self.request_line = length.filter(|_| memchr::memchr(b'\n', data).is_none()).map(|length| length + data.len());
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.unread.is_empty() {
            buffer.put_slice(&this.unread.split_to(this.unread.len().min(buffer.remaining())));
            return Poll::Ready(Ok(()));
        }
        if this.is_request_line_too_long() {
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }

        let start = buffer.filled().len();
        ready!(Pin::new(&mut this.inner).poll_read(cx, buffer))?;
        if buffer.filled().len() > start {
            this.observe(&buffer.filled()[start..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
